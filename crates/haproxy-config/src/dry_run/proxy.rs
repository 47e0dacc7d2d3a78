//! Rewrites `defaults`, `frontend`, `backend` and `listen` sections for a *dry run*, in which a sandboxed HAProxy logs
//! how it routes test requests. In this file, a line's `number` is 0-based, and 1 is added wherever it is reported.
//!
//! Three HAProxy variables hold line numbers of the original configuration: `hafleet_chosen_by` for the last
//! `use_backend` rule evaluated, `hafleet_ruled_by` for the last other rule, and `hafleet_refused_by` for a
//! connection's rejection.

use std::collections::BTreeMap;

use super::lines::Lines;
use super::{DryRun, DryRunBind, DryRunDifference, SOCKET_VAR_PREFIX};
use crate::render::{Listener, is_blocklist_line};
use crate::text::{Section, plain_words};

/// The log format: client port, termination state, frontend, backend, server, and two of the variables above.
const LOG_FORMAT: &str = r#"    log-format "%cp %ts %f %b %s %[var(txn.hafleet_chosen_by)] %[var(txn.hafleet_ruled_by)]""#;

/// The keywords for server connections, connection limits and logging. A dry run drops them.
const DROPPED_KEYWORDS: [&str; 17] = [
    "bind-process",
    "default-server",
    "dispatch",
    "error-log-format",
    "load-server-state-from-file",
    "log",
    "log-format",
    "log-format-sd",
    "log-steps",
    "log-tag",
    "maxconn",
    "rate-limit",
    "retries",
    "retry-on",
    "source",
    "stick",
    "usesrc",
];

/// The `option` names that are dropped for the same reasons.
const DROPPED_OPTIONS: [&str; 10] = [
    "dontlog-normal",
    "dontlognull",
    "http_proxy",
    "httplog",
    "httpslog",
    "log-health-checks",
    "log-separate-errors",
    "logasap",
    "tcplog",
    "transparent",
];

/// The address of every server. HAProxy considers the server healthy, and fails to connect only after selecting it.
const UNREACHABLE_ADDRESS: &str = "unix@/nowhere";

/// The state of a section while it is being rewritten.
#[derive(Debug, Default)]
struct SectionState {
    /// The backend of the last `use_backend` rule.
    last_backend: Option<String>,
    has_http_request_rules: bool,
    if_depth: usize,
    /// Whether [`close_section`] has already run for this section.
    is_closed: bool,
}

impl DryRun {
    /// Rewrites `section`. `listeners` holds the listeners of each `bind` line, by line number.
    pub(super) fn rewrite_proxy(
        &mut self,
        lines: &mut Lines,
        section: &Section<'_>,
        listeners: &BTreeMap<usize, Vec<Listener>>,
        certificate: &str,
    ) {
        let is_frontend = ["frontend", "listen"].contains(&section.kind());
        if is_frontend {
            // HAProxy does not log connection-level rejections. `rewrite_connection_rule` therefore only sets a
            // variable, and the two rules below reject the request.
            lines.add("    tcp-request content set-var(txn.hafleet_ruled_by) var(sess.hafleet_refused_by)");
            lines
                .add("    tcp-request content reject if { var(sess.hafleet_refused_by) -m found }");
        }
        let accepts_proxy_protocol = is_frontend
            && section.lines.iter().any(|(_, line)| {
                let words = plain_words(line);
                words.first() == Some(&"bind") && words.contains(&"accept-proxy")
            });
        let mut state = SectionState::default();
        for (number, line) in &section.lines {
            let words = plain_words(line);
            match words.as_slice() {
                [word, ..] if word.starts_with('.') => {
                    match *word {
                        ".if" => state.if_depth += 1,
                        // The section itself is inside a conditional block that ends here.
                        ".endif" | ".else" | ".elif" if state.if_depth == 0 => {
                            close_section(lines, section, &mut state);
                        }
                        ".endif" => state.if_depth -= 1,
                        _ => {}
                    }
                    lines.copy(*number, line);
                }
                ["bind", ..] => {
                    if let Some(listeners) = listeners.get(number) {
                        self.rewrite_bind(lines, *number, &words, section, listeners, certificate);
                    }
                }
                // This rule would test the address of the proxy that sends the PROXY header, and a dry run has none.
                ["tcp-request", "connection", ..] if accepts_proxy_protocol => {}
                _ => self.rewrite_line(lines, *number, line, &words, section, &mut state),
            }
        }
        close_section(lines, section, &mut state);
    }

    fn rewrite_bind(
        &mut self,
        lines: &mut Lines,
        number: usize,
        words: &[&str],
        section: &Section<'_>,
        listeners: &[Listener],
        certificate: &str,
    ) {
        let frontend = section.name().unwrap_or_default().to_owned();
        let index = self.binds.len();
        let mut line = format!("    bind \"fd@${{{SOCKET_VAR_PREFIX}{index}}}\" accept-proxy");
        if words.contains(&"ssl") {
            line.push_str(&format!(" ssl crt {certificate}"));
        }
        for pair in words.windows(2).filter(|pair| pair[0] == "name") {
            line.push_str(&format!(" name {}", pair[1]));
        }
        lines.copy(number, &line);
        if words.windows(2).any(|pair| pair == ["verify", "required"]) {
            let difference = DryRunDifference::ClientCertificate;
            self.differences
                .push((frontend.clone(), number + 1, difference));
        }
        self.binds.push(DryRunBind {
            frontend,
            listeners: listeners.to_vec(),
        });
    }

    fn rewrite_line(
        &mut self,
        lines: &mut Lines,
        number: usize,
        line: &str,
        words: &[&str],
        section: &Section<'_>,
        state: &mut SectionState,
    ) {
        let name = section.name().unwrap_or_default();
        let mut record_difference = |difference| {
            self.differences
                .push((name.to_owned(), number + 1, difference));
        };
        let is_tracking = |action: &str| action.starts_with("track-sc");
        match words {
            // The arms that do not copy the line drop it from the dry run.
            [] => {}
            ["no", "log", ..] | ["http-request", "set-log-level", ..] => {}
            [word, ..] if DROPPED_KEYWORDS.contains(word) => {}
            ["option", option, ..] | ["no", "option", option, ..]
                if DROPPED_OPTIONS.contains(option) => {}
            ["http-request", action, ..] | ["tcp-request", _, action, ..]
                if is_tracking(action) =>
            {
                // The blocklist's counters do not affect any decision.
                if !is_blocklist_line(line) {
                    record_difference(DryRunDifference::Counter);
                }
            }
            ["tcp-request", "connection" | "session", action, rest @ ..] => {
                rewrite_connection_rule(lines, number, action, rest);
            }
            ["http-request" | "tcp-request", rest @ ..] => {
                let action = rest.iter().find(|word| **word != "content");
                let action = action.copied().unwrap_or_default();
                if action.starts_with("do-resolve") || action == "send-spoe-group" {
                    record_difference(DryRunDifference::ExternalLookup);
                }
                let is_http_rule = words.first() == Some(&"http-request");
                state.has_http_request_rules |= is_http_rule;
                match (is_http_rule, rest.first()) {
                    (true, _) => lines.add(&format!(
                        "    http-request set-var(txn.hafleet_ruled_by) int({})",
                        number + 1
                    )),
                    (false, Some(&"content")) => lines.add(&format!(
                        "    tcp-request content set-var(txn.hafleet_ruled_by) int({})",
                        number + 1
                    )),
                    _ => {}
                }
                lines.copy(number, line);
            }
            ["redirect", ..] => {
                let marker = line_marker("hafleet_ruled_by", number + 1);
                lines.add(&format!("    redirect location / {marker}"));
                lines.copy(number, line);
            }
            ["use_backend", target, ..] => {
                // A rendered traffic split assigns each request a number from 0 to 99, in the variable `hafleet_drawn`.
                if line.contains("rand(") || line.contains("hafleet_drawn") {
                    record_difference(DryRunDifference::Percentage);
                }
                let marker = line_marker("hafleet_chosen_by", number + 1);
                lines.add(&format!("    use_backend {target} {marker}"));
                lines.copy(number, line);
                state.last_backend = Some((*target).to_owned());
            }
            ["default_backend", ..] => {
                self.default_backend_lines
                    .insert(name.to_owned(), number + 1);
                lines.copy(number, line);
            }
            ["server", server, _, rest @ ..] => {
                lines.copy(
                    number,
                    &format!(
                        "    server {server} {UNREACHABLE_ADDRESS}{}",
                        selection_options(rest)
                    ),
                );
            }
            ["server-template", prefix, range, ..] => {
                for index in template_range(range) {
                    lines.copy(
                        number,
                        &format!("    server {prefix}{index} {UNREACHABLE_ADDRESS}"),
                    );
                }
            }
            ["stick-table", rest @ ..] => {
                // Remove `peers NAME`, because peers are disabled.
                let peers_index = rest.iter().position(|word| *word == "peers");
                let (before, after) = rest.split_at(peers_index.unwrap_or(rest.len()));
                let after = after.get(2..).unwrap_or_default();
                let words = [before, after].concat().join(" ");
                lines.copy(number, &format!("    stick-table {words}"));
            }
            ["filter", "spoe", ..] => {
                record_difference(DryRunDifference::ExternalLookup);
                lines.copy(number, line);
            }
            _ => lines.copy(number, line),
        }
    }
}

/// Returns a condition that never matches, but whose evaluation stores the 1-based `line_number` in `variable`.
fn line_marker(variable: &str, line_number: usize) -> String {
    format!("if {{ int({line_number}),set-var(txn.{variable}) -m found }} {{ always_false }}")
}

/// Rewrites a `tcp-request connection` or `session` rule. A rejection is deferred until the stream exists, so that it
/// is logged.
fn rewrite_connection_rule(lines: &mut Lines, number: usize, action: &str, rest: &[&str]) {
    let condition_start = rest.iter().position(|word| ["if", "unless"].contains(word));
    let condition = rest
        .get(condition_start.unwrap_or(rest.len())..)
        .unwrap_or_default();
    let condition = condition.join(" ");
    match action {
        // Every dry-run bind already has `accept-proxy`.
        "expect-proxy" | "expect-netscaler-cip" => {}
        "reject" | "silent-drop" => {
            let line = number + 1;
            lines.copy(
                number,
                &format!("    tcp-request session set-var(sess.hafleet_refused_by) int({line}) {condition}"),
            );
            lines
                .add("    tcp-request session accept if { var(sess.hafleet_refused_by) -m found }");
        }
        _ => lines.copy(
            number,
            &format!("    tcp-request session {action} {}", rest.join(" ")),
        ),
    }
}

/// Returns the server options that affect server selection.
fn selection_options(options: &[&str]) -> String {
    let mut kept = String::new();
    let mut options = options.iter();
    while let Some(option) = options.next() {
        match *option {
            "backup" => kept.push_str(" backup"),
            "id" => {
                if let Some(id) = options.next() {
                    kept.push_str(&format!(" id {id}"));
                }
            }
            _ => {}
        }
    }
    kept
}

/// Parses the range of a `server-template`, such as `3` or `2-5`. An invalid number counts as 1, and the range is
/// capped at 1,000 servers.
fn template_range(range: &str) -> std::ops::RangeInclusive<u32> {
    let (first, last) = range.split_once('-').unwrap_or(("1", range));
    let (first, last) = (first.parse().unwrap_or(1), last.parse().unwrap_or(1));
    first..=last.min(first.saturating_add(999))
}

/// Appends the dry run's settings once. Its final rules record line 0, which means that no earlier rule matched.
fn close_section(lines: &mut Lines, section: &Section<'_>, state: &mut SectionState) {
    if std::mem::replace(&mut state.is_closed, true) || section.kind() == "defaults" {
        return;
    }
    if section.kind() != "backend" {
        lines.add("    log stdout format raw local0");
        lines.add(LOG_FORMAT);
        if let Some(target) = &state.last_backend {
            let reset_marker = line_marker("hafleet_chosen_by", 0);
            lines.add(&format!("    use_backend {target} {reset_marker}"));
        }
    }
    if section.kind() != "frontend" {
        lines.add("    retries 0");
    }
    if state.has_http_request_rules {
        lines.add("    http-request set-var(txn.hafleet_ruled_by) int(0)");
    }
    lines.add("    timeout tarpit 1ms");
}
