//! The JSON format of the log records that HAProxy sends to the ELB gateway. The gateway converts them to access logs.

/// Returns the frontend directives that log each HTTP request, or each connection in TCP mode.
pub(super) fn directives(is_http: bool) -> Vec<String> {
    let log_target = r#"log "${HAFLEET_LOGS}" len 16384 format raw local0 info info"#;
    let common_fields = r#""backend":"%b","at":%Ts,"ms":"%ms","client":"%ci:%cp","server":"%si:%sp","queue":%Tw,"connect":%Tc,"received":%U,"sent":%B,"cipher":"%sslc","tls":"%sslv""#;
    let http_fields = r#""request":%TR,"response":%Tr,"status":%ST,"method":"%[capture.req.method,json(utf8s)]","uri":"%[capture.req.uri,json(utf8s)]","version":"%[capture.req.ver,json(utf8s)]","host":"%[capture.req.hdr(0),json(utf8s)]","agent":"%[capture.req.hdr(1),json(utf8s)]""#;
    match is_http {
        true => vec![
            log_target.to_owned(),
            "capture request header Host len 255".to_owned(),
            "capture request header User-Agent len 512".to_owned(),
            format!("log-format '{{{common_fields},{http_fields}}}'"),
        ],
        false => vec![
            log_target.to_owned(),
            format!("log-format '{{{common_fields}}}'"),
        ],
    }
}
