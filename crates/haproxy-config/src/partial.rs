//! Reduces a configuration to the binds that this machine can currently open.
//!
//! HAProxy refuses to start if any bind fails. After a boot, another program may hold a port, an address may not be
//! assigned yet, or a certificate may be missing. Removing those binds lets HAProxy serve all the others.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use crate::render::{Listener, listeners_by_line, listeners_in_line};
use crate::text::{Bind, split};

/// The bind options that name a file or directory (Configuration Manual, section 5.1).
const FILE_OPTIONS: [&str; 4] = ["crt", "crt-list", "ca-file", "crl-file"];

/// The binds to omit when starting HAProxy.
///
/// The outer map's key is the 0-based number of a `bind` line. The inner map has the failure reason for each
/// unavailable address on that line.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct UnavailableBinds(BTreeMap<usize, BTreeMap<String, String>>);

impl UnavailableBinds {
    /// Records the binds in `text` that cannot be opened. `check` returns the reason why a listener cannot be opened,
    /// or `None` if the listener is available.
    pub fn add(&mut self, text: &str, check: impl Fn(&Listener) -> Option<String>) {
        let listeners_per_line = listeners_by_line(text);
        let lines = text.lines().enumerate();
        for (index, line) in lines.filter(|(index, _)| listeners_per_line.contains_key(index)) {
            for address in addresses(line) {
                // One line can have several addresses, which fail independently.
                let single_bind = with_addresses(line, &[address]);
                let listeners = listeners_in_line(&single_bind);
                if let Some(reason) = listeners.iter().find_map(&check) {
                    self.record(index, address, &reason);
                }
            }
        }
    }

    /// Records the binds in `text` that depend on a missing file.
    ///
    /// `find_missing` is called with each file path on a `bind` line. It returns that path if the file is missing. If
    /// the path is a crt-list, it may instead return a missing file that the list refers to.
    pub fn add_missing_files(
        &mut self,
        text: &str,
        find_missing: impl Fn(&Path) -> Option<PathBuf>,
    ) {
        for (index, line) in text.lines().enumerate() {
            let bind_addresses = addresses(line);
            if bind_addresses.is_empty() {
                continue;
            }
            let words = split(line);
            let file_options = words
                .windows(2)
                .filter(|pair| FILE_OPTIONS.contains(&pair[0].as_str()));
            let mut paths = file_options.map(|pair| Path::new(&pair[1]));
            if let Some(path) = paths.find_map(&find_missing) {
                let reason = format!("{} does not exist", path.display());
                for address in bind_addresses {
                    self.record(index, address, &reason);
                }
            }
        }
    }

    /// Records the binds that caused the alerts in HAProxy's `output`. `config` is the path of the configuration, and
    /// `text` is its content. Returns whether any bind was newly recorded.
    pub fn add_from_alerts(&mut self, text: &str, config: &Path, output: &str) -> bool {
        let lines: Vec<_> = text.lines().collect();
        let mut has_new = false;
        for message in output.lines().filter(|line| line.starts_with("[ALERT]")) {
            for (index, address) in binds_in_alert(message, config, &lines) {
                has_new |= self.record(index, &address, alert_reason(message));
            }
        }
        has_new
    }

    /// Marks `address` on `line` as unavailable. Returns `false`, and keeps the earlier reason, if it was already
    /// marked.
    fn record(&mut self, line: usize, address: &str, reason: &str) -> bool {
        let addresses = self.0.entry(line).or_default();
        let is_known = addresses.contains_key(address);
        if !is_known {
            addresses.insert(address.to_owned(), reason.to_owned());
        }
        !is_known
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns `text` without the unavailable binds, preserving line numbers.
    pub fn remove_from(&self, text: &str) -> String {
        if self.is_empty() {
            return text.to_owned();
        }
        let mut result = String::with_capacity(text.len());
        for (index, line) in text.lines().enumerate() {
            match self.0.get(&index) {
                None => result.push_str(line),
                Some(unavailable) => {
                    let bind_addresses = addresses(line).into_iter();
                    let kept: Vec<_> = bind_addresses
                        .filter(|address| !unavailable.contains_key(*address))
                        .collect();
                    match kept.is_empty() {
                        true => result.push_str("    # bind omitted: currently unavailable"),
                        false => result.push_str(&with_addresses(line, &kept)),
                    }
                }
            }
            result.push('\n');
        }
        result
    }

    pub fn messages(&self) -> Vec<String> {
        let entries = self.0.values().flatten();
        entries
            .map(|(address, reason)| format!("bind {address}: {reason}"))
            .collect()
    }
}

/// Returns the addresses of a `bind` line as written, or nothing for any other line.
fn addresses(line: &str) -> Vec<&str> {
    Bind::parse(line).map_or_else(Vec::new, |bind| bind.addresses)
}

fn with_addresses(line: &str, replacements: &[&str]) -> String {
    line.replacen(&addresses(line).join(","), &replacements.join(","), 1)
}

/// Returns the 0-based line and the address of each bind that an alert refers to.
///
/// - An alert with `[FILE:12]` and `[ADDRESS:PORT]` refers to that address on line 12.
/// - An alert with only `[FILE:12]` refers to all addresses on line 12.
/// - An alert with only `[ADDRESS:PORT]` refers to every bind that overlaps that address. HAProxy before 2.6 omits line
///   numbers.
fn binds_in_alert(message: &str, config: &Path, lines: &[&str]) -> Vec<(usize, String)> {
    let file_prefix = format!("[{}:", config.display());
    // The alert's line number is 1-based.
    let alert_line = message.split_once(&file_prefix).and_then(|(_, rest)| {
        let (line_number, _) = rest.split_once(']')?;
        line_number.parse::<usize>().ok()?.checked_sub(1)
    });
    let alert_socket = message
        .rsplit_once('[')
        .and_then(|(_, rest)| rest.split_once(']')?.0.parse::<SocketAddr>().ok());

    let mut binds = Vec::new();
    for (index, line) in lines.iter().enumerate() {
        if alert_line.is_some_and(|alert_line| alert_line != index) {
            continue;
        }
        let mut blamed = match alert_socket {
            Some(socket) => overlapping_addresses(line, socket),
            None => Vec::new(),
        };
        if blamed.is_empty() && alert_line.is_some() {
            blamed = addresses(line);
        }
        for address in blamed {
            binds.push((index, address.to_owned()));
        }
    }
    binds
}

fn overlapping_addresses(line: &str, socket: SocketAddr) -> Vec<&str> {
    let overlaps = |address: &&str| {
        let listeners = listeners_in_line(&with_addresses(line, &[*address]));
        listeners.iter().any(|listener| listener.overlaps(socket))
    };
    addresses(line).into_iter().filter(overlaps).collect()
}

/// Returns the error text of an alert, without its location.
fn alert_reason(message: &str) -> &str {
    // Skip the prefix `[ALERT] (PID) : `, and then the description of the proxy or the quoted line.
    let text = message.split_once(") : ").map_or(message, |(_, rest)| rest);
    let text = match text.find("cannot bind") {
        Some(start) => &text[start..],
        None => text.split_once("' : ").map_or(text, |(_, rest)| rest),
    };
    text.trim().trim_end_matches('.')
}

#[cfg(test)]
mod tests {
    use super::*;

    const TEXT: &str = "frontend f\n  bind :80\n  bind 192.0.2.7:81,127.0.0.1:82 ssl crt /x.pem # both\n  bind :443 ssl crt /run/y.pem\n";

    /// Returns the binds of `TEXT` that the alerts in `output` refer to. Also asserts that repeated alerts add nothing.
    fn binds_from_alerts(output: &str) -> UnavailableBinds {
        let mut binds = UnavailableBinds::default();
        assert!(binds.add_from_alerts(TEXT, Path::new("/etc/h.cfg"), output));
        assert!(!binds.add_from_alerts(TEXT, Path::new("/etc/h.cfg"), output));
        binds
    }

    #[test]
    fn only_the_failed_address_is_removed() {
        let output = "[NOTICE]   (7) : haproxy version is 2.6.12\n\
            [ALERT]    (7) : Binding [/etc/h.cfg:3] for frontend f: cannot bind socket (Cannot assign requested address) for [192.0.2.7:81]\n\
            [ALERT]    (7) : [haproxy.main()] Some protocols failed to start their listeners! Exiting.";
        let binds = binds_from_alerts(output);
        let remaining = binds.remove_from(TEXT);
        assert!(remaining.contains("  bind 127.0.0.1:82 ssl crt /x.pem # both\n"));
        assert_eq!(remaining.lines().count(), TEXT.lines().count());
        assert!(remaining.contains("bind :80\n") && remaining.contains("bind :443 "));
        let messages = binds.messages().join("\n");
        assert!(messages.contains("bind 192.0.2.7:81: cannot bind socket (Cannot assign"));
    }

    #[test]
    fn missing_certificate_removes_the_whole_line() {
        let binds = binds_from_alerts(
            "[ALERT]    (7) : config : parsing [/etc/h.cfg:4] : 'bind :443' in section 'frontend' : unable to stat SSL certificate from file '/run/y.pem' : No such file or directory.\n\
             [ALERT]    (7) : config : Error(s) found in configuration file : /etc/h.cfg",
        );
        assert!(!binds.remove_from(TEXT).contains("443"));
        let messages = binds.messages().join("\n");
        assert!(
            messages.starts_with("bind :443: unable to stat"),
            "{messages}"
        );
    }

    #[test]
    fn alert_without_line_number_matches_by_address() {
        let binds = binds_from_alerts(
            "[ALERT] 350/101500 (7) : Starting frontend f: cannot bind socket (Address already in use) [0.0.0.0:80]",
        );
        assert!(!binds.remove_from(TEXT).contains("bind :80"));
        assert_eq!(binds.0.len(), 1);
    }

    #[test]
    fn other_errors_remove_nothing() {
        let mut binds = UnavailableBinds::default();
        let output = "[ALERT]    (7) : config : parsing [/etc/h.cfg:1] : unknown keyword";
        assert!(!binds.add_from_alerts(TEXT, Path::new("/etc/h.cfg"), output));
        assert!(binds.is_empty());
        assert_eq!(binds.remove_from(TEXT), TEXT);
    }

    #[test]
    fn messages_give_address_and_reason() {
        let mut binds = UnavailableBinds::default();
        binds.add(TEXT, |listener| {
            (listener.port == 80).then(|| "port 80 is taken by nginx (process 812)".to_owned())
        });
        binds.add_missing_files(TEXT, |path| {
            (path == Path::new("/run/y.pem")).then(|| path.to_owned())
        });
        assert_eq!(
            binds.messages(),
            [
                "bind :80: port 80 is taken by nginx (process 812)",
                "bind :443: /run/y.pem does not exist"
            ]
        );
    }
}
