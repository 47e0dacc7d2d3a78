//! A configuration without the parts that this machine cannot have at the moment.
//!
//! HAProxy starts with all of its configuration or not at all. After a boot a port may be another program's, an address may
//! not be there yet, a certificate may be gone; clients of everything else are to be served all the same. Pure: text in,
//! text out.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use crate::render::{Listener, listeners_by_line, listeners_in_line};
use crate::text::{Bind, split};

/// Settings of a bind that name a file or a directory (Configuration Manual, section 5.1).
const FILES: [&str; 4] = ["crt", "crt-list", "ca-file", "crl-file"];

/// Binds of a configuration that HAProxy is started without, by their line, counted from 0, and why.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Obstacles(BTreeMap<usize, BTreeMap<String, String>>);

impl Obstacles {
    /// Notes the binds of `text` that cannot be had for the reason that `why` gives.
    pub fn add(&mut self, text: &str, why: impl Fn(&Listener) -> Option<String>) {
        let listening = listeners_by_line(text);
        let lines = text.lines().enumerate();
        for (index, line) in lines.filter(|(index, _)| listening.contains_key(index)) {
            for address in addresses(line) {
                let one = with_addresses(line, &[address]);
                let listeners = listeners_in_line(&one);
                if let Some(why) = listeners.iter().find_map(&why) {
                    self.note(index, address, &why);
                }
            }
        }
    }

    /// Notes the binds of `text` that name a file for which `missing` tells one that is not there: itself, or one that it lists.
    pub fn add_without_files(&mut self, text: &str, missing: impl Fn(&Path) -> Option<PathBuf>) {
        for (index, line) in text.lines().enumerate() {
            let all = addresses(line);
            let words = if all.is_empty() {
                Vec::new()
            } else {
                split(line)
            };
            let named = words
                .windows(2)
                .filter(|pair| FILES.contains(&pair[0].as_str()));
            let mut paths = named.map(|pair| Path::new(&pair[1]));
            if let Some(path) = paths.find_map(&missing) {
                let why = format!("{} does not exist", path.display());
                for address in all {
                    self.note(index, address, &why);
                }
            }
        }
    }

    /// Notes the binds of `text` that HAProxy blames in `words`, which it wrote when it refused the file `config`; whether
    /// there were any that are not noted yet.
    pub fn add_blamed(&mut self, text: &str, config: &Path, words: &str) -> bool {
        let lines: Vec<_> = text.lines().collect();
        let mut has_news = false;
        for message in words.lines().filter(|line| line.starts_with("[ALERT]")) {
            for (index, address) in blamed(message, config, &lines) {
                has_news |= self.note(index, &address, reason(message));
            }
        }
        has_news
    }

    /// Notes that `address`, as line `line` has it, cannot be had, and why; whether that is news.
    fn note(&mut self, line: usize, address: &str, why: &str) -> bool {
        let addresses = self.0.entry(line).or_default();
        let is_known = addresses.contains_key(address);
        if !is_known {
            addresses.insert(address.to_owned(), why.to_owned());
        }
        !is_known
    }

    /// Whether nothing has to be left out.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// `text` without them. Lines keep their numbers.
    pub fn leave_out(&self, text: &str) -> String {
        if self.is_empty() {
            return text.to_owned();
        }
        let mut left = String::with_capacity(text.len());
        for (index, line) in text.lines().enumerate() {
            match self.0.get(&index) {
                None => left.push_str(line),
                Some(missing) => {
                    let all = addresses(line).into_iter();
                    let kept: Vec<_> = all.filter(|one| !missing.contains_key(*one)).collect();
                    match kept.is_empty() {
                        true => left.push_str("    # bind omitted: currently unavailable"),
                        false => left.push_str(&with_addresses(line, &kept)),
                    }
                }
            }
            left.push('\n');
        }
        left
    }

    /// Each of them, for people: the address and why it cannot be had.
    pub fn words(&self) -> Vec<String> {
        let all = self.0.values().flatten();
        all.map(|(address, why)| format!("bind {address}: {why}"))
            .collect()
    }
}

/// The addresses of a `bind` line, as they are written; none of another line.
fn addresses(line: &str) -> Vec<&str> {
    Bind::read(line).map_or_else(Vec::new, |bind| bind.addresses)
}

/// The `bind` line with other addresses.
fn with_addresses(line: &str, others: &[&str]) -> String {
    line.replacen(&addresses(line).join(","), &others.join(","), 1)
}

/// The addresses that a message is about, with their lines: of `[FILE:12]` those of that line, or the one of them that stands
/// in brackets as well; without a line, as before 2.6, those at which HAProxy would listen on the address in brackets.
fn blamed(message: &str, config: &Path, lines: &[&str]) -> Vec<(usize, String)> {
    let named = format!("[{}:", config.display());
    let number = message.split_once(&named).and_then(|(_, rest)| {
        let (number, _) = rest.split_once(']')?;
        number.parse::<usize>().ok()?.checked_sub(1)
    });
    let place = message
        .rsplit_once('[')
        .and_then(|(_, rest)| rest.split_once(']')?.0.parse::<SocketAddr>().ok());
    let is_there = |line: &str, address: &str| {
        let listeners = listeners_in_line(&with_addresses(line, &[address]));
        place.is_some_and(|place| listeners.iter().any(|listener| listener.overlaps(place)))
    };
    let all = lines.iter().enumerate();
    let meant = all.filter(|(index, _)| number.is_none_or(|number| number == *index));
    meant
        .flat_map(|(index, line)| {
            let written = addresses(line);
            let exact: Vec<_> = written
                .iter()
                .filter(|address| is_there(line, address))
                .copied()
                .collect();
            let chosen = match (exact.is_empty(), number) {
                (true, Some(_)) => written,
                _ => exact,
            };
            chosen.into_iter().map(move |one| (index, one.to_owned()))
        })
        .collect()
}

/// What HAProxy says is wrong, without where.
fn reason(message: &str) -> &str {
    let words = message.split_once(") : ").map_or(message, |(_, rest)| rest);
    let words = match words.split_once("cannot bind") {
        Some(_) => words.find("cannot bind").map_or(words, |at| &words[at..]),
        None => words.split_once("' : ").map_or(words, |(_, rest)| rest),
    };
    words.trim().trim_end_matches('.')
}

#[cfg(test)]
mod tests {
    use super::*;

    const TEXT: &str = "frontend f\n  bind :80\n  bind 192.0.2.7:81,127.0.0.1:82 ssl crt /x.pem # both\n  bind :443 ssl crt /run/y.pem\n";

    fn blame(words: &str) -> Obstacles {
        let mut obstacles = Obstacles::default();
        assert!(obstacles.add_blamed(TEXT, Path::new("/etc/h.cfg"), words));
        assert!(!obstacles.add_blamed(TEXT, Path::new("/etc/h.cfg"), words));
        obstacles
    }

    #[test]
    fn a_bind_that_fails_goes_and_those_beside_it_stay() {
        let words = "[NOTICE]   (7) : haproxy version is 2.6.12\n\
            [ALERT]    (7) : Binding [/etc/h.cfg:3] for frontend f: cannot bind socket (Cannot assign requested address) for [192.0.2.7:81]\n\
            [ALERT]    (7) : [haproxy.main()] Some protocols failed to start their listeners! Exiting.";
        let obstacles = blame(words);
        let left = obstacles.leave_out(TEXT);
        assert!(left.contains("  bind 127.0.0.1:82 ssl crt /x.pem # both\n"));
        assert_eq!(left.lines().count(), TEXT.lines().count());
        assert!(left.contains("bind :80\n") && left.contains("bind :443 "));
        let words = obstacles.words().join("\n");
        assert!(words.contains("bind 192.0.2.7:81: cannot bind socket (Cannot assign"));
    }

    #[test]
    fn a_missing_certificate_takes_its_line_with_it() {
        let obstacles = blame(
            "[ALERT]    (7) : config : parsing [/etc/h.cfg:4] : 'bind :443' in section 'frontend' : unable to stat SSL certificate from file '/run/y.pem' : No such file or directory.\n\
             [ALERT]    (7) : config : Error(s) found in configuration file : /etc/h.cfg",
        );
        assert!(!obstacles.leave_out(TEXT).contains("443"));
        let words = obstacles.words().join("\n");
        assert!(words.starts_with("bind :443: unable to stat"), "{words}");
    }

    #[test]
    fn earlier_versions_name_no_line() {
        let obstacles = blame(
            "[ALERT] 350/101500 (7) : Starting frontend f: cannot bind socket (Address already in use) [0.0.0.0:80]",
        );
        assert!(!obstacles.leave_out(TEXT).contains("bind :80"));
        assert_eq!(obstacles.0.len(), 1);
    }

    #[test]
    fn what_is_no_bind_is_not_left_out() {
        let mut obstacles = Obstacles::default();
        let words = "[ALERT]    (7) : config : parsing [/etc/h.cfg:1] : unknown keyword";
        assert!(!obstacles.add_blamed(TEXT, Path::new("/etc/h.cfg"), words));
        assert!(obstacles.is_empty());
        assert_eq!(obstacles.leave_out(TEXT), TEXT);
    }

    #[test]
    fn what_cannot_be_had_is_named_with_its_reason() {
        let mut obstacles = Obstacles::default();
        obstacles.add(TEXT, |listener| {
            (listener.port == 80).then(|| "port 80 is taken by nginx (process 812)".to_owned())
        });
        obstacles.add_without_files(TEXT, |path| {
            (path == Path::new("/run/y.pem")).then(|| path.to_owned())
        });
        assert_eq!(
            obstacles.words(),
            [
                "bind :80: port 80 is taken by nginx (process 812)",
                "bind :443: /run/y.pem does not exist"
            ]
        );
    }
}
