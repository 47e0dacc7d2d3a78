//! Renders HTTP redirect rules.

use hafleet_model::spec::{Redirect, RedirectScheme, RedirectTarget, Www};

use super::condition::Matcher;
use super::forwarded::SchemeSource;
use super::lines::{Line, Lines};
use crate::text::escape_log_format;

/// Writes the rules for `redirect`. `spec_path` is the redirect's location in the spec, for error messages.
///
/// A redirect to HTTPS replaces the port in the `Host` header with `tls_port`. If the frontend's only plaintext port is
/// 80, `tls_port` is `None`, and the rule just removes `:80` from the header.
pub(super) fn write_redirect(
    lines: &mut Lines,
    spec_path: &str,
    redirect: &Redirect,
    condition: &Matcher<'_>,
    scheme_source: SchemeSource,
    tls_port: Option<u16>,
) {
    let end_with_condition = |line: Line<'_>| condition.append(line).end();

    if redirect.scheme == Some(RedirectScheme::Https) {
        // Rewrite the port, or clients would attempt TLS on the plaintext port.
        let line = lines.line(spec_path, "http-request replace-header host");
        let line = match tls_port {
            None => line.literal(r"(.*):80$ \\1"),
            Some(443) => line.literal(r"(.*):[0-9]+$ \\1"),
            Some(port) => line.word("(.*):[0-9]+$").word(format!(r"\1:{port}")),
        };
        end_with_condition(
            line.literal("if")
                .literal(scheme_source.plaintext_condition()),
        );
    }

    // The target of a `www` redirect includes the scheme. To preserve the client's scheme, write one rule per scheme.
    if let Some(www) = redirect.www {
        for (scheme_condition, url_scheme) in [
            (scheme_source.tls_condition(), "https"),
            (scheme_source.plaintext_condition(), "http"),
        ] {
            let line = lines.line(spec_path, "http-request redirect prefix");
            let line = line.word(match www {
                Www::Add => format!("{url_scheme}://www.%[req.hdr(host)]"),
                Www::Remove => format!(r"{url_scheme}://%[req.hdr(host),regsub(^www\.,,i)]"),
            });
            let line = line.literal("code").word(redirect.code).literal("if");
            let line = line.literal(scheme_condition);
            end_with_condition(line.flag("{ req.hdr(host) -i -m beg www. }", www == Www::Remove));
        }
        return;
    }

    let line = lines.line(spec_path, "http-request redirect");
    let line = append_target(line, redirect)
        .literal("code")
        .word(redirect.code);
    // Skip requests that already use the target scheme, because redirecting them would cause a loop.
    end_with_condition(match redirect.scheme {
        Some(RedirectScheme::Https) => line
            .literal("if")
            .literal(scheme_source.plaintext_condition()),
        Some(RedirectScheme::Http) => line.literal("if").literal(scheme_source.tls_condition()),
        None if condition.matches_all() => line,
        None => line.literal("if"),
    });
}

fn append_target<'l>(line: Line<'l>, redirect: &Redirect) -> Line<'l> {
    if let Some(scheme) = redirect.scheme {
        return line.literal(match scheme {
            RedirectScheme::Https => "scheme https",
            RedirectScheme::Http => "scheme http",
        });
    }
    match redirect.target().unwrap_or(RedirectTarget::Fixed("")) {
        RedirectTarget::Fixed(url) => line.literal("location").format_word(url),
        RedirectTarget::WithQuery(url) => {
            let url = escape_log_format(url);
            let (url, fragment) = url.split_at(url.find('#').unwrap_or(url.len()));
            let separator = if url.contains('?') { '&' } else { '?' };
            // Without a query, the fetch fails, and the whole expression is empty.
            line.literal("location")
                .word(format!("{url}%[query,regsub(^,{separator})]{fragment}"))
        }
        RedirectTarget::WithPath {
            prefix,
            skipped_bytes,
        } => match (prefix, skipped_bytes) {
            ("", _) => line
                .literal("location")
                .word(format!("%[pathq,bytes({skipped_bytes}),regsub(^/*,/)]")),
            (_, 0) => line.literal("prefix").format_word(prefix),
            _ => line.literal("location").word(format!(
                "{}%[pathq,bytes({skipped_bytes})]",
                escape_log_format(prefix)
            )),
        },
    }
}
