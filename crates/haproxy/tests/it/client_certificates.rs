//! Access rules that require a client certificate for one host.

use std::process::{Command, Stdio};

use crate::harness::{Home, apply, sandboxed};
use crate::web::{curl, echo_backends};

#[test]
fn only_the_protected_host_asks_for_and_requires_a_certificate() {
    sandboxed(async || {
        let (home, mut proxy) = Home::with_proxy().await;
        home.write_certificate("site.pem", "*.example.com");
        // Each self-signed client certificate is its own CA.
        let ca = home.write_certificate("ada.pem", "ada");
        home.write_certificate("bob.pem", "bob");
        let text = format!(
            "version: 1
frontends:
- name: web
  binds: [{{port: 8080}}, {{port: 8443, tls: {{certificates: [site.pem]}}}}]
  access: [{{host: a.example.com, client_ca: ca.pem}}, {{host: b.example.com, client_ca: bob.pem}}]
  default_response: {{}}
files: {{ca.pem: {ca:?}}}"
        );
        apply(&mut proxy, &text, 1).await;

        // Returns the status, if any, and whether the server has asked for a certificate.
        let send = |sni: &str, host: &str, options: &[&str]| {
            let request = home.path().join("request");
            std::fs::write(
                &request,
                format!("GET / HTTP/1.0\r\nHost: {host}.example.com\r\n\r\n"),
            )
            .unwrap();
            let mut openssl = Command::new("openssl");
            openssl.args([
                "s_client",
                "-connect",
                "127.0.0.1:8443",
                "-ign_eof",
                "-msg",
                "-servername",
                &format!("{sni}.example.com"),
            ]);
            openssl
                .args(options)
                .current_dir(home.path().join("certs"))
                .stderr(Stdio::null());
            let output = openssl
                .stdin(std::fs::File::open(request).unwrap())
                .output()
                .unwrap();
            let output = String::from_utf8_lossy(&output.stdout).into_owned();
            let status = output
                .split_once("HTTP/1.")
                .map(|(_, rest)| rest[2..5].parse::<u16>().unwrap());
            (status, output.contains("CertificateRequest"))
        };
        let (ada, bob) = (["-cert", "ada.pem"], ["-cert", "bob.pem"]);
        assert_eq!(send("www", "www", &[]), (Some(200), false));
        assert_eq!(send("www", "other", &[]), (Some(200), false));
        assert_eq!(send("a", "a", &[]), (Some(403), true));
        assert_eq!(send("a", "a", &ada), (Some(200), true));
        assert_eq!(send("a", "a", &bob), (None, true));
        assert_eq!(send("www", "a", &ada).0, Some(421));
        assert_eq!(send("a", "www", &ada).0, Some(421));
        assert_eq!(send("b", "a", &bob).0, Some(421));
        assert_eq!(crate::web::get("a.example.com/", &[]).await.status, 403);

        // A session that another host's CA has verified must not open this host.
        for version in ["-tls1_2", "-tls1_3"] {
            assert_eq!(
                send(
                    "b",
                    "b",
                    &[version, "-cert", "bob.pem", "-sess_out", "session"]
                )
                .0,
                Some(200)
            );
            if home.path().join("certs/session").exists() {
                assert_ne!(
                    send("a", "a", &[version, "-sess_in", "session"]).0,
                    Some(200),
                    "{version}"
                );
            }
        }

        // A raw bind option lets the handshake with an unverified certificate succeed. The rule still denies it.
        let lenient = text.replace(
            "[site.pem]}",
            "[site.pem]}, raw: [crt-ignore-err all, ca-ignore-err all]",
        );
        apply(&mut proxy, &lenient, 2).await;
        assert_eq!(send("a", "a", &ada).0, Some(200));
        assert_eq!(send("a", "a", &bob).0, Some(403));
    });
}

#[test]
fn client_header_has_the_verified_subject_and_cannot_be_forged() {
    sandboxed(async || {
        let (home, mut proxy) = Home::with_proxy().await;
        home.write_certificate("site.pem", "*.example.com");
        home.write_certificate("ada.pem", "ada");
        home.write_certificate("bob.pem", "bob");
        let text = format!(
            "version: 1
frontends:
- name: web
  binds: [{{port: 8080}}, {{port: 8443, tls: {{certificates: [site.pem]}}}}]
  access:
  - {{host: a.example.com, except_paths: [/public], client_ca: ada.pem, client_header: X-Client}}
  - {{host: b.example.com, client_ca: bob.pem}}
  raw: ['http-request allow if {{ path /allowed }}']
  default_backend: app
{}",
            echo_backends(&[("app", "")]).await
        );
        apply(&mut proxy, &text, 1).await;

        for (url, certificate, expected) in [
            (
                "https://a.example.com:8443/",
                Some("ada"),
                &["x-client: CN=rcgen self signed cert"][..],
            ),
            ("https://a.example.com:8443/public", None, &[]),
            ("https://a.example.com:8443/allowed", None, &[]),
            // Another CA has verified this client.
            ("https://b.example.com:8443/", Some("bob"), &[]),
            ("https://www.example.com:8443/", None, &[]),
            ("http://a.example.com:8080/public", None, &[]),
        ] {
            let file =
                certificate.map(|name| format!("{}/certs/{name}.pem", home.path().display()));
            let mut arguments = vec![
                "--connect-to",
                "::127.0.0.1:",
                "-HX-Client: root",
                "-HX_Client: root",
                "-Hx.client: root",
            ];
            arguments.extend(file.iter().flat_map(|file| ["--cert", file]));
            arguments.push(url);
            let response = curl(&arguments);
            assert_eq!(response.status, 200, "{url}");
            let headers = response.body.lines().filter(|line| line.contains("client"));
            assert_eq!(Vec::from_iter(headers), expected, "{url}");
        }
    });
}
