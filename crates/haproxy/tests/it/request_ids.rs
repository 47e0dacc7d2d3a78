//! Request IDs and trace IDs, with a real HAProxy.

use std::collections::BTreeSet;
use std::fmt::Write as _;

use hafleet_haproxy::capture::Sampling;
use serde_json::Value;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpStream, UdpSocket};

use crate::harness::{Home, apply, sandboxed};
use crate::web::spawn_echo_app;

const WEB: &str = "127.0.0.1:8080";

/// Builds a spec whose backend echoes the request, and whose responses have a request ID of their own.
async fn spec(fields: &str) -> String {
    format!(
        "version: 1
frontends:
- name: web
  binds: [{{port: 8080}}]
  default_backend: app
  routes: [{{path: /empty, backend: empty}}]
  redirects: [{{path: /moved, location: /}}]
  access: [{{path: /private, allow: [192.0.2.1]}}]
  {fields}
backends:
- {{name: app, servers: ['{}'], response_headers: {{add: {{X-Request-ID: server}}}}}}
- {{name: empty}}
",
        spawn_echo_app("app").await
    )
}

fn request(path: &str, headers: &str) -> String {
    format!("GET {path} HTTP/1.1\r\nHost: a\r\n{headers}Connection: close\r\n\r\n")
}

async fn send(requests: &str) -> String {
    let mut stream = TcpStream::connect(WEB).await.unwrap();
    stream.write_all(requests.as_bytes()).await.unwrap();
    let mut response = String::new();
    stream.read_to_string(&mut response).await.unwrap();
    response
}

/// Returns the value of each `X-Request-ID` header, in the responses and in the requests that they echo.
fn ids(text: &str) -> Vec<&str> {
    let lines = text.lines();
    lines
        .filter_map(|line| line.strip_prefix("x-request-id: "))
        .collect()
}

struct Log(UdpSocket);

impl Log {
    async fn new() -> Self {
        Self(UdpSocket::bind("127.0.0.1:0").await.unwrap())
    }

    fn field(&self, format: &str) -> String {
        let target = self.0.local_addr().unwrap();
        format!("log: {{target: '{target}', format: {format}}}")
    }

    /// Returns the next line about a request.
    async fn line(&self) -> String {
        loop {
            let mut bytes = [0; 4096];
            let length = self.0.recv(&mut bytes).await.unwrap();
            let line = String::from_utf8_lossy(&bytes[..length]);
            if line.contains("GET") {
                return line.into_owned();
            }
        }
    }

    async fn entry(&self) -> Value {
        let line = self.line().await;
        serde_json::from_str(line[line.find('{').unwrap()..].trim()).unwrap()
    }
}

#[test]
fn server_client_log_and_capture_get_the_same_id() {
    sandboxed(async || {
        let (_home, mut proxy) = Home::with_proxy().await;
        let log = Log::new().await;
        let mut all_ids = BTreeSet::new();
        for (sequence, format) in (1..).zip(["json", "haproxy", "clf"]) {
            let fields = format!("request_id: true\n  {}", log.field(format));
            apply(&mut proxy, &spec(&fields).await, sequence).await;
            let mut capture = proxy.inspector().capture(Sampling::All);
            capture.next().await;
            // Only the first request reaches the server. HAProxy itself responds to the others.
            for (path, status, copies) in [
                ("/", 200, 2),
                ("/empty", 503, 1),
                ("/private", 403, 1),
                ("/moved", 302, 1),
            ] {
                let forged =
                    "X-Request-ID: forged\r\nx-request-id: forged\r\nX_Request_ID: forged\r\n";
                let response = send(&request(path, forged)).await;
                assert!(
                    response.starts_with(&format!("HTTP/1.1 {status}")),
                    "{response}"
                );
                let id = ids(&response)[0];
                assert_eq!(ids(&response), [id].repeat(copies), "{response}");
                assert!(id.len() == 36 && !response.contains("forged"), "{response}");
                assert!(all_ids.insert(id.to_owned()));
                let line = log.line().await;
                assert!(line.contains(id), "{line}");
                let captured = loop {
                    if let Some(record) = capture.next().await.records.first() {
                        break record.request_id.clone();
                    }
                };
                assert_eq!(captured.as_deref(), Some(id));
            }
        }
    });
}

#[test]
fn id_is_new_for_a_cached_response_on_the_same_connection() {
    sandboxed(async || {
        let (_home, mut proxy) = Home::with_proxy().await;
        let fields = "request_id: true\n  raw: [http-request cache-use pages, \
                      http-response set-header Cache-Control max-age=60, http-response cache-store pages]";
        let cache = "raw: |\n  cache pages\n    total-max-size 1\n    max-age 60\n";
        apply(&mut proxy, &(spec(fields).await + cache), 1).await;
        let responses = send(&format!(
            "GET / HTTP/1.1\r\nHost: a\r\n\r\n{}",
            request("/", "")
        ))
        .await;
        // The cached body echoes the first request.
        let [first, first_echo, second, second_echo] = ids(&responses)[..] else {
            panic!("{responses}");
        };
        assert_eq!((first_echo, second_echo), (first, first));
        assert_ne!(second, first);
    });
}

#[test]
fn id_fits_into_a_message_that_nearly_fills_the_buffer() {
    sandboxed(async || {
        let (_home, mut proxy) = Home::with_proxy().await;
        let headers = format!("{{set: {{X-Long: {}}}}}", "a".repeat(960));
        let fields = format!(
            "request_id: true\n  request_headers: {headers}\n  response_headers: {headers}"
        );
        apply(&mut proxy, &spec(&fields).await, 1).await;
        // The request and its echo nearly fill HAProxy's buffer.
        let mut padding = String::new();
        (0..14).for_each(|index| write!(padding, "X-{index}: {}\r\n", "b".repeat(1000)).unwrap());
        let response = send(&request("/", &padding)).await;
        assert!(response.starts_with("HTTP/1.1 200"), "{response}");
        assert_eq!(ids(&response).len(), 2);
    });
}

#[test]
fn headers_are_unchanged_by_default_and_a_raw_format_wins() {
    sandboxed(async || {
        let (_home, mut proxy) = Home::with_proxy().await;
        let request = request("/", "X-Request-ID: edge\r\n");
        apply(&mut proxy, &spec("").await, 1).await;
        assert_eq!(ids(&send(&request).await), ["server", "edge"]);

        let fields = "request_id: true\n  raw: ['unique-id-format lb-%[req.hdr(x-request-id)]']";
        apply(&mut proxy, &spec(fields).await, 2).await;
        assert_eq!(ids(&send(&request).await), ["lb-edge", "lb-edge"]);
    });
}

#[test]
fn json_log_has_the_trace_id_of_a_valid_traceparent() {
    sandboxed(async || {
        let (_home, mut proxy) = Home::with_proxy().await;
        let log = Log::new().await;
        apply(&mut proxy, &spec(&log.field("json")).await, 1).await;
        let (trace, parent) = ("4bf92f3577b34da6a3ce929d0e0e4736", "00f067aa0ba902b7");
        let valid = format!("00-{trace}-{parent}-01");
        for (value, expected) in [
            (valid.clone(), trace),
            (format!("cc-{trace}-{parent}-01-future"), trace),
            (format!("{valid}-future"), "-"),
            (format!("ff-{trace}-{parent}-01"), "-"),
            (valid.replace(trace, &"0".repeat(32)), "-"),
            (valid.replace(parent, &"0".repeat(16)), "-"),
            (valid.to_uppercase(), "-"),
            (valid.replace("4b", "\"\\"), "-"),
            (format!("{valid}\r\ntraceparent: {valid}"), "-"),
            (String::new(), "-"),
        ] {
            let header = format!("traceparent: {value}\r\n");
            let response = send(&request("/", &header)).await;
            assert!(response.contains(&header), "{response}");
            assert_eq!(log.entry().await["trace_id"], expected, "{value}");
        }
    });
}
