//! Normalises request paths for access rules and rate limits. Only a copy is normalised: servers get the original.
//!
//! Servers disagree about dot segments, a leading `//`, and where a `;parameter` ends. A path with one of these is
//! *ambiguous*, and is not resolved. A server can only drop parts of it, so it matches every prefix whose segments it
//! contains in order, and no exemption. Only *traversal*, a dot segment or a leading `//`, can drop the first segment.
//!
//! | Variable | For `/A//%62;v=1` | For `/a/../b` |
//! |---|---|---|
//! | `txn.hafleet_decoded`, only set if the path needs more than lower-casing | `/a//b;v=1/` | `/a/../b/` |
//! | `txn.hafleet_normalized` | `/a/b/` | `ambiguous` |
//! | `txn.hafleet_path_key`, only set for `by: path` | `ambiguous` | `ambiguous` |
//! | `txn.hafleet_ambiguous`, `txn.hafleet_traversal` | not set | `/a/../b/` |
//! | `txn.hafleet_unambiguous` | `/A//%62;v=1/` | not set |
//!
//! Clients control the input. No step makes a path longer, because HAProxy would silently truncate it, and no regex
//! repeats a group without bound, because exhausting PCRE's stack counts as a mismatch.

use std::collections::BTreeMap;
use std::fmt::Write as _;

use hafleet_model::spec::{Frontend, RateKey};

use super::RegexEngine;
use super::condition::{Condition, PathAcl};
use super::lines::{Lines, escape_bytes};

/// The sample for the key of a `by: path` rate limit: the normalised path. Ambiguous paths, and those with an
/// [`EMPTY_SEGMENT`], all have the same key.
pub(super) const PATH_KEY: &str = "var(txn.hafleet_path_key)";
/// The sample for the path as sent, with a trailing slash. It has no value if the path is ambiguous.
pub(super) const UNAMBIGUOUS_PATH: &str = "var(txn.hafleet_unambiguous)";

/// Matches a request target in which servers may find another path than HAProxy does, such as `admin/x` or `/admin#x`.
/// A valid target is `*`, the authority of a `CONNECT`, or a path of printable ASCII with an optional origin and query.
const MALFORMED_TARGET: &str = r#"!{ url -m reg -i '^(\*$|[][a-z0-9_.:-]+:[0-9]+$|([a-z]+://[][a-z0-9_.:-]+)?(/[!"$->@-~]*(\?|$)|$))' }"#;

/// Matches a stray `%` that only becomes an escape when the digits after it are decoded, as in `%%361`. [`DECODE`]
/// replaces that `%`, but a lenient server keeps it and may decode it in a second round.
const NESTED_ESCAPE: &str = "{ path -m reg -i '%[0-9a-f]?%(3[0-9]|[46][1-6])' }";

/// Matches every path for which `url_dec` and `lower` are not enough.
const NEEDS_PCRE: &str =
    r"{ path -m reg -i '[;\\]|//|/\.\.?(/|$)|%([01]|2[35ef]|3[bf]|5c|.?$|.?[^0-9a-f])' }";

/// Matches a path with a `.` or `..` segment, even if the dots or the delimiters are percent-encoded.
const DOT_SEGMENT: &str =
    r"{ path -m reg -i '([/\\]|%2f|%5c)(\.|%2e){1,2}([/\\;]|%2f|%5c|%3b|$)' }";

/// Matches a path with an empty segment before another segment, except for the `://` of an embedded URL. If a route, a
/// raw rule or the server strips `/api` from `/api//x/login`, the rest is ambiguous: a URL parser drops the host `x`.
const EMPTY_SEGMENT: &str =
    r"{ var(txn.hafleet_decoded) -m reg '[^:][/\\](;[^/\\]*)?[/\\][^/\\]' }";

/// The converters for one round of percent-decoding. [`decode`] is the equivalent for prefixes.
///
/// Servers may end a path at an encoded control character, `#` or `?`, so these become `;`. A stray `%` would make
/// `url_dec` fail, so it becomes `*`.
const DECODE: &str =
    r#"regsub("%([01][0-9a-f]|23|3f)",;,gi),regsub("%(?![0-9a-f]{2})",*,gi),url_dec"#;

/// The regex for a character at which a server may end a segment of a decoded path.
const DELIMITER: &str = r"[/\\;]";

/// An access rule or rate limit that depends on the request path.
struct PathRule<'a> {
    /// The rule's location below its frontend, such as `access[0]`.
    field: String,
    host: Option<&'a str>,
    acl: PathAcl,
    /// The normalised segments of the rule's `path_prefix`. Empty if the rule applies to all paths.
    prefix: Vec<Vec<u8>>,
}

fn path_rules(frontend: &Frontend) -> impl Iterator<Item = PathRule<'_>> {
    let access = frontend.access.iter().enumerate();
    let access = access.map(|(index, access)| PathRule {
        field: format!("access[{index}]"),
        host: access.host.as_deref(),
        acl: PathAcl::Access(index),
        prefix: prefix_segments(access.path_prefix.as_deref()),
    });
    let limits = frontend.rate_limits.iter().enumerate();
    let limits = limits.filter_map(|(index, limit)| {
        let prefix = prefix_segments(limit.path_prefix.as_deref());
        let uses_path =
            !prefix.is_empty() || limit.by == RateKey::Path || !limit.except_paths.is_empty();
        uses_path.then(|| PathRule {
            field: format!("rate_limits[{index}]"),
            host: limit.host.as_deref(),
            acl: PathAcl::RateLimit(index),
            prefix,
        })
    });
    access.filter(|rule| !rule.prefix.is_empty()).chain(limits)
}

/// Returns whether an access rule or rate limit of `frontend` depends on the request path.
pub fn has_path_rules(frontend: &Frontend) -> bool {
    path_rules(frontend).next().is_some()
}

/// Returns the condition of an access rule or rate limit. `acl` identifies the rule.
pub(super) fn protected_requests<'a>(
    lines: &mut Lines,
    spec_path: &str,
    host: Option<&'a str>,
    path_prefix: Option<&'a str>,
    acl: PathAcl,
) -> Condition<'a> {
    let has_acl = !prefix_segments(path_prefix).is_empty();
    Condition::new(lines, spec_path, host, path_prefix).with_path_acl(has_acl.then_some(acl))
}

/// Writes the rules that reject or normalise paths, and the ACL of each protected prefix. They must follow the rule
/// that sets `txn.hafleet_host`.
pub(super) fn write_rules(
    lines: &mut Lines,
    spec_path: &str,
    frontend: &Frontend,
    engine: RegexEngine,
) {
    if frontend.strict_paths {
        let origin = format!("{spec_path}.strict_paths");
        let line = lines.line(&origin, "http-request deny deny_status 400 if");
        line.literal(DOT_SEGMENT).end();
    }
    let rules: Vec<_> = path_rules(frontend).collect();
    if rules.is_empty() {
        return;
    }
    write_rejections(lines, spec_path, &rules, engine);
    write_variables(lines, spec_path, engine);
    let limits = &frontend.rate_limits;
    if limits.iter().any(|limit| limit.by == RateKey::Path) {
        let set_key = "http-request set-var(txn.hafleet_path_key)";
        lines
            .line(spec_path, set_key)
            .literal("var(txn.hafleet_normalized)")
            .end();
        let line = lines.line(spec_path, set_key).literal("str(ambiguous) if");
        line.literal(EMPTY_SEGMENT).end();
    }
    if limits.iter().any(|limit| !limit.except_paths.is_empty()) {
        let rule = "http-request set-var(txn.hafleet_unambiguous) path,concat(/) \
            if !{ var(txn.hafleet_ambiguous) -m found }";
        lines.line(spec_path, rule).end();
    }
    for rule in &rules {
        write_acl(lines, &format!("{spec_path}.{}", rule.field), rule, engine);
    }
}

/// Rejects the requests whose path cannot be normalised. This affects only the hosts that have path rules, so that a
/// team's rule cannot change the responses of another host.
fn write_rejections(
    lines: &mut Lines,
    spec_path: &str,
    rules: &[PathRule<'_>],
    engine: RegexEngine,
) {
    let conditions: &[&'static str] = match engine {
        RegexEngine::Pcre => &[MALFORMED_TARGET, NESTED_ESCAPE],
        RegexEngine::Posix => &[MALFORMED_TARGET, NEEDS_PCRE],
    };
    // Reversed, so that the map keeps the first rule of each host.
    let mut first_rules: BTreeMap<_, _> =
        rules.iter().rev().map(|rule| (rule.host, rule)).collect();
    if first_rules.contains_key(&None) {
        first_rules.retain(|host, _| host.is_none());
    }
    for (host, rule) in first_rules {
        let origin = format!("{spec_path}.{}", rule.field);
        for condition in conditions {
            let line = lines.line(&origin, "http-request deny deny_status 400 if");
            let line = Condition::unchecked(host, None).append(line);
            line.literal(condition).end();
        }
    }
}

fn write_variables(lines: &mut Lines, spec_path: &str, engine: RegexEngine) {
    let line = lines.line(spec_path, "http-request set-var(txn.hafleet_normalized)");
    if engine == RegexEngine::Posix {
        line.literal("path,url_dec,lower,rtrim(/),concat(/)").end();
        return;
    }
    line.literal("path,lower,rtrim(/),concat(/)").end();
    // Decode twice, as a server behind another proxy may do.
    lines
        .line(spec_path, "http-request set-var(txn.hafleet_decoded)")
        .word(format!("path,{DECODE},{DECODE},lower,concat(/)"))
        .literal(r"if { path -m reg '[%;\\]|//|/\.' }")
        .end();
    // A `set-var` rule does nothing if its sample has no value, so ordinary paths skip these rules.
    for rule in [
        r#"http-request set-var(txn.hafleet_normalized) 'var(txn.hafleet_decoded),regsub(";[^/]*",,g),regsub("[/\\\\]+",/,g)'"#,
        concat!(
            "http-request set-var(txn.hafleet_traversal) var(txn.hafleet_decoded)",
            r" if { var(txn.hafleet_decoded) -m reg '[/\\]\.\.?[/\\;]|^/[/\\;]' }",
        ),
        concat!(
            "http-request set-var(txn.hafleet_ambiguous) var(txn.hafleet_decoded)",
            " if { var(txn.hafleet_traversal) -m found }",
            r" || { var(txn.hafleet_decoded) -m sub ; } { path -m reg -i '\\|%(25|2f|5c)' }",
        ),
        "http-request set-var(txn.hafleet_normalized) str(ambiguous) if { var(txn.hafleet_ambiguous) -m found }",
    ] {
        lines.line(spec_path, rule).end();
    }
}

/// Defines the ACL for the prefix of `rule`. It matches if any of its lines does.
fn write_acl(lines: &mut Lines, origin: &str, rule: &PathRule<'_>, engine: RegexEngine) {
    let Some((first, rest)) = rule.prefix.split_first() else {
        return;
    };
    let write_regex = |lines: &mut Lines, sample: &'static str, regex: String| {
        let line = lines.line(origin, "acl").word(rule.acl).literal(sample);
        line.literal("-m reg").word(format!("^{regex}")).end();
    };
    // The normalised path has no parameters. Removing them from the prefix too would widen `/a/%23b` to `/a`.
    if rule.prefix.iter().any(|segment| segment.contains(&b';')) {
        match engine {
            RegexEngine::Pcre => {
                write_regex(lines, "var(txn.hafleet_decoded)", in_order(&rule.prefix));
            }
            // `NEEDS_PCRE` has rejected every path with such a prefix.
            RegexEngine::Posix => {
                let line = lines.line(origin, "acl").word(rule.acl);
                line.literal("always_false").end();
            }
        }
        return;
    }
    let line = lines.line(origin, "acl").word(rule.acl);
    line.literal("var(txn.hafleet_normalized) -m beg")
        .bytes(&[b"/", &rule.prefix.join(&b'/')[..], b"/"].concat())
        .end();
    if engine == RegexEngine::Posix {
        return;
    }
    let first = escape_bytes(first);
    write_regex(lines, "var(txn.hafleet_traversal)", in_order(&rule.prefix));
    let anchored = format!("/{first}(?={DELIMITER}){}", in_order(rest));
    write_regex(lines, "var(txn.hafleet_ambiguous)", anchored);

    // `strip_prefix` forwards `/api//x/admin` as `//x/admin`, which a URL parser reads as `/admin` on the host `x`.
    if let Some((last, inner)) = rest.split_last() {
        let (depth, last) = (inner.len(), escape_bytes(last));
        let regex = format!(r"/{first}(/[^/]*){{0,{depth}}}/[/\\].*[/\\]{last}{DELIMITER}");
        write_regex(lines, "var(txn.hafleet_decoded)", regex);
    }
}

/// Returns a regex for `segments` and their parameters in this order, with anything before and between them. Its groups
/// are atomic, so matching takes linear time.
fn in_order(segments: &[Vec<u8>]) -> String {
    let mut regex = String::new();
    for segment in segments {
        for (index, text) in segment.split(|byte| *byte == b';').enumerate() {
            let start = match (index, text) {
                (0, b"") => continue,
                (0, _) => DELIMITER,
                _ => ";",
            };
            let _ = write!(regex, "(?>.*?{start}{}(?={DELIMITER}))", escape_bytes(text));
        }
    }
    regex
}

/// Decodes a rule's `path_prefix` as HAProxy decodes request paths, splits it, and resolves its dot segments.
fn prefix_segments(prefix: Option<&str>) -> Vec<Vec<u8>> {
    let decoded = decode(&decode(prefix.unwrap_or_default().as_bytes())).to_ascii_lowercase();
    let mut segments = Vec::new();
    for segment in decoded.split(|byte| matches!(byte, b'/' | b'\\')) {
        match segment {
            b"" | b"." => {}
            b".." => drop(segments.pop()),
            _ => segments.push(segment.to_vec()),
        }
    }
    segments
}

/// Percent-decodes `text` as [`DECODE`] does.
fn decode(mut text: &[u8]) -> Vec<u8> {
    let hex_digit = |byte: &u8| u8::try_from(char::from(*byte).to_digit(16)?).ok();
    let mut decoded = Vec::new();
    while let Some((first, rest)) = text.split_first() {
        let (byte, rest) = match (first, rest) {
            (b'%', [high, low, after @ ..]) => match hex_digit(high).zip(hex_digit(low)) {
                Some((high, low)) => match high * 16 + low {
                    0..0x20 | b'#' | b'?' => (b';', after),
                    byte => (byte, after),
                },
                None => (b'*', rest),
            },
            (b'%', _) => (b'*', rest),
            _ => (*first, rest),
        };
        decoded.push(byte);
        text = rest;
    }
    decoded
}

#[cfg(test)]
mod tests {
    use hafleet_model::spec::load;

    use super::*;

    #[test]
    fn prefix_is_normalised_like_a_request_path() {
        for (prefix, expected) in [
            ("/", ""),
            ("/Admin/", "admin"),
            ("//a%2Fb\\c;v=1/%2564", "a/b/c;v=1/d"),
            ("/a/./b/../c", "a/c"),
            ("/caf%C3%A9/100%/%zz", "café/100*/*zz"),
        ] {
            let segments = prefix_segments(Some(prefix));
            assert_eq!(segments.join(&b'/'), expected.as_bytes(), "{prefix}");
        }
    }

    #[test]
    fn only_frontends_with_path_rules_normalise_paths() {
        for (fields, expected) in [
            ("routes: [{path_prefix: /a, backend: app}]", false),
            ("redirects: [{scheme: https, except_paths: [/a]}]", false),
            ("access: [{host: a, path_prefix: /, deny: ['::1']}]", false),
            ("rate_limits: [{requests: 1, per: 1s}]", false),
            ("access: [{path_prefix: /a, deny: ['::1']}]", true),
            ("rate_limits: [{requests: 1, per: 1s, by: path}]", true),
            (
                "rate_limits: [{requests: 1, per: 1s, path_prefix: /a}]",
                true,
            ),
            (
                "rate_limits: [{requests: 1, per: 1s, except_paths: [/a]}]",
                true,
            ),
        ] {
            let text = format!(
                "version: 1\nbackends: [{{name: app}}]\n\
                 frontends: [{{name: web, binds: [{{port: 80}}], default_backend: app, {fields}}}]"
            );
            let frontend = &load(&text).unwrap().spec.frontends[0];
            let mut lines = Lines::default();
            write_rules(&mut lines, "", frontend, RegexEngine::Pcre);
            let has_lines = !lines.finish().unwrap().text.is_empty();
            let actual = (has_path_rules(frontend), has_lines);
            assert_eq!(actual, (expected, expected), "{fields}");
        }
    }
}
