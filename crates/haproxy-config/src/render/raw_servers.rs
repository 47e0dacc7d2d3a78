//! Servers that are defined in `raw` fields, `haproxy_cfg` or a template.
//!
//! The text fully defines these servers. hafleet only applies an operator's drain or maintenance override to them.

use super::lines::Origin;
use crate::render::AdminState;
use crate::text::{sections, split, without_comment};

/// The server option that starts a server in maintenance (Configuration Manual, section 5.2).
const DISABLED: &str = "disabled";
const ENABLED: &str = "enabled";
/// The keyword that defines several servers in one line (Configuration Manual, section 4.2).
const SERVER_TEMPLATE: &str = "server-template";
/// The maximum number of servers that are read from one `server-template` line. Further servers cannot be overridden.
const MAX_TEMPLATE_SERVERS: usize = 10_000;

/// A server that is defined by a verbatim `server` or `server-template` line.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RawServer {
    /// The name of the `backend` or `listen` section.
    pub backend: String,
    pub name: String,
    pub admin_override: Option<AdminState>,
    /// The state that the line itself sets.
    pub configured_state: AdminState,
    /// The 0-based line number in the rendered configuration.
    line: usize,
    /// The original line, without any override.
    text: String,
}

impl RawServer {
    /// Returns the edited line of a server with a maintenance override, which must also start in maintenance.
    fn disabled_line(&self) -> Option<String> {
        let is_overridden = self.admin_override == Some(AdminState::Maint);
        is_overridden.then(|| self.line_for(true))?
    }

    /// Returns the line with `disabled` or `enabled` added. Returns `None` if the line needs no change or cannot be
    /// edited safely.
    ///
    /// A `server-template` line is never edited, nor is a line with quotes, escapes or `#` in its first three words.
    /// The agent sets the state of those servers through the Runtime API.
    fn line_for(&self, is_disabled: bool) -> Option<String> {
        let is_template = self.text.trim_start().starts_with(SERVER_TEMPLATE);
        if is_disabled == (self.configured_state == AdminState::Maint) || is_template {
            return None;
        }

        let mut rest = self.text.as_str();
        for _leading_word in ["server", "name", "address"] {
            rest = rest.trim_start();
            let word_end = rest.find(char::is_whitespace).unwrap_or(rest.len());
            let (word, remainder) = rest.split_at(word_end);
            if word.is_empty() || word.contains(['\\', '"', '\'', '#']) {
                return None;
            }
            rest = remainder;
        }
        let (option, opposite) = match is_disabled {
            true => (DISABLED, ENABLED),
            false => (ENABLED, DISABLED),
        };
        // The last of the two options wins.
        if split(rest).iter().any(|word| word == opposite) {
            rest = &rest[without_comment(rest).trim_end().len()..];
        }
        let (head, tail) = self.text.split_at(self.text.len() - rest.len());
        Some(format!("{head} {option}{tail}"))
    }
}

/// Returns the raw servers in `body`, the rendered configuration. `origins` has the origin of each line, and is used to
/// skip the lines that were generated from the spec's `servers`.
pub(super) fn in_text(body: &str, origins: &[Origin]) -> Vec<RawServer> {
    let mut servers = Vec::new();
    for section in sections(body) {
        if !has_servers(section.kind()) {
            continue;
        }
        let Some(backend) = section.name() else {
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
                SERVER_TEMPLATE => template_server_names(name, options.first()),
                _ => continue,
            };
            let last_option = options
                .iter()
                .rfind(|word| *word == DISABLED || *word == ENABLED);
            let is_disabled = last_option.is_some_and(|word| word == DISABLED);
            servers.extend(names.into_iter().map(|name| RawServer {
                backend: backend.to_owned(),
                name,
                admin_override: None,
                configured_state: match is_disabled {
                    true => AdminState::Maint,
                    false => AdminState::Ready,
                },
                line: index,
                text: text.to_owned(),
            }));
        }
    }
    servers
}

/// Returns the server names that `server-template` generates from `prefix` and a count or range.
fn template_server_names(prefix: &str, numbers: Option<&String>) -> Vec<String> {
    let numbers = numbers.map(String::as_str).unwrap_or_default();
    let (first, last) = numbers.split_once('-').unwrap_or(("1", numbers));
    let (Ok(first), Ok(last)) = (first.parse::<u32>(), last.parse::<u32>()) else {
        return Vec::new();
    };
    let numbers = (first..=last).take(MAX_TEMPLATE_SERVERS);
    numbers.map(|number| format!("{prefix}{number}")).collect()
}

/// Returns whether `text` may define a server. This is a fast check with false positives.
pub(super) fn may_define_servers(text: &str) -> bool {
    let mut keywords = text
        .lines()
        .filter_map(|line| line.split_whitespace().next());

    // A quoted or escaped first word could also spell `server`.
    keywords
        .any(|word| ["server", SERVER_TEMPLATE].contains(&word) || word.contains(['"', '\'', '\\']))
}

fn has_servers(kind: &str) -> bool {
    ["backend", "listen"].contains(&kind)
}

/// Updates the line of `server` in `body` to reflect its override.
pub(super) fn update_line(body: &mut String, server: &RawServer) {
    let line = server.disabled_line();
    let line = line.as_deref().unwrap_or(&server.text);
    let mut updated = String::with_capacity(body.len() + DISABLED.len() + 1);
    for (index, text) in body.lines().enumerate() {
        updated.push_str(if index == server.line { line } else { text });
        updated.push('\n');
    }
    *body = updated;
}

/// Returns the configuration `text`, edited so that exactly those servers start in maintenance whose `state` is
/// [`AdminState::Maint`]. Skips servers without a state, `server-template` lines, and lines that cannot be edited safely.
pub fn with_initial_states(text: &str, state: impl Fn(&RawServer) -> Option<AdminState>) -> String {
    let mut lines: Vec<String> = text.split('\n').map(str::to_owned).collect();
    for server in in_text(text, &[]) {
        let edited = state(&server).and_then(|state| server.line_for(state == AdminState::Maint));
        if let Some((line, edited)) = lines.get_mut(server.line).zip(edited) {
            *line = edited;
        }
    }
    lines.join("\n")
}

#[cfg(test)]
#[path = "raw_servers_tests.rs"]
mod tests;
