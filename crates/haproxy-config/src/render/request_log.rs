//! Renders a frontend's access log target and format.

use hafleet_model::spec::{LogFormat, Mode, RequestLog};

use super::lines::Lines;

/// The JSON log format for mode http. Client-controlled values are escaped.
const JSON_HTTP_FORMAT: &str = r#"log-format '{"time":"%[date,utime(%Y-%m-%dT%H:%M:%SZ)]","client":"%ci","method":"%HM","host":"%[var(txn.hafleet_log_host),json(utf8s)]","path":"%[var(txn.hafleet_log_path),json(utf8s)]","status":%ST,"bytes":%B,"ms":%Ta,"frontend":"%f","backend":"%b","server":"%s","state":"%ts","tls":"%sslv","referer":"%[var(txn.hafleet_log_referer),json(utf8s)]","user_agent":"%[var(txn.hafleet_log_agent),json(utf8s)]"}'"#;

const JSON_TCP_FORMAT: &str = r#"log-format '{"time":"%[date,utime(%Y-%m-%dT%H:%M:%SZ)]","client":"%ci","bytes":%B,"ms":%Tt,"frontend":"%f","backend":"%b","server":"%s","state":"%ts"}'"#;

/// Writes the log target and format. They replace any logging that is inherited from `defaults`.
pub(super) fn write_log(lines: &mut Lines, path: &str, mode: Mode, log: &RequestLog) {
    let path = format!("{path}.log");
    lines.line(&path, "no log").end();
    match &log.target {
        // A JSON line can exceed HAProxy's default limit of 1024 bytes.
        Some(target) => lines
            .line(&path, "log")
            .word(target)
            .literal("len 8192")
            .word(&log.facility)
            .end(),
        None => lines.line(&path, "log global").end(),
    }
    let format = match (log.format, mode) {
        (LogFormat::Json, Mode::Http) => JSON_HTTP_FORMAT,
        (LogFormat::Json, Mode::Tcp) => JSON_TCP_FORMAT,
        (LogFormat::Clf, _) => "option httplog clf",
        (LogFormat::Haproxy, Mode::Http) => "option httplog",
        (LogFormat::Haproxy, Mode::Tcp) => "option tcplog",
    };
    lines.line(&path, format).end();
    if (log.format, mode) != (LogFormat::Json, Mode::Http) {
        return;
    }
    // The request is no longer available when the log line is written, so save its fields in variables.
    for line in [
        "http-request set-var(txn.hafleet_log_host) req.hdr(host),bytes(0,255)",
        "http-request set-var(txn.hafleet_log_path) pathq,bytes(0,2000)",
        "http-request set-var(txn.hafleet_log_referer) req.fhdr(referer),bytes(0,500)",
        "http-request set-var(txn.hafleet_log_agent) req.fhdr(user-agent),bytes(0,500)",
    ] {
        lines.line(&path, line).end();
    }
}
