//! Scenarios for the TLS certificates that HAProxy presents to clients.

use std::process::Command;
use std::time::Duration;

use hafleet_tests::Fleet;
use hafleet_tests::certificate::Certificate;

use super::scene::{Entry, Scene, Undo, entry};

/// The agent queries HAProxy's certificates once per minute and after each change.
const ONCE_A_MINUTE: Duration = Duration::from_secs(60);
const PORT: u16 = 8443;

pub(crate) const SHOWN: &[Entry] = &[
    entry("certificate-ends", |fixture| {
        let certificate = certificate(fixture.fleet);
        put(
            fixture,
            &certificate,
            &certificate.expired(),
            &["--allow-expired"],
        );
        Box::new(move || put(fixture, &certificate, &certificate.file("cert.pem"), &[]))
    })
    .within(ONCE_A_MINUTE)
    .clients(|fixture| refuse(fixture, "www.example.com")),
    // Clients of the names that the certificate covers are unaffected.
    entry("certificate-without-name", |fixture| {
        route(fixture, "api.example.com")
    })
    .within(ONCE_A_MINUTE)
    .clients(|_| false),
];

/// Uploads a certificate and returns a spec that serves it.
pub(crate) fn spec(fleet: &Fleet) -> String {
    let certificate = certificate(fleet);
    put_as(
        &fleet.client(),
        &certificate,
        &certificate.file("cert.pem"),
        &[],
    );
    let tls = format!(
        "{{address: node, port: {PORT}, tls: {{certificates: [www.pem]}}}}], routes: [{{host: www.example.com, backend: app}}"
    );
    let server = fleet.outside_address();
    format!(
        "version: 1\nfrontends: [{{name: web, binds: [{tls}], default_backend: app}}]\n\
         backends:\n- {{name: app, servers: [{{name: s1, address: {server}, port: 8101}}]}}\n"
    )
}

/// Returns the test certificate, which is generated on the first call.
pub(crate) fn certificate(fleet: &Fleet) -> Certificate {
    let directory = fleet.scratch().directory("shown");
    Certificate::once(directory, "www.example.com", "ec:prime256v1")
}

fn put(fixture: &Scene<'_>, certificate: &Certificate, file: &str, extra_args: &[&str]) {
    put_as(&fixture.client(), certificate, file, extra_args);
}

fn put_as(
    client: &hafleet_tests::Client<'_>,
    certificate: &Certificate,
    file: &str,
    extra_args: &[&str],
) {
    let (key, chain) = (certificate.file("key.pem"), certificate.file("chain.pem"));
    let args = ["certificate", "put", "www.pem", file, &key, &chain];
    client.run(&[&args, extra_args].concat()).expect_code(0);
}

/// Adds a route for `host`.
fn route<'s>(fixture: &'s Scene<'_>, host: &str) -> Undo<'s> {
    let routes = format!("routes: [{{host: {host}, backend: app}}, ");
    fixture.apply(&fixture.spec.replace("routes: [", &routes));
    Box::new(|| drop(fixture.apply(&fixture.spec)))
}

/// Returns whether a request to `host` fails for a client that verifies the certificate.
fn refuse(fixture: &Scene<'_>, host: &str) -> bool {
    let address = fixture.fleet.node(1).address();
    let mut curl = Command::new("curl");
    curl.args(["-s", "-o", "/dev/null", "--max-time", "5", "--cacert"]);
    curl.arg(certificate(fixture.fleet).file("chain.pem"));
    curl.arg("--resolve")
        .arg(format!("{host}:{PORT}:{address}"));
    curl.arg(format!("https://{host}:{PORT}/"));
    fixture.fleet.client().finish(curl).code != Some(0)
}
