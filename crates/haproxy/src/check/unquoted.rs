//! HAProxy's words for those who may only look at a spec.
//!
//! HAProxy quotes what it reads: a line of a map, the value of a variable. Whoever may not apply a spec is told what is wrong
//! and where, and of what is quoted only what is in the configuration that they may see, and what are HAProxy's own keywords.

use std::collections::BTreeSet;

use hafleet_model::spec::Finding;

use crate::render::{GivenFile, Rendered};

/// In the place of what is left out.
const LEFT_OUT: &str = "…";
/// Whether a file is there is not told either.
const UNREADABLE: &str = "it does not exist or is not readable";

/// Keywords that HAProxy's messages advise or explain.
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

/// `findings` without quoted parts that have a word which is neither in `configuration`, nor in the file of the spec's that they are
/// about, nor a keyword.
pub(crate) fn unquoted(findings: Vec<Finding>, configuration: &Rendered) -> Vec<Finding> {
    if findings.is_empty() {
        return findings;
    }
    let is_blamed = |file: &&GivenFile| {
        let mut paths = findings
            .iter()
            .map(|finding| finding.path.strip_prefix("files."));
        paths.any(|name| name == Some(file.name()))
    };
    let given = configuration.given().iter().filter(is_blamed);
    let given = given.flat_map(|file| words(file.text()));
    let known: BTreeSet<_> = words(configuration.body()).chain(given).collect();
    let findings = findings.into_iter().map(|finding| Finding {
        message: without_quotes(&finding.message, &known)
            .replace("No such file or directory", UNREADABLE)
            .replace("Permission denied", UNREADABLE),
        ..finding
    });
    findings.collect()
}

fn words(text: &str) -> impl Iterator<Item = &str> {
    let words = text.split(|c: char| !c.is_alphanumeric() && c != '_');
    words.filter(|word| !word.is_empty())
}

fn without_quotes(message: &str, known: &BTreeSet<&str>) -> String {
    let mut told = String::new();
    let mut rest = message;
    while let Some((begin, end)) = quoted(rest) {
        let inner = &rest[begin..end];
        told.push_str(&rest[..begin]);
        let are_keywords = inner.split(' ').all(|word| KEYWORDS.contains(&word));
        match are_keywords || words(inner).all(|word| known.contains(word)) {
            true => told.push_str(inner),
            false => told.push_str(LEFT_OUT),
        }
        // With the quote itself, so that it opens nothing.
        let after = rest[end..]
            .chars()
            .next()
            .map_or(end, |quote| end + quote.len_utf8());
        told.push_str(&rest[end..after]);
        rest = &rest[after..];
    }
    told.push_str(rest);
    told
}

/// Where the first quoted part of `text` begins and ends, without its quotes. What is quoted may have quotes of its own: one
/// that closes where none is open belongs to the part before it.
fn quoted(text: &str) -> Option<(usize, usize)> {
    let marks: Vec<_> = marks(text).collect();
    let open = marks.iter().position(|mark| mark.may_open)?;
    let begin = marks[open].at + 1;
    let mut end = None;
    for mark in &marks[open + 1..] {
        match end {
            Some(_) if mark.may_open && !mark.may_close => break,
            _ if mark.may_close => end = Some(mark.at),
            _ => {}
        }
    }
    Some((begin, end.unwrap_or(text.len())))
}

/// A quotation mark, by what is beside it: an apostrophe within a word is none.
struct Mark {
    at: usize,
    may_open: bool,
    may_close: bool,
}

fn marks(text: &str) -> impl Iterator<Item = Mark> {
    let marks = text.match_indices(['\'', '"']);
    let marks = marks.map(|(at, mark)| {
        let before = text[..at].chars().next_back();
        let after = text[at + mark.len()..].chars().next();
        Mark {
            at,
            may_open: before.is_none_or(|c| c.is_whitespace() || "([{:=,".contains(c)),
            may_close: after.is_none_or(|c| c.is_whitespace() || ")]}:;,.".contains(c)),
        }
    });
    marks.filter(|mark| mark.may_open || mark.may_close)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn told(message: &str) -> String {
        let configuration = "frontend web\n    bind :80 ssl crt /certs/a.pem\n    maxconn 5\n";
        let configuration = Rendered::from_text(configuration, "");
        let found = unquoted(vec![Finding::new("x", message)], &configuration);
        found[0].message.clone()
    }

    #[test]
    fn what_is_the_callers_own_is_told() {
        for message in [
            "unknown keyword 'maxconn' in 'frontend' section",
            "'bind :80' in 'web': unable to load '/certs/a.pem'.",
            "Couldn't open it",
            // HAProxy's own advice.
            "please use the 'server' keyword for listening addresses.",
            "'stick-table' is not allowed here, 'option tcplog' is",
        ] {
            assert_eq!(told(message), message);
        }
    }

    #[test]
    fn what_stands_in_files_and_variables_is_not() {
        let cases = [
            (
                "cannot parse 'maxconn' value 's3cret'",
                "cannot parse 'maxconn' value '…'",
            ),
            (
                "'bind' : line 'root:x:0' of '/certs/a.pem'",
                "'bind' : line '…' of '/certs/a.pem'",
            ),
            ("near 'it's my s3cret' in 'web'", "near '…' in 'web'"),
            ("near 'my' s3cret' : failed", "near '…' : failed"),
            ("near 's3cret and no end", "near '…"),
            ("near 'server s3cret'", "near '…'"),
            ("near 'server-s3cret'", "near '…'"),
            ("near \"s3cret\"", "near \"…\""),
            (
                "'/certs/a.pem' : No such file or directory",
                "'/certs/a.pem' : it does not exist or is not readable",
            ),
        ];
        for (message, expected) in cases {
            assert_eq!(told(message), expected, "{message}");
        }
    }
}
