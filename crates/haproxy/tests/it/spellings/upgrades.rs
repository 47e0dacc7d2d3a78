//! After status 101, or a successful `CONNECT`, a connection is a tunnel, and HAProxy applies no rules to the requests inside it.

use std::process::Command;

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

use super::client::Request;
use super::servers::SERVERS;
use super::{ALLOWED, DENIED, HOST, Site, assert_none};
use crate::harness::{Home, apply, sandboxed, wait_until};
use crate::web::{read_request, spawn_app};

/// The names under which servers accept a switch to HTTP/2, or to HTTP inside TLS (RFC 2817).
const HTTP_PROTOCOLS: [&str; 6] = ["h2c", "H2C", "h2c-14", "h2", "HTTP/2.0", "TLS/1.2"];

async fn start_site() -> Site {
    let access = format!("access: [{{path_prefix: /admin, allow: [{ALLOWED}]}}]");
    Site::start(&access, r"^[^|]*\|/admin/").await
}

/// Returns a request for a public path on the Node.js server, with one `Upgrade` header for each of `offers`.
fn offer(offers: &[String]) -> Request {
    let request = Request::new(HOST, "/")
        .with_header("Server", "node")
        .with_header("Connection", "Upgrade, HTTP2-Settings")
        .with_header("HTTP2-Settings", "AAMAAABk")
        .with_header("Sec-WebSocket-Key", "dGhlIHNhbXBsZSBub25jZQ==");
    let offers = offers.iter();
    offers.fold(request, |request, offer| {
        request.with_header("Upgrade", offer)
    })
}

fn offer_spellings(protocol: &str) -> [Request; 7] {
    let other = || "websocket".to_owned();
    [
        offer(&[protocol.to_owned()]),
        offer(&[format!("\t{protocol} ,")]),
        offer(&[format!("{protocol}, websocket")]),
        offer(&[format!("websocket,{protocol}")]),
        offer(&[format!("\"x, {protocol}")]),
        offer(&[protocol.to_owned(), other()]),
        offer(&[other(), protocol.to_owned()]),
    ]
}

#[test]
fn upgrade_to_another_http_version_carries_no_request_past_the_rules() {
    sandboxed(async || {
        let _site = start_site().await;
        let (protected, [.., (_, node_port)]) = (Request::new(HOST, "/admin"), SERVERS);
        let mut failures = Vec::new();
        for request in HTTP_PROTOCOLS.into_iter().flat_map(offer_spellings) {
            let (_, body) = request
                .upgrade(DENIED, node_port, &protected)
                .await
                .unwrap();
            assert!(body.starts_with("protected\n"), "{request:?}");

            match request.upgrade(DENIED, 80, &protected).await {
                Err(200) => {}
                // Newer versions of HAProxy remove `h2c` from an offer themselves, and keep the other protocols.
                Ok((protocol, _)) if protocol == "websocket" => {}
                outcome => failures.push((request, outcome)),
            }
        }
        assert_none("offers were accepted or failed", failures);
    });
}

#[test]
fn other_upgrades_open_a_tunnel() {
    sandboxed(async || {
        let _site = start_site().await;
        let next = Request::new(HOST, "/inside");
        // `kubectl exec`, browsers and `docker attach` use the first three.
        for protocol in ["SPDY/3.1", "websocket", "tcp", "ssh2", "httpx", "rpc-tls"] {
            let request = offer(&[protocol.to_owned()]);
            let (_, body) = request.upgrade(DENIED, 80, &next).await.expect(protocol);
            assert!(body.starts_with("public\n/inside"), "{protocol}: {body}");
        }
    });
}

/// Sends `CONNECT` for `host`, and then a request inside the tunnel. Returns the start of the second response, if any.
async fn request_after_connect(host: &str) -> String {
    let mut stream = TcpStream::connect("127.0.0.1:80").await.unwrap();
    let connect = format!("CONNECT {host}:443 HTTP/1.1\r\nHost: {host}:443\r\n\r\n");
    stream.write_all(connect.as_bytes()).await.unwrap();
    let head = read_request(&mut stream).await.unwrap();
    assert!(head.starts_with(b"HTTP/1.1 200"), "{head:?}");

    let mut status_line = [0; 12];
    let exchange = async {
        stream
            .write_all(b"GET /admin HTTP/1.1\r\nHost: a\r\n\r\n")
            .await?;
        stream.read_exact(&mut status_line).await
    };
    let length = exchange.await.unwrap_or_default();
    String::from_utf8_lossy(&status_line[..length]).into_owned()
}

#[test]
fn connect_opens_a_tunnel_only_to_a_forward_proxy() {
    const RESPONDS_TO_EVERY_METHOD: &str = "
import http.server
class Handler(http.server.BaseHTTPRequestHandler):
    protocol_version = 'HTTP/1.1'
    def do_GET(self):
        self.send_response(200)
        self.send_header('Content-Length', '0')
        self.end_headers()
    do_CONNECT = do_GET
http.server.ThreadingHTTPServer(('127.0.0.1', 9000), Handler).serve_forever()";
    sandboxed(async || {
        let (_home, mut proxy) = Home::with_proxy().await;
        let mut server = Command::new("python3")
            .args(["-c", RESPONDS_TO_EVERY_METHOD])
            .spawn()
            .unwrap();
        wait_until("the server listens", async || {
            TcpStream::connect("127.0.0.1:9000").await.is_ok()
        })
        .await;
        // Like a forward proxy, this server keeps the connection open whatever the request's headers are.
        let forward_port = spawn_app("").await.port();
        let spec = format!(
            "version: 1
frontends:
  - name: web
    binds: [{{port: 80}}]
    access: [{{path_prefix: /admin, deny: all}}]
    # A route with only a host needs a path, which `CONNECT` lacks.
    routes: [{{host: forward.test, headers: {{Host: }}, backend: forward}}]
    default_backend: app
backends:
  - {{name: app, servers: [{{name: s, address: 127.0.0.1, port: 9000}}]}}
  - {{name: forward, servers: [{{name: s, address: 127.0.0.1, port: {forward_port}}}]}}"
        );
        apply(&mut proxy, &spec, 1).await;
        assert_eq!(request_after_connect("app.test").await, "");
        assert_eq!(request_after_connect("forward.test").await, "HTTP/1.1 200");
        server.kill().unwrap();
        server.wait().unwrap();
    });
}
