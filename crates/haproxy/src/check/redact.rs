//! Redacts HAProxy's messages for users who lack the permission to apply a spec.
//!
//! HAProxy's messages quote the text that it reads, such as a line of a map or the value of a variable. Redaction keeps
//! the error and its location, but removes the quotations. A quotation is kept only if it consists of HAProxy keywords,
//! or of words from the configuration. These users are allowed to read the configuration anyway.

use std::collections::BTreeSet;

use hafleet_model::spec::Diagnostic;

use crate::render::{RenderedConfig, RenderedSpecFile};

const REDACTED: &str = "…";
/// Replaces both ENOENT and EACCES, so that messages do not reveal whether a file exists.
const UNREADABLE: &str = "it does not exist or is not readable";

/// Keywords that HAProxy quotes in its advice and explanations.
const KEYWORDS: [&str; 62] = [
    "acl",
    "backend",
    "balance",
    "bind",
    "cache",
    "capture",
    "check",
    "client",
    "connect",
    "cookie",
    "crt",
    "default-server",
    "default_backend",
    "defaults",
    "del-header",
    "deny",
    "filter",
    "frontend",
    "global",
    "http",
    "http-after-response",
    "http-check",
    "http-request",
    "http-response",
    "httpchk",
    "httpclose",
    "httplog",
    "httpslog",
    "id",
    "if",
    "listen",
    "log",
    "log-format",
    "maxconn",
    "mode",
    "nbthread",
    "no",
    "option",
    "peers",
    "redirect",
    "resolvers",
    "rise",
    "server",
    "ssl",
    "ssl-max-ver",
    "ssl-min-ver",
    "stats",
    "stick-table",
    "tcp",
    "tcp-check",
    "tcp-request",
    "tcp-response",
    "tcplog",
    "timeout",
    "track",
    "tunnel",
    "ulimit-n",
    "unless",
    "use-server",
    "use_backend",
    "user",
    "userlist",
];

/// Redacts the quotations in `diagnostics`. The words of `configuration` stay visible. If a diagnostic is about one of
/// the spec's `files`, the words of that file stay visible too.
pub(crate) fn redact_diagnostics(
    diagnostics: Vec<Diagnostic>,
    configuration: &RenderedConfig,
) -> Vec<Diagnostic> {
    if diagnostics.is_empty() {
        return diagnostics;
    }
    // A diagnostic about a file of the spec has the path `files.NAME`.
    let is_referenced = |file: &&RenderedSpecFile| {
        let mut paths = diagnostics
            .iter()
            .map(|diagnostic| diagnostic.path.strip_prefix("files."));
        paths.any(|name| name == Some(file.name()))
    };
    let spec_files = configuration.spec_files().iter().filter(is_referenced);
    let spec_file_words = spec_files.flat_map(|file| words(file.text()));
    let visible_words: BTreeSet<_> = words(configuration.body()).chain(spec_file_words).collect();
    let diagnostics = diagnostics.into_iter().map(|diagnostic| Diagnostic {
        message: redact_message(&diagnostic.message, &visible_words)
            .replace("No such file or directory", UNREADABLE)
            .replace("Permission denied", UNREADABLE),
        ..diagnostic
    });
    diagnostics.collect()
}

fn words(text: &str) -> impl Iterator<Item = &str> {
    let words = text.split(|c: char| !c.is_alphanumeric() && c != '_');
    words.filter(|word| !word.is_empty())
}

/// Replaces each quotation in `message` with [`REDACTED`], unless it has only keywords or only `visible_words`.
fn redact_message(message: &str, visible_words: &BTreeSet<&str>) -> String {
    let mut redacted = String::new();
    let mut rest = message;
    while let Some((start, end)) = find_quoted(rest) {
        let quoted = &rest[start..end];
        redacted.push_str(&rest[..start]);
        let are_keywords = quoted.split(' ').all(|word| KEYWORDS.contains(&word));
        match are_keywords || words(quoted).all(|word| visible_words.contains(word)) {
            true => redacted.push_str(quoted),
            false => redacted.push_str(REDACTED),
        }
        // Consume the closing quote too, so that it is not taken for an opening one.
        let after_quote = rest[end..]
            .chars()
            .next()
            .map_or(end, |quote| end + quote.len_utf8());
        redacted.push_str(&rest[end..after_quote]);
        rest = &rest[after_quote..];
    }
    redacted.push_str(rest);
    redacted
}

/// Returns the start and end offsets of the first quotation in `text`, excluding its quote marks.
///
/// A quotation may itself contain quote marks, as in `'my' text'`. It therefore ends at the last closing mark before
/// the next quotation starts. A quotation without a closing mark extends to the end of `text`.
fn find_quoted(text: &str) -> Option<(usize, usize)> {
    let marks: Vec<_> = quote_marks(text).collect();
    let opening_index = marks.iter().position(|mark| mark.may_open)?;
    let start = marks[opening_index].offset + 1;
    let mut end = None;
    for mark in &marks[opening_index + 1..] {
        if mark.may_close {
            end = Some(mark.offset);
        } else if mark.may_open && end.is_some() {
            // The next quotation starts here.
            break;
        }
    }
    Some((start, end.unwrap_or(text.len())))
}

/// A quote mark. The adjacent characters determine whether it may open or close a quotation. An apostrophe inside a
/// word does neither.
struct QuoteMark {
    offset: usize,
    may_open: bool,
    may_close: bool,
}

fn quote_marks(text: &str) -> impl Iterator<Item = QuoteMark> {
    let marks = text.match_indices(['\'', '"']);
    let marks = marks.map(|(offset, mark)| {
        let before = text[..offset].chars().next_back();
        let after = text[offset + mark.len()..].chars().next();
        QuoteMark {
            offset,
            may_open: before.is_none_or(|c| c.is_whitespace() || "([{:=,".contains(c)),
            may_close: after.is_none_or(|c| c.is_whitespace() || ")]}:;,.".contains(c)),
        }
    });
    marks.filter(|mark| mark.may_open || mark.may_close)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Redacts `message` as if HAProxy had printed it for a small, fixed configuration.
    fn redacted(message: &str) -> String {
        let configuration = "frontend web\n    bind :80 ssl crt /certs/a.pem\n    maxconn 5\n";
        let configuration = RenderedConfig::from_text(configuration, "");
        let diagnostics = redact_diagnostics(vec![Diagnostic::new("x", message)], &configuration);
        diagnostics[0].message.clone()
    }

    #[test]
    fn configuration_text_and_keywords_are_kept() {
        for message in [
            "unknown keyword 'maxconn' in 'frontend' section",
            "'bind :80' in 'web': unable to load '/certs/a.pem'.",
            "Couldn't open it",
            // HAProxy's own advice.
            "please use the 'server' keyword for listening addresses.",
            "'stick-table' is not allowed here, 'option tcplog' is",
        ] {
            assert_eq!(redacted(message), message);
        }
    }

    #[test]
    fn file_and_variable_contents_are_redacted() {
        let cases = [
            (
                "cannot parse 'maxconn' value 's3cret'",
                "cannot parse 'maxconn' value '…'",
            ),
            (
                "'bind' : line 'root:x:0' of '/certs/a.pem'",
                "'bind' : line '…' of '/certs/a.pem'",
            ),
            // Quote marks inside a quotation, or a missing closing mark, must not expose the rest.
            ("near 'it's my s3cret' in 'web'", "near '…' in 'web'"),
            ("near 'my' s3cret' : failed", "near '…' : failed"),
            ("near 's3cret and no end", "near '…"),
            // One keyword does not make the whole quotation visible.
            ("near 'server s3cret'", "near '…'"),
            ("near 'server-s3cret'", "near '…'"),
            ("near \"s3cret\"", "near \"…\""),
            (
                "'/certs/a.pem' : No such file or directory",
                "'/certs/a.pem' : it does not exist or is not readable",
            ),
        ];
        for (message, expected) in cases {
            assert_eq!(redacted(message), expected, "{message}");
        }
    }
}
