//! Servers whose lines people wrote themselves: in raw text, in a whole configuration, or by a template.
//!
//! Of these the text says everything, and hafleet changes nothing, but what an operator asks: to drain, or to be in
//! maintenance.

use super::lines::Origin;
use crate::render::AdminState;
use crate::text::{sections, split};

/// The keyword (Configuration Manual, section 5.2, `disabled`).
const DISABLED: &str = "disabled";
/// The keyword of a line that makes several servers (Configuration Manual, section 4.2).
const TEMPLATE: &str = "server-template";
/// The most servers of such a line that can be asked to rest.
const MOST_OF_TEMPLATE: usize = 10_000;

/// A server that stands in text.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RawServer {
    /// The name of the backend, or of the `listen` section.
    pub backend: String,
    /// The server's name.
    pub name: String,
    /// What an operator asks of it, if anything.
    pub asked: Option<AdminState>,
    /// What its text makes of it.
    pub own: AdminState,
    /// Its line in the body, counted from 0, as it was written.
    line: usize,
    text: String,
}

impl RawServer {
    /// The line as it is to be: with `disabled` behind the address while maintenance is asked for, so that HAProxy comes up
    /// with it. None where that would take more than reading words, as behind quotes; HAProxy is then told when it runs.
    fn line(&self) -> Option<String> {
        let is_one_of_many = self.text.trim_start().starts_with(TEMPLATE);
        if self.asked != Some(AdminState::Maint) || self.own == AdminState::Maint || is_one_of_many
        {
            return None;
        }
        let mut rest = self.text.as_str();
        for _ in ["server", "name", "address"] {
            rest = rest.trim_start();
            let word = rest.find(char::is_whitespace).unwrap_or(rest.len());
            let (word, behind) = rest.split_at(word);
            if word.is_empty() || word.contains(['\\', '"', '\'', '#']) {
                return None;
            }
            rest = behind;
        }
        let (head, tail) = self.text.split_at(self.text.len() - rest.len());
        Some(format!("{head} {DISABLED}{tail}"))
    }
}

/// The servers of `body` that stand in text, in its order. `origins` tells which lines are the spec's own.
pub(super) fn in_text(body: &str, origins: &[Origin]) -> Vec<RawServer> {
    let mut found = Vec::new();
    for section in sections(body) {
        let Some(backend) = section.name().filter(|_| has_servers(section.kind())) else {
            continue;
        };
        for (index, text) in section.lines {
            if matches!(origins.get(index), Some(Origin::Server(..))) {
                continue;
            }
            let words = split(text);
            let [keyword, name, options @ ..] = words.as_slice() else {
                continue;
            };
            let names = match keyword.as_str() {
                "server" => vec![name.clone()],
                TEMPLATE => numbered(name, options.first()),
                _ => continue,
            };
            let is_disabled = options.iter().any(|word| word == DISABLED);
            found.extend(names.into_iter().map(|name| RawServer {
                backend: backend.to_owned(),
                name,
                asked: None,
                own: match is_disabled {
                    true => AdminState::Maint,
                    false => AdminState::Ready,
                },
                line: index,
                text: text.to_owned(),
            }));
        }
    }
    found
}

/// The names that a template makes of `prefix` and a number of servers, or a range of numbers.
fn numbered(prefix: &str, numbers: Option<&String>) -> Vec<String> {
    let numbers = numbers.map(String::as_str).unwrap_or_default();
    let (first, last) = numbers.split_once('-').unwrap_or(("1", numbers));
    let (Ok(first), Ok(last)) = (first.parse::<u32>(), last.parse::<u32>()) else {
        return Vec::new();
    };
    let numbers = (first..=last).take(MOST_OF_TEMPLATE);
    numbers.map(|number| format!("{prefix}{number}")).collect()
}

/// Whether a line of `text` may be a server's.
pub(super) fn may_be_in(text: &str) -> bool {
    let mut first = text
        .lines()
        .filter_map(|line| line.split_whitespace().next());
    first.any(|word| ["server", TEMPLATE].contains(&word) || word.contains(['"', '\'', '\\']))
}

fn has_servers(kind: &str) -> bool {
    ["backend", "listen"].contains(&kind)
}

/// Writes the line of `server` into `body` as it is to be now.
pub(super) fn put(body: &mut String, server: &RawServer) {
    let line = server.line();
    let line = line.as_deref().unwrap_or(&server.text);
    let mut changed = String::with_capacity(body.len() + DISABLED.len() + 1);
    for (index, text) in body.lines().enumerate() {
        changed.push_str(if index == server.line { line } else { text });
        changed.push('\n');
    }
    *body = changed;
}

#[cfg(test)]
#[path = "raw_servers_tests.rs"]
mod tests;
