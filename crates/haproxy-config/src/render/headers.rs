//! Rules for request and response headers, HSTS, CORS and compression.

use hafleet_model::spec::{Compression, Cors, Frontend, Headers, Hsts};

use super::forwarded::Scheme;
use super::lines::{Line, Lines};

/// The HAProxy actions that modify headers in one direction.
struct Rules {
    set: &'static str,
    add: &'static str,
    remove: &'static str,
}

const REQUEST: Rules = Rules {
    set: "http-request set-header",
    add: "http-request add-header",
    remove: "http-request del-header",
};

/// `http-after-response` also applies to responses that HAProxy generates, such as redirects.
const ANSWER: Rules = Rules {
    set: "http-after-response set-header",
    add: "http-after-response add-header",
    remove: "http-after-response del-header",
};

/// Writes the frontend's header rules, except for those in [`super::forwarded`].
pub(super) fn headers(lines: &mut Lines, path: &str, frontend: &Frontend) {
    let request_path = format!("{path}.request_headers");
    change(lines, &request_path, &frontend.request_headers, &REQUEST);
    if let Some(hsts) = &frontend.hsts {
        strict_transport(lines, &format!("{path}.hsts"), hsts, Scheme::of(frontend));
    }
    let response_path = format!("{path}.response_headers");
    change(lines, &response_path, &frontend.response_headers, &ANSWER);
}

fn change(lines: &mut Lines, path: &str, headers: &Headers, actions: &Rules) {
    for name in &headers.remove {
        lines.line(path, actions.remove).word(name).end();
    }
    for (action, headers) in [(actions.set, &headers.set), (actions.add, &headers.add)] {
        for (name, value) in headers {
            let line = lines.line(path, action).word(name);
            line.format_word(value).end();
        }
    }
}

fn strict_transport(lines: &mut Lines, path: &str, hsts: &Hsts, scheme: Scheme) {
    let mut value = format!("max-age={}", u64::from(hsts.days) * 86_400);
    for (directive, is_enabled) in [
        ("; includeSubDomains", hsts.subdomains),
        ("; preload", hsts.preload),
    ] {
        value.push_str(if is_enabled { directive } else { "" });
    }
    lines
        .line(
            path,
            "http-after-response set-header Strict-Transport-Security",
        )
        .word(value)
        .fixed("if")
        .fixed(scheme.is_tls())
        .end();
}

/// Writes the CORS rules. HAProxy itself responds to preflight (`OPTIONS`, RFC 9110) requests.
pub(super) fn cors(lines: &mut Lines, path: &str, cors: &Cors) {
    const IS_MEANT: &str = "{ var(txn.hafleet_origin) -m found }";
    let path = format!("{path}.cors");
    let allows_any_origin = cors.origins.iter().any(|origin| origin == "*");
    let line = lines.line(
        &path,
        "http-request set-var(txn.hafleet_origin) req.hdr(origin) if",
    );
    match allows_any_origin {
        true => line.fixed("{ req.hdr(origin) -m found }").end(),
        false => {
            let line = line.fixed("{ req.hdr(origin) -i -m str --");
            let origins = cors.origins.iter();
            let line = origins.fold(line, Line::pattern);
            line.fixed("}").end();
        }
    }
    let line = lines
        .line(
            &path,
            "http-request return status 204 hdr Access-Control-Allow-Methods",
        )
        .format_word(&cors.methods.join(", "))
        .fixed("hdr Access-Control-Allow-Headers");
    let line = match &cors.headers {
        Some(headers) => line.format_word(&headers.join(", ")),
        None => line.fixed("%[req.fhdr(access-control-request-headers)]"),
    };
    line.fixed("hdr Access-Control-Max-Age")
        .word(cors.max_age.duration().as_secs())
        .fixed("if { method OPTIONS } { req.hdr(access-control-request-method) -m found }")
        .fixed(IS_MEANT)
        .end();
    let allow_origin_rule = match allows_any_origin {
        true => "http-after-response set-header Access-Control-Allow-Origin * if",
        false => {
            "http-after-response set-header Access-Control-Allow-Origin %[var(txn.hafleet_origin)] if"
        }
    };
    lines.line(&path, allow_origin_rule).fixed(IS_MEANT).end();
    if cors.credentials {
        let line = "http-after-response set-header Access-Control-Allow-Credentials true if";
        lines.line(&path, line).fixed(IS_MEANT).end();
    }
    if !cors.expose.is_empty() {
        let line = "http-after-response set-header Access-Control-Expose-Headers";
        let line = lines.line(&path, line);
        line.format_word(&cors.expose.join(", "))
            .fixed("if")
            .fixed(IS_MEANT)
            .end();
    }
    if !allows_any_origin {
        let line = "http-after-response add-header Vary Origin";
        lines.line(&path, line).end();
    }
}

pub(super) fn compression(lines: &mut Lines, path: &str, compression: &Compression) {
    let path = format!("{path}.compression");
    lines.line(&path, "compression algo gzip").end();
    let types = compression.types.iter();
    let line = lines.line(&path, "compression type");
    types.fold(line, Line::word).end();
}
