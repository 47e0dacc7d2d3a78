//! HTTP/3 clients are served across reloads. The test sends HTTP/1.1 requests to a second HAProxy, which forwards them
//! over HTTP/3 to the HAProxy under test.

use std::net::SocketAddr;
use std::process::Command;

use hafleet_model::report::ApplyMethod;

use crate::harness::{Home, apply, sandboxed};
use crate::web::{Traffic, curl, served_by};

/// Returns whether the installed HAProxy can act as both HTTP/3 server and client.
pub(crate) fn supports_http3() -> bool {
    let output = Command::new("haproxy").arg("-vv").output().unwrap();
    let output = String::from_utf8_lossy(&output.stdout).into_owned();
    let version = output.split(' ').nth(2).unwrap_or_default();
    let mut numbers = version
        .split('.')
        .map_while(|number| number.parse::<u16>().ok());
    let is_at_least_3_3 = (numbers.next(), numbers.next()) >= (Some(3), Some(3));
    let is_supported = is_at_least_3_3 && output.contains("+QUIC");
    if !is_supported {
        eprintln!("skipped: HAProxy {version} has no HTTP/3 client");
    }
    is_supported
}

/// Builds the spec under test. Its frontend returns the request's HTTP version. Changing `maxconn` forces a reload.
fn server_spec(maxconn: u16) -> String {
    format!(
        "version: 1\nglobal: {{maxconn: {maxconn}}}\nfrontends:\n- name: web\n  binds: [{{port: 443, http3: true, tls: {{certificates: [app.pem]}}}}]\n\
         \x20 raw: ['http-request return status 200 content-type text/plain lf-string %[req.ver]']\n"
    )
}

const CLIENTS: usize = 4;

const CLIENT_SPEC: &str = "version: 1
global: {raw: [expose-experimental-directives]}
frontends: [{name: web, binds: [{port: 8080}], default_backend: app}]
backends: [{name: app, raw: ['server app quic4@127.0.0.1:443 ssl verify none alpn h3']}]
";

#[test]
fn http3_clients_are_served_across_reloads() {
    if !supports_http3() {
        return;
    }
    sandboxed(async || {
        let (home, mut proxy) = Home::with_proxy().await;
        home.write_certificate("app.pem", "app.example.com");
        apply(&mut proxy, &server_spec(100), 1).await;
        let response = curl(&["https://127.0.0.1/"]);
        assert_eq!(response.headers["alt-svc"], "h3=\":443\"; ma=3600");

        let (_client_home, mut client) = Home::with_proxy().await;
        apply(&mut client, CLIENT_SPEC, 1).await;
        let web = SocketAddr::from(([127, 0, 0, 1], 8080));
        assert_eq!(served_by(web, "x", "/").await, "3.0");
        let traffic = Traffic::start(web, CLIENTS);
        traffic.wait_for_responses(50).await;
        for (maxconn, sequence) in [(99, 2), (98, 3)] {
            let reloaded = apply(&mut proxy, &server_spec(maxconn), sequence).await;
            assert_eq!(reloaded.change, ApplyMethod::Reload, "{reloaded:?}");
            traffic.wait_for_responses(50).await;
        }
        // During a reload, the old and new process briefly read from the same UDP socket, so the packets of a new
        // connection may be split between them. Each client can lose one connection in each of the two reloads.
        let lost = traffic.stop().await;
        assert!(lost.len() <= 2 * CLIENTS, "{lost:?}");
    });
}
