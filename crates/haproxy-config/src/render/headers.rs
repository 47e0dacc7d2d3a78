//! Rules for request and response headers, HSTS, CORS and compression.

use hafleet_model::spec::{Compression, Cors, Frontend, Headers, Hsts};

use super::forwarded::SchemeSource;
use super::lines::{Line, Lines};

/// The HAProxy actions that modify headers in one direction.
struct HeaderActions {
    set: &'static str,
    add: &'static str,
    remove: &'static str,
}

const REQUEST_ACTIONS: HeaderActions = HeaderActions {
    set: "http-request set-header",
    add: "http-request add-header",
    remove: "http-request del-header",
};

/// `http-after-response` also applies to responses that HAProxy generates, such as redirects.
const RESPONSE_ACTIONS: HeaderActions = HeaderActions {
    set: "http-after-response set-header",
    add: "http-after-response add-header",
    remove: "http-after-response del-header",
};

/// Writes the frontend's header rules, except for those in [`super::forwarded`].
pub(super) fn write_header_rules(lines: &mut Lines, path: &str, frontend: &Frontend) {
    let request_path = format!("{path}.request_headers");
    write_changes(
        lines,
        &request_path,
        &frontend.request_headers,
        &REQUEST_ACTIONS,
    );
    if let Some(hsts) = &frontend.hsts {
        write_hsts(
            lines,
            &format!("{path}.hsts"),
            hsts,
            SchemeSource::for_frontend(frontend),
        );
    }
    let response_path = format!("{path}.response_headers");
    write_changes(
        lines,
        &response_path,
        &frontend.response_headers,
        &RESPONSE_ACTIONS,
    );
}

fn write_changes(lines: &mut Lines, path: &str, headers: &Headers, actions: &HeaderActions) {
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

fn write_hsts(lines: &mut Lines, path: &str, hsts: &Hsts, scheme: SchemeSource) {
    const SECONDS_PER_DAY: u64 = 86_400;
    let mut value = format!("max-age={}", u64::from(hsts.days) * SECONDS_PER_DAY);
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
        .literal("if")
        .literal(scheme.tls_condition())
        .end();
}

/// Writes the CORS rules. HAProxy responds to preflight requests (`OPTIONS`, RFC 9110) without contacting a server.
pub(super) fn write_cors(lines: &mut Lines, path: &str, cors: &Cors) {
    const ORIGIN_IS_ALLOWED: &str = "{ var(txn.hafleet_origin) -m found }";
    let path = format!("{path}.cors");
    // Store the origin if it is allowed.
    let allows_any_origin = cors.origins.iter().any(|origin| origin == "*");
    let line = lines.line(
        &path,
        "http-request set-var(txn.hafleet_origin) req.hdr(origin) if",
    );
    match allows_any_origin {
        true => line.literal("{ req.hdr(origin) -m found }").end(),
        false => {
            let line = line.literal("{ req.hdr(origin) -i -m str --");
            let origins = cors.origins.iter();
            let line = origins.fold(line, Line::pattern);
            line.literal("}").end();
        }
    }

    // Respond to preflight requests.
    let line = lines
        .line(
            &path,
            "http-request return status 204 hdr Access-Control-Allow-Methods",
        )
        .format_word(&cors.methods.join(", "))
        .literal("hdr Access-Control-Allow-Headers");
    let line = match &cors.headers {
        Some(headers) => line.format_word(&headers.join(", ")),
        None => line.literal("%[req.fhdr(access-control-request-headers)]"),
    };
    line.literal("hdr Access-Control-Max-Age")
        .word(cors.max_age.duration().as_secs())
        .literal("if { method OPTIONS } { req.hdr(access-control-request-method) -m found }")
        .literal(ORIGIN_IS_ALLOWED)
        .end();

    // Add the response headers.
    let allow_origin_rule = match allows_any_origin {
        true => "http-after-response set-header Access-Control-Allow-Origin * if",
        false => {
            "http-after-response set-header Access-Control-Allow-Origin %[var(txn.hafleet_origin)] if"
        }
    };
    lines
        .line(&path, allow_origin_rule)
        .literal(ORIGIN_IS_ALLOWED)
        .end();
    if cors.credentials {
        let rule = "http-after-response set-header Access-Control-Allow-Credentials true if";
        lines.line(&path, rule).literal(ORIGIN_IS_ALLOWED).end();
    }
    if !cors.expose.is_empty() {
        let rule = "http-after-response set-header Access-Control-Expose-Headers";
        let line = lines.line(&path, rule);
        line.format_word(&cors.expose.join(", "))
            .literal("if")
            .literal(ORIGIN_IS_ALLOWED)
            .end();
    }
    if !allows_any_origin {
        let rule = "http-after-response add-header Vary Origin";
        lines.line(&path, rule).end();
    }
}

pub(super) fn write_compression(lines: &mut Lines, path: &str, compression: &Compression) {
    let path = format!("{path}.compression");
    lines.line(&path, "compression algo gzip").end();
    let types = compression.types.iter();
    let line = lines.line(&path, "compression type");
    types.fold(line, Line::word).end();
}
