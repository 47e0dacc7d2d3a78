//! After status 101, a connection is a tunnel, and HAProxy applies no rules to the requests inside it.

use super::client::Request;
use super::servers::SERVERS;
use super::{ALLOWED, DENIED, HOST, Site, assert_none};
use crate::harness::sandboxed;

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
