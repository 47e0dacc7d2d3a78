//! Names that a configuration has where HAProxy needs addresses. HAProxy checks it without a network, so the agent looks
//! them up.
//!
//! A server whose name is not found is a warning, as HAProxy is started (`-dr`). Everywhere else, as for a log or a peer,
//! HAProxy refuses the line: it gets the address in place of the name, and reads the configuration again.

use std::collections::BTreeMap;
use std::net::IpAddr;

use hafleet_model::spec::{Finding, Standing};

use super::Severity;
use crate::text::is_host_name;

/// Stands for what is not looked up (RFC 5737).
const ANY: IpAddr = IpAddr::V4(std::net::Ipv4Addr::new(192, 0, 2, 1));
/// Before the name of a server, in HAProxy's words.
const OF_SERVER: &str = "could not resolve address '";
/// Before a name elsewhere.
const ELSEWHERE: &str = "invalid address: '";
/// What HAProxy says of name servers that it would ask.
const NO_NETWORK: &str = "can't connect socket for nameserver";

/// What is known of the names.
pub(super) struct Names {
    /// Whether they are looked up at all.
    are_looked_up: bool,
    found: BTreeMap<String, Option<IpAddr>>,
}

impl Names {
    /// Those of a configuration that somebody of `standing` proposes. What the agent asks of name servers is not for
    /// everybody to choose.
    pub(super) fn of(standing: Standing) -> Self {
        Self {
            are_looked_up: standing == Standing::MayApply,
            found: BTreeMap::new(),
        }
    }

    async fn look_up(&mut self, name: &str) -> Option<IpAddr> {
        if let Some(known) = self.found.get(name) {
            return *known;
        }
        let address = match self.are_looked_up {
            true => {
                let found = tokio::net::lookup_host((name, 0)).await;
                let found: Vec<_> = found
                    .into_iter()
                    .flatten()
                    .map(|found| found.ip())
                    .collect();
                let first = found.iter().find(|address| address.is_ipv4());
                first.or(found.first()).copied()
            }
            false => is_name(name).then_some(ANY),
        };
        self.found.insert(name.to_owned(), address);
        address
    }

    /// Puts addresses in the place of names at which HAProxy, which said `words` of the configuration in `file`, could not go
    /// on. Returns whether `text` is another one now.
    pub(super) async fn stand_in(&mut self, text: &mut String, words: &str, file: &str) -> bool {
        let mut lines: Vec<_> = text.lines().map(str::to_owned).collect();
        let mut is_changed = false;
        for stop in stops(words, file) {
            let Some(address) = self.look_up(stop.name).await else {
                continue;
            };
            let address = match address {
                IpAddr::V4(address) => address.to_string(),
                IpAddr::V6(address) => format!("[{address}]"),
            };
            let with = stop.word.replacen(stop.name, &address, 1);
            let line = stop
                .line
                .checked_sub(1)
                .and_then(|index| lines.get_mut(index));
            if let Some(line) = line
                && let Some(changed) = replace_word(line, stop.word, &with)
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

    /// Looks up the names of servers that HAProxy did not find. Returns whether all were found.
    pub(super) async fn look_up_servers(&mut self, words: &str) -> bool {
        let mut are_found = true;
        for name in quoted_after(words, OF_SERVER) {
            are_found &= self.look_up(name).await.is_some();
        }
        are_found
    }

    /// What HAProxy says, as it would with a network.
    pub(super) fn judge(&self, found: Vec<(Severity, Finding)>) -> Vec<(Severity, Finding)> {
        let found = found.into_iter().filter(|(_, finding)| {
            let name = quoted_after(&finding.message, OF_SERVER).next();
            let is_found = name.is_some_and(|name| matches!(self.found.get(name), Some(Some(_))));
            !is_found && !finding.message.contains(NO_NETWORK)
        });
        let unasked = self
            .found
            .keys()
            .filter(|_| !self.are_looked_up)
            .map(|name| {
                let message = format!(
                    "hostname {name} was not resolved: that requires permission to apply a spec"
                );
                (Severity::Warning, Finding::new("", message))
            });
        found.chain(unasked).collect()
    }
}

/// Whether HAProxy would not start for a server whose name is not found.
pub(super) fn are_missed(said: &[(Severity, Finding)]) -> bool {
    said.iter().any(|(severity, finding)| {
        *severity == Severity::Alert && finding.message.contains(OF_SERVER)
    })
}

/// A place where HAProxy cannot go on without an address.
#[derive(Debug, PartialEq, Eq)]
struct Stop<'a> {
    /// In the file, from 1.
    line: usize,
    name: &'a str,
    /// The whole word with the name in it, such as `logs.example.com:514`.
    word: &'a str,
}

fn stops<'a>(words: &'a str, file: &str) -> Vec<Stop<'a>> {
    let place = format!("[{file}:");
    let mut line = 0;
    let mut found = Vec::new();
    for said in words.lines() {
        let number = said
            .split_once(&place)
            .and_then(|(_, rest)| rest.split_once(']'));
        if let Some(number) = number.and_then(|(number, _)| number.parse().ok()) {
            line = number;
        }
        let both = said
            .split_once(ELSEWHERE)
            .and_then(|(_, rest)| rest.split_once("' in '"));
        if let Some((name, rest)) = both
            && let Some((word, _)) = rest.split_once('\'')
        {
            found.push(Stop { line, name, word });
        }
    }
    found
}

/// What stands in quotes after each `lead`.
fn quoted_after<'a>(text: &'a str, lead: &'a str) -> impl Iterator<Item = &'a str> {
    let parts = text.split(lead).skip(1);
    parts.filter_map(|part| Some(part.split_once('\'')?.0))
}

fn is_name(text: &str) -> bool {
    text.contains(|c: char| c.is_ascii_alphabetic()) && is_host_name(text)
}

/// `line` with `with` in the place of `word`, or in that of the one word that has a variable in it.
fn replace_word(line: &str, word: &str, with: &str) -> Option<String> {
    let bare = |part: &str| part.trim_matches(['"', '\'']).to_owned();
    let parts: Vec<_> = line.split(' ').collect();
    let is_word: Vec<_> = parts.iter().map(|part| bare(part) == word).collect();
    let has_variable: Vec<_> = parts.iter().map(|part| part.contains('$')).collect();
    let chosen = match is_word.contains(&true) {
        true => is_word,
        false => has_variable,
    };
    if chosen.iter().filter(|chosen| **chosen).count() != 1 {
        return None;
    }
    let parts = parts.into_iter().zip(chosen);
    let parts: Vec<_> = parts
        .map(|(part, chosen)| if chosen { with } else { part })
        .collect();
    Some(parts.join(" "))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn places_without_an_address_are_found_in_what_haproxy_says() {
        let words = "[ALERT]    (7) : config : parsing [/c.cfg:2] : log : invalid address: 'a.example' in 'a.example:514'\n\n\
                     [ALERT]    (7) : config : [/c.cfg:21] : 'server b/t' : \n  'source' : invalid address: 'b.example' in 'b.example'\n";
        let found = stops(words, "/c.cfg");
        let expected = [
            (2, "a.example", "a.example:514"),
            (21, "b.example", "b.example"),
        ];
        let expected = expected.map(|(line, name, word)| Stop { line, name, word });
        assert_eq!(found, expected);
    }

    #[test]
    fn one_word_of_a_line_is_replaced() {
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
            let found = replace_word(line, "a.example:514", "1.2.3.4:514");
            assert_eq!(found.as_deref(), expected, "{line}");
        }
    }
}
