//! Parses the lines of the capture ring, the in-memory buffer to which HAProxy writes one line per captured request.
//! `hafleet-haproxy-config` renders the rules that write the lines.

use std::net::IpAddr;
use std::time::{Duration, SystemTime};

/// One request, captured when its response headers were sent. The client controls `method`, `host`, `path` and
/// `user_agent`, so they must be escaped for display.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct RequestRecord {
    /// The Unix time in microseconds at which HAProxy had received the request headers.
    pub started_at_us: u64,
    /// The time from the request headers to the response headers.
    pub duration: Duration,
    /// The sampling rate at the time of capture. A value of 8 means that one request in 8 was captured.
    pub one_in: u32,
    /// The address after any `set-src` rule, or `None` on a UNIX socket.
    pub client: Option<IpAddr>,
    pub method: String,
    /// The `Host` header without userinfo, truncated to 255 bytes.
    pub host: String,
    /// The path before any rewrite, truncated to 512 bytes. It excludes the query, the fragment and `;` parameters.
    pub path: String,
    /// The `User-Agent` header, truncated to 256 bytes.
    pub user_agent: String,
    pub status: u16,
    pub frontend: String,
    /// `None` if the frontend itself responded.
    pub backend: Option<String>,
    pub server: Option<String>,
    pub content_length: Option<u64>,
    /// The `grpc-status` response header. Trailers are not captured.
    pub grpc_status: Option<u32>,
    /// HAProxy's `unique-id`, truncated to 128 bytes, if the frontend has a format for it.
    pub request_id: Option<String>,
    /// This and the following fields require HAProxy 3.0.
    pub queue_ms: Option<u32>,
    pub connect_ms: Option<u32>,
    pub response_ms: Option<u32>,
    pub retries: Option<u32>,
    pub termination_state: Option<String>,
}

impl RequestRecord {
    /// Returns the time at which HAProxy sent the response headers.
    pub(super) fn ended_at(&self) -> SystemTime {
        SystemTime::UNIX_EPOCH + Duration::from_micros(self.started_at_us) + self.duration
    }
}

/// Returns the records in `lines`, and the number of records that HAProxy dropped or that are malformed.
pub(super) fn parse_lines(lines: &[u8]) -> (Vec<RequestRecord>, u64) {
    let (mut records, mut lost) = (Vec::new(), 0);
    for line in String::from_utf8_lossy(lines).lines() {
        match parse_record(line) {
            Some(record) => records.push(record),
            None if line.is_empty() => {}
            None => lost += parse_dropped(line).map_or(1, u64::from),
        }
    }
    (records, lost)
}

/// Parses the line `N events dropped`, with which HAProxy reports lost records. Returns `N`.
fn parse_dropped(line: &str) -> Option<u32> {
    line.split_once(" event")?.0.parse().ok()
}

/// Parses `[debug] capture: type=str <["FIELD",…]>`.
fn parse_record(line: &str) -> Option<RequestRecord> {
    let array = line.split_once('<')?.1.strip_suffix('>')?;
    let fields: Vec<String> = serde_json::from_str(array).ok()?;
    // Every version writes 12 fields. HAProxy 3.0 and later append three timers, the retries and the termination state.
    let (fields, optional_fields) = fields.split_first_chunk::<12>()?;
    // The gRPC status and the request ID come last, but are missing from rules that were copied from an earlier release.
    let (optional_fields, last_fields) = optional_fields
        .split_at_checked(5)
        .unwrap_or((&[], optional_fields));
    let [start, one_in, method, host, url, response @ ..] = fields;
    let [end, client, status, frontend, backend, server, length] = response;
    // A URL has no space. Rules that were copied from an earlier release do not append the user agent.
    let (url, user_agent) = url.split_once(' ').unwrap_or((url, ""));
    let ended_at_us: u64 = end.parse().ok()?;
    // A request that fails before the capture rules has no start time.
    let started_at_us = start.parse().unwrap_or(ended_at_us);
    let duration = ended_at_us.saturating_sub(started_at_us);
    let server = non_empty(server);
    // HAProxy reports the frontend as the backend until it has selected one.
    let has_backend = backend != frontend || server.is_some();
    let optional_number = |index: usize| optional_fields.get(index)?.parse().ok();
    Some(RequestRecord {
        started_at_us,
        duration: Duration::from_micros(duration),
        one_in: one_in.parse().ok()?,
        client: client.parse().ok().map(|ip: IpAddr| ip.to_canonical()),
        method: decode_bytes(method),
        host: decode_bytes(host.split(['?', '#']).next()?),
        path: decode_bytes(&sanitized_path(url)),
        user_agent: decode_bytes(user_agent),
        status: status.parse().ok()?,
        frontend: frontend.clone(),
        backend: non_empty(backend).filter(|_| has_backend),
        server,
        content_length: length.parse().ok(),
        grpc_status: last_fields.first().and_then(|status| status.parse().ok()),
        request_id: last_fields
            .get(1)
            .and_then(|id| non_empty(&decode_bytes(id))),
        queue_ms: optional_number(0),
        connect_ms: optional_number(1),
        response_ms: optional_number(2),
        retries: optional_number(3),
        termination_state: optional_fields.get(4).and_then(|state| non_empty(state)),
    })
}

fn non_empty(field: &str) -> Option<String> {
    (!field.is_empty()).then(|| field.to_owned())
}

/// Returns the path of a request target without the parts that can contain credentials: the authority, the fragment,
/// and parameters such as `;jsessionid=…`.
fn sanitized_path(url: &str) -> String {
    let url = url.split('#').next().unwrap_or_default();
    let url = match url.split_once("://") {
        Some((_, rest)) if !url.starts_with('/') => rest,
        _ => url,
    };
    let path = url.find('/').map_or("", |start| &url[start..]);
    let segments = path.split('/');
    let names = segments.filter_map(|segment| segment.split(';').next());
    names.collect::<Vec<_>>().join("/")
}

/// Reverses HAProxy's `json` converter, which encodes each byte as one character, and decodes the bytes as UTF-8.
fn decode_bytes(text: &str) -> String {
    let bytes = text.chars().map(|c| u8::try_from(c).unwrap_or(b'?'));
    String::from_utf8_lossy(&bytes.collect::<Vec<_>>()).into_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn credentials_are_stripped_from_paths() {
        for (url, path) in [
            ("https://user:secret@shop/@a;id=secret/b#secret", "/@a/b"),
            ("http://user:secret@shop", ""),
            ("//a/http://b", "//a/http://b"),
            ("*", ""),
        ] {
            assert_eq!(sanitized_path(url), path);
        }
    }

    #[test]
    fn last_fields_are_optional_with_and_without_timers() {
        let common = r#"<["5","1","POST","a","/","9","::1","200","web","app","s1","""#;
        for (rest, queue_ms, grpc_status, request_id) in [
            ("", None, None, None),
            (r#","13""#, None, Some(13), None),
            (r#","","id""#, None, None, Some("id")),
            (r#","7","0","1","0","--""#, Some(7), None, None),
            (r#","7","0","1","0","--","13""#, Some(7), Some(13), None),
            (
                r#","7","0","1","0","--","","id""#,
                Some(7),
                None,
                Some("id"),
            ),
        ] {
            let record = parse_record(&format!("{common}{rest}]>")).unwrap();
            assert_eq!(
                (
                    record.queue_ms,
                    record.grpc_status,
                    record.request_id.as_deref()
                ),
                (queue_ms, grpc_status, request_id)
            );
        }
    }

    #[test]
    fn dropped_and_malformed_lines_count_as_lost() {
        let record = r#"[debug] capture: type=str <["5","8","GET","a","\/7 event","9","::ffff:10.0.0.1","403","web","web","",""]>"#;
        let lines = format!(
            "\n12 events dropped\0\n1 event dropped\n{record}\n{}\n",
            &record[..70]
        );
        let (records, lost) = parse_lines(lines.as_bytes());
        // 14 records are lost: HAProxy dropped 12 + 1, and the last line is truncated.
        assert_eq!((records.len(), lost), (1, 14));
        assert_eq!(records[0].client, Some([10, 0, 0, 1].into()));
        assert_eq!((records[0].one_in, &records[0].backend), (8, &None));
    }
}
