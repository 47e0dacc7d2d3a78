//! The form in which [`super::normalize`] compares servers.
//!
//! This module shares no parser with [`super::server`], so that a mistake in the conversion cannot hide itself. It
//! interprets only the options that hafleet renders. Every other word must be equal.

use std::collections::BTreeMap;

use super::server::{MILLISECONDS, parse_duration};
use super::words::{are_literal, is_listed};
use crate::text::parse_socket_address;

const RENDERED_FLAGS: &str = "backup check check-send-proxy check-ssl send-proxy send-proxy-v2 ssl";
const RENDERED_OPTIONS: &str = "ca-file check-proto check-sni cookie fall init-addr inter maxconn port proto rise \
    slowstart sni verify verifyhost weight ws";
/// The options that have no effect without `check`.
const CHECK_OPTIONS: &str = "check-proto check-send-proxy check-sni check-ssl fall inter port rise";
/// The other options without a value, apart from those that start with `no-`, `force-` or `send-proxy`.
const OTHER_FLAGS: &str =
    "agent-check allow-0rtt disabled enabled non-stick ssl-reuse stick tfo tls-tickets";

/// A `server` or `server-template` line, together with the options that it inherits.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct ComparedServer {
    name: String,
    address: String,
    /// The options that hafleet renders, with HAProxy's defaults (Configuration Manual, section 5.2).
    options: BTreeMap<String, String>,
    /// All other options, in order.
    other_options: Vec<(String, String)>,
    /// If the line cannot be interpreted: the words of `default-server`, followed by its own.
    opaque_words: Vec<String>,
}

impl ComparedServer {
    /// Returns a server that equals only one with the same `words` and the same `default-server` options.
    pub(super) fn opaque(defaults: &[String], words: &[String]) -> Self {
        Self {
            opaque_words: [defaults, words].concat(),
            ..Self::default()
        }
    }

    /// Parses the `words` of a whole line. `defaults` are the options of `default-server`.
    pub(super) fn new(defaults: &[String], words: &[String], default_verify: Option<&str>) -> Self {
        let [keyword, name, address, own_options @ ..] = words else {
            return Self::opaque(defaults, words);
        };
        if keyword != "server" || !are_literal(defaults) || !are_literal(words) {
            return Self::opaque(defaults, words);
        }
        let mut server = Self {
            name: name.clone(),
            address: match parse_socket_address(address) {
                Some((ip, port)) if !ip.is_unspecified() => format!("{ip} {port}"),
                _ => address.replace("unix@/", "/"),
            },
            ..Self::default()
        };
        for options in [defaults, own_options] {
            server.apply(options);
        }
        server.make_defaults_explicit(default_verify);
        server
    }

    fn apply(&mut self, words: &[String]) {
        let mut words = words.iter().cloned();
        while let Some(option) = words.next() {
            let mut flag_prefixes = ["no-", "force-", "send-proxy"].into_iter();
            let is_flag = is_listed(RENDERED_FLAGS, &option)
                || is_listed(OTHER_FLAGS, &option)
                || flag_prefixes.any(|prefix| option.starts_with(prefix));
            let value = (!is_flag)
                .then(|| words.next())
                .flatten()
                .unwrap_or_default();
            if option == "no-check" {
                self.options.remove("check");
            } else if is_listed(RENDERED_FLAGS, &option) || is_listed(RENDERED_OPTIONS, &option) {
                self.options.insert(option, value);
            } else {
                // Repeating an option has no further effect.
                let entry = (option, value);
                self.other_options.retain(|earlier| *earlier != entry);
                self.other_options.push(entry);
            }
        }
    }

    fn make_defaults_explicit(&mut self, default_verify: Option<&str>) {
        let given = self.options.clone();
        let has = |option: &str| given.contains_key(option);
        let mut others = self.other_options.iter();
        // A check on the traffic port inherits TLS and the PROXY protocol.
        let inherits = !has("port")
            && !others.any(|(option, _)| option == "addr" || option.starts_with("no-check-"));
        let sends_proxy = has("send-proxy") || has("send-proxy-v2");
        let sni_name = given
            .get("sni")
            .and_then(|sni| sni.strip_prefix("str(")?.strip_suffix(')'));
        for (option, default) in [
            ("weight", Some("1")),
            ("inter", Some("2s")),
            ("rise", Some("2")),
            ("fall", Some("3")),
            ("check-ssl", (inherits && has("ssl")).then_some("")),
            ("check-send-proxy", (inherits && sends_proxy).then_some("")),
            ("check-proto", given.get("proto").map(String::as_str)),
            ("verify", default_verify.filter(|_| has("ssl"))),
            ("verifyhost", sni_name),
            // The import adds this option on purpose, so that HAProxy starts even if a host name does not resolve.
            ("init-addr", Some("last,libc,none")),
        ] {
            if let Some(default) = default.filter(|_| !has(option)) {
                self.options.insert(option.into(), default.into());
            }
        }
        for (option, value) in &mut self.options {
            if let ("inter" | "slowstart", Some(duration)) =
                (option.as_str(), parse_duration(value, MILLISECONDS))
            {
                *value = duration.to_string();
            }
        }
        self.options
            .retain(|option, _| has("check") || !is_listed(CHECK_OPTIONS, option));
    }
}

/// Removes the differences between pools that do not affect clients.
pub(super) fn normalize_pool(
    servers: &mut [ComparedServer],
    uses_order: bool,
    uses_absolute_weights: bool,
) {
    // An opaque server has no known weight or name, so nothing about its pool can be ignored.
    let weights = servers
        .iter()
        .map(|server| server.options.get("weight")?.parse().ok());
    let Some(weights) = weights.collect::<Option<Vec<u64>>>() else {
        return;
    };
    if !uses_absolute_weights {
        let divisor = weights.iter().copied().fold(0, gcd).max(1);
        for (server, weight) in servers.iter_mut().zip(weights) {
            let weight = weight / divisor;
            server.options.insert("weight".into(), weight.to_string());
        }
    }
    if !uses_order {
        // HAProxy uses the first healthy backup. The sort is stable, so backups keep their order.
        servers.sort_by_cached_key(|server| {
            (!server.options.contains_key("backup")).then(|| server.name.clone())
        });
    }
}

fn gcd(a: u64, b: u64) -> u64 {
    if b == 0 { a } else { gcd(b, a % b) }
}
