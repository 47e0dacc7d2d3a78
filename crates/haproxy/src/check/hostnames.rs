//! Resolves a configuration's hostnames on behalf of HAProxy. HAProxy *checks* (validates) the configuration in a
//! sandbox that has no network, so it cannot query DNS itself. There are two kinds of hostnames:
//!
//! - A *server hostname* is the address of a backend server. With `haproxy -dr`, it causes only a warning. The agent
//!   removes that warning if it can resolve the hostname.
//! - Any other hostname, as in `log` or `peer`, makes HAProxy reject the line. The agent then replaces the hostname
//!   with its address and runs the check again.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use hafleet_model::spec::{Diagnostic, SpecPermission};

use super::Severity;
use crate::host_names::{NamedAddress, address_literal, is_non_numeric_hostname};
use crate::known_hosts::{self, KnownHosts};
use crate::lookup::{self, IPV6_ONLY, STALL_TIMEOUT, split_prefix};

/// The addresses of a hostname that is only assumed to exist. RFC 5737 and RFC 3849 reserve them.
const PLACEHOLDER_IPV4: Ipv4Addr = Ipv4Addr::new(192, 0, 2, 1);
const PLACEHOLDER_IPV6: Ipv6Addr = Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, 1);
/// Precedes a server's hostname in HAProxy's messages.
const UNRESOLVED_SERVER: &str = "could not resolve address '";
/// Precedes any other hostname in HAProxy's messages.
const INVALID_ADDRESS: &str = "invalid address: '";
/// HAProxy's message when the sandbox keeps it from reaching a nameserver.
const NAMESERVER_UNREACHABLE: &str = "can't connect socket for nameserver";

pub(super) struct HostnameResolver {
    /// Whether real DNS queries are made. Otherwise every valid hostname gets the placeholder address.
    queries_dns: bool,
    /// Every hostname looked up so far. `None` if it has no address.
    cache: BTreeMap<String, Option<IpAddr>>,
    /// The hostnames that DNS was not queried for, or did not respond to.
    assumed: BTreeSet<String>,
    known: KnownHosts,
}

impl HostnameResolver {
    /// Creates a resolver for a user with `permission`. Only users who may apply a spec can make the agent send DNS
    /// queries.
    pub(super) fn new(permission: SpecPermission, known: KnownHosts) -> Self {
        Self {
            queries_dns: permission == SpecPermission::Apply,
            cache: BTreeMap::new(),
            assumed: BTreeSet::new(),
            known,
        }
    }

    /// Adds `names` to the cache.
    async fn resolve(&mut self, mut names: BTreeSet<String>) {
        names.retain(|name| !self.cache.contains_key(name));
        let lookups = match self.queries_dns {
            true => lookup::resolve_all(names.clone(), STALL_TIMEOUT).await,
            false => BTreeMap::new(),
        };
        for name in names {
            // If DNS fails, HAProxy starts with the last known address.
            let is_known = known_hosts::last_address(&self.known, &name).is_some();
            let address = if let Some(lookup) = lookups.get(&name)
                && (lookup.address().is_some() || lookup.is_missing || !is_known)
            {
                lookup.address()
            } else {
                self.assumed.insert(name.clone());
                let (family, host) = split_prefix(&name);
                is_non_numeric_hostname(host).then(|| match family {
                    IPV6_ONLY => PLACEHOLDER_IPV6.into(),
                    _ => PLACEHOLDER_IPV4.into(),
                })
            };
            self.cache.insert(name, address);
        }
    }

    fn address(&self, name: &str) -> Option<IpAddr> {
        *self.cache.get(name)?
    }

    /// Replaces the hostnames that HAProxy rejected in `stderr` with their addresses. `text` is the content of the
    /// configuration `file`. Returns whether `text` changed.
    pub(super) async fn substitute_addresses(
        &mut self,
        text: &mut String,
        stderr: &str,
        file: &str,
    ) -> bool {
        let mut lines: Vec<_> = text.lines().map(str::to_owned).collect();
        let mut is_changed = false;
        let rejected = unresolved_names(stderr, file);
        let names = rejected.iter().map(UnresolvedName::with_family).collect();
        self.resolve(names).await;
        for unresolved in rejected {
            let Some(address) = self.address(&unresolved.with_family()).map(address_literal) else {
                continue;
            };
            let replacement = unresolved.word.replacen(unresolved.name, &address, 1);
            let line = unresolved
                .line
                .checked_sub(1)
                .and_then(|index| lines.get_mut(index));
            if let Some(line) = line
                && let Some(changed) = replace_word(line, unresolved.word, &replacement)
            {
                *line = changed;
                is_changed = true;
            }
        }
        if is_changed {
            *text = lines.join("\n") + "\n";
        }
        is_changed
    }

    /// Resolves the server hostnames that HAProxy could not resolve, and returns whether all of them exist.
    pub(super) async fn resolve_servers(&mut self, stderr: &str) -> bool {
        let names: BTreeSet<_> = quoted_after(stderr, UNRESOLVED_SERVER)
            .map(str::to_owned)
            .collect();
        self.resolve(names.clone()).await;
        names.iter().all(|name| self.address(name).is_some())
    }

    /// Removes the messages that HAProxy printed only because the sandbox has no network. Adds a warning for each
    /// hostname that is only assumed to exist.
    pub(super) fn adjust_messages(
        &self,
        messages: Vec<(Severity, Diagnostic)>,
    ) -> Vec<(Severity, Diagnostic)> {
        let messages = messages.into_iter().filter(|(_, diagnostic)| {
            let name = quoted_after(&diagnostic.message, UNRESOLVED_SERVER).next();
            let is_resolved = name.and_then(|name| self.address(name)).is_some();
            !is_resolved && !diagnostic.message.contains(NAMESERVER_UNREACHABLE)
        });
        let reason = match self.queries_dns {
            true => "DNS did not respond",
            false => "that requires permission to apply a spec",
        };
        let warnings = self.assumed.iter().map(|name| {
            let message = format!("hostname {name} was not resolved: {reason}");
            // The empty path means that the warning belongs to no particular field of the spec.
            (Severity::Warning, Diagnostic::new("", message))
        });
        messages.chain(warnings).collect()
    }
}

/// Returns whether an unresolvable server hostname would keep HAProxy from starting.
pub(super) fn has_unresolved_server_alert(messages: &[(Severity, Diagnostic)]) -> bool {
    messages.iter().any(|(severity, diagnostic)| {
        *severity == Severity::Alert && diagnostic.message.contains(UNRESOLVED_SERVER)
    })
}

/// A hostname that HAProxy rejected because it could not resolve it.
#[derive(Debug, PartialEq, Eq)]
struct UnresolvedName<'a> {
    /// The line in the configuration file, counted from 1.
    line: usize,
    name: &'a str,
    /// The whole configuration word that contains the hostname, such as `logs.example.com:514`.
    word: &'a str,
}

impl UnresolvedName<'_> {
    /// Returns the name, preceded by the address family that the word requires, if any.
    fn with_family(&self) -> String {
        NamedAddress::parse(self.word).map_or_else(|| self.name.to_owned(), |address| address.name)
    }
}

/// Parses HAProxy's "invalid address" messages about `file`. Server hostnames get a different message.
fn unresolved_names<'a>(stderr: &'a str, file: &str) -> Vec<UnresolvedName<'a>> {
    let marker = format!("[{file}:");
    // A message can span several lines of output, and only the first has the configuration's line number.
    let mut line = 0;
    let mut unresolved = Vec::new();
    for message in stderr.lines() {
        let number_and_rest = message
            .split_once(&marker)
            .and_then(|(_, rest)| rest.split_once(']'));
        if let Some(number) = number_and_rest.and_then(|(number, _)| number.parse().ok()) {
            line = number;
        }
        let name_and_rest = message
            .split_once(INVALID_ADDRESS)
            .and_then(|(_, rest)| rest.split_once("' in '"));
        if let Some((name, rest)) = name_and_rest
            && let Some((word, _)) = rest.split_once('\'')
        {
            unresolved.push(UnresolvedName { line, name, word });
        }
    }
    unresolved
}

/// Returns the quoted text after each occurrence of `prefix`. The prefix must include the opening quote.
fn quoted_after<'a>(text: &'a str, prefix: &'a str) -> impl Iterator<Item = &'a str> {
    let parts = text.split(prefix).skip(1);
    parts.filter_map(|part| Some(part.split_once('\'')?.0))
}

/// Returns `line` with `word` replaced. Returns `None` if `word` matches no word of the line, or several words.
///
/// `word` comes from an HAProxy message, in which variables are already expanded. For example, `logs:514` may appear in
/// the line as `${LOGS}:514`. If the line has no literal match, `word` therefore matches any word with a variable.
fn replace_word(line: &str, word: &str, replacement: &str) -> Option<String> {
    let is_word = |part: &str| part.trim_matches(['"', '\'']) == word;
    let mut parts: Vec<&str> = line.split(' ').collect();
    let mut matching: Vec<usize> = (0..parts.len())
        .filter(|index| is_word(parts[*index]))
        .collect();
    if matching.is_empty() {
        matching.extend((0..parts.len()).filter(|index| parts[*index].contains('$')));
    }
    let [index] = matching[..] else {
        return None;
    };
    parts[index] = replacement;
    Some(parts.join(" "))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unresolved_names_are_parsed_from_alerts() {
        let stderr = "[ALERT]    (7) : config : parsing [/c.cfg:2] : log : invalid address: 'a.example' in 'a.example:514'\n\n\
                     [ALERT]    (7) : config : [/c.cfg:21] : 'server b/t' : \n  'source' : invalid address: 'b.example' in 'b.example'\n";
        let actual = unresolved_names(stderr, "/c.cfg");
        let expected = [
            (2, "a.example", "a.example:514"),
            (21, "b.example", "b.example"),
        ];
        let expected = expected.map(|(line, name, word)| UnresolvedName { line, name, word });
        assert_eq!(actual, expected);
    }

    #[test]
    fn only_an_unambiguous_word_is_replaced() {
        let cases = [
            (
                "  log a.example:514 local0",
                Some("  log 1.2.3.4:514 local0"),
            ),
            (
                "  log \"a.example:514\" local0",
                Some("  log 1.2.3.4:514 local0"),
            ),
            (
                "  log \"${LOGS}:514\" local0",
                Some("  log 1.2.3.4:514 local0"),
            ),
            ("  log $A $B", None),
            ("  log other", None),
        ];
        for (line, expected) in cases {
            let actual = replace_word(line, "a.example:514", "1.2.3.4:514");
            assert_eq!(actual.as_deref(), expected, "{line}");
        }
    }
}
