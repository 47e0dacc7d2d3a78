//! Parses the `option httpchk` and `http-check` lines of an imported `haproxy.cfg`.

use serde_json::{Map, Value, json};

use super::as_strs;

/// Converts the HTTP check in `lines` to `health_check` fields. Returns `None` if there is no HTTP check, or if the
/// spec cannot express it.
pub(super) fn to_spec<'w>(lines: impl Iterator<Item = &'w [String]>) -> Option<Map<String, Value>> {
    let mut check = HttpCheck::default();
    for words in lines {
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
        ("expect_status", check.status, "200-399"),
    ] {
        if value != spec_default {
            fields.insert(name.into(), json!(value));
        }
    }
    Some(fields)
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct HttpCheck {
    pub(super) is_enabled: bool,
    method: String,
    path: String,
    /// Empty for an HTTP/1.0 request without a `Host` header.
    host: String,
    status: String,
    /// Whether an `http-check send` line defined the request. This is parser state: reset it before comparing checks.
    pub(super) has_send_rule: bool,
}

impl Default for HttpCheck {
    /// Returns HAProxy's defaults (Configuration Manual, section 4.2, `option httpchk`).
    fn default() -> Self {
        Self {
            is_enabled: false,
            method: "OPTIONS".into(),
            path: "/".into(),
            host: String::new(),
            status: "200-399".into(),
            has_send_rule: false,
        }
    }
}

impl HttpCheck {
    /// Updates the check from one line. Unrelated lines are ignored. Returns `None` if the line uses a health check
    /// feature that this type cannot represent.
    pub(super) fn apply_line(&mut self, words: &[String]) -> Option<()> {
        let words = as_strs(words);
        match words.as_slice() {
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
            ["http-check", "expect", "status", status] => self.status = (*status).into(),
            ["http-check", "send", "meth", method, "uri", path, rest @ ..] => {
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
            ["http-check", ..] => return None,
            _ => {}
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
