//! Parses the `option httpchk` and `http-check` lines of an imported `haproxy.cfg`.

use serde_json::{Map, Value, json};

use super::words::{are_literal, as_strs};

/// The statuses that pass a check by default, both in HAProxy and in a spec.
const DEFAULT_STATUS: &str = "200-399";

/// Returns whether a line selects or scripts the health check, of any protocol.
pub(super) fn is_check_line(words: &[String]) -> bool {
    match as_strs(words)[..] {
        ["option", name, ..] => name.ends_with("chk") || name.ends_with("-check"),
        ["http-check" | "tcp-check", ..] => true,
        _ => false,
    }
}

/// Converts the HTTP check in `lines` to `health_check` fields. Returns `None` if there is no HTTP check, or if the
/// spec cannot express it.
pub(super) fn to_spec<'w>(lines: impl Iterator<Item = &'w [String]>) -> Option<Map<String, Value>> {
    let mut check = HttpCheck::default();
    for words in lines.filter(|words| is_check_line(words)) {
        check.apply_line(words)?;
    }
    if !check.is_enabled {
        return None;
    }
    let mut fields = Map::new();
    for (name, value, spec_default) in [
        ("method", check.method, "GET"),
        ("path", check.path, "/"),
        ("host", check.host, ""),
        (
            "expect_status",
            check.status.unwrap_or_else(|| DEFAULT_STATUS.into()),
            DEFAULT_STATUS,
        ),
    ] {
        if value != spec_default {
            fields.insert(name.into(), json!(value));
        }
    }
    Some(fields)
}

#[derive(Debug)]
struct HttpCheck {
    is_enabled: bool,
    method: String,
    path: String,
    /// Empty for an HTTP/1.0 request without a `Host` header.
    host: String,
    status: Option<String>,
    /// Whether an `http-check send` line defined the request.
    has_send_rule: bool,
}

impl Default for HttpCheck {
    /// Returns HAProxy's defaults (Configuration Manual, section 4.2, `option httpchk`).
    fn default() -> Self {
        Self {
            is_enabled: false,
            method: "OPTIONS".into(),
            path: "/".into(),
            host: String::new(),
            status: None,
            has_send_rule: false,
        }
    }
}

impl HttpCheck {
    /// Updates the check from one line. Returns `None` if the line uses a health check feature that this type cannot
    /// represent.
    fn apply_line(&mut self, words: &[String]) -> Option<()> {
        let words = as_strs(words);
        match words.as_slice() {
            words if !are_literal(words) => return None,
            ["option", "httpchk", request @ ..] => {
                self.is_enabled = true;

                // If `http-check send` has already defined the request, only a bare `option httpchk` is supported.
                if self.has_send_rule {
                    return request.is_empty().then_some(());
                }
                // The last `option httpchk` wins.
                let defaults = Self::default();
                (self.method, self.path, self.host) =
                    (defaults.method, defaults.path, defaults.host);
                match request {
                    [] => {}
                    [path] => self.path = (*path).into(),
                    [method, path, version @ ..] => {
                        (self.method, self.path) = ((*method).into(), (*path).into());
                        self.parse_version(version)?;
                    }
                }
            }
            // `http-check` rules all run, in order. The spec has one request followed by one expectation.
            ["http-check", ..] if self.status.is_some() => return None,
            ["http-check", "expect", "status", status] => self.status = Some((*status).into()),
            ["http-check", "send", "meth", method, "uri", path, rest @ ..]
                if !self.has_send_rule =>
            {
                self.has_send_rule = true;
                (self.method, self.path) = ((*method).into(), (*path).into());
                match rest {
                    [] => {}
                    ["ver", "HTTP/1.1", "hdr", name, host]
                        if name.eq_ignore_ascii_case("host") && !host.contains('%') =>
                    {
                        self.host = (*host).into();
                    }
                    _ => return None,
                }
            }
            _ => return None,
        }
        Some(())
    }

    /// Parses the HTTP version of `option httpchk`. Accepts `HTTP/1.0`, and the legacy form `HTTP/1.1\r\nHost: NAME`.
    fn parse_version(&mut self, words: &[&str]) -> Option<()> {
        let text = words.join(" ");
        if ["", "HTTP/1.0"].contains(&text.as_str()) {
            return Some(());
        }
        let header = text.strip_prefix("HTTP/1.1\r\n")?;
        let (name, host) = header.split_once(':')?;
        let is_only_host_header = name.eq_ignore_ascii_case("host") && !host.contains('\r');
        self.host = host.trim().to_owned();
        is_only_host_header.then_some(())
    }
}
