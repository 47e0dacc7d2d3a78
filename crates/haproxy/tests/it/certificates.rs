//! The fleet's certificates in a real HAProxy: what a client is shown, and which process shows it.

use std::net::SocketAddr;
use std::process::Command;

use hafleet_haproxy::render::WITH_BACKENDS;
use hafleet_haproxy::runtime::Command as Words;
use hafleet_haproxy::{CheckError, FleetCertificate, Proxy, RuntimeSocket};
use hafleet_model::report::Change;
use hafleet_model::secrets::{CertificateName, Confidential};

use crate::last::go_down;
use crate::sandbox::{Home, apply, is_running, rendered, revision, sandboxed, until};
use crate::web::{application, who};

/// A certificate for `subject` with its key, and the SHA-1 that HAProxy names it by.
fn certificate(home: &Home, name: &str, subject: &str) -> FleetCertificate {
    let key = rcgen::KeyPair::generate().unwrap();
    let mut params = rcgen::CertificateParams::new(vec![subject.to_owned()]).unwrap();
    params.distinguished_name = rcgen::DistinguishedName::new();
    params
        .distinguished_name
        .push(rcgen::DnType::CommonName, subject);
    let made = params.self_signed(&key).unwrap();
    let file = home.path().join("made.pem");
    std::fs::write(&file, made.pem()).unwrap();
    let output = Command::new("openssl")
        .args(["x509", "-noout", "-fingerprint", "-sha1", "-in"])
        .arg(&file)
        .output()
        .unwrap();
    let words = String::from_utf8(output.stdout).unwrap();
    let (_, sha1) = words.trim().split_once('=').unwrap();
    FleetCertificate {
        name: CertificateName::new(name).unwrap(),
        pem: Confidential::new(format!("{}{}", made.pem(), key.serialize_pem())),
        sha1: sha1.replace(':', ""),
    }
}

/// Whom the certificate that a client is shown is for.
async fn shown(port: u16) -> String {
    shown_for(port, "other.test").await
}

/// The same where it asks for `host`.
async fn shown_for(port: u16, host: &str) -> String {
    let target = format!("127.0.0.1:{port}");
    let output = tokio::process::Command::new("openssl")
        .args(["s_client", "-connect", &target, "-servername", host])
        .stdin(std::process::Stdio::null())
        .output()
        .await
        .unwrap();
    let words = String::from_utf8_lossy(&output.stdout).into_owned();
    let line = words.lines().find_map(|line| line.strip_prefix("subject="));
    let subject = line.unwrap_or("none").replace(' ', "");
    subject.trim_start_matches("CN=").to_owned()
}

fn spec(certificates: &str, extra: &str, application: SocketAddr) -> String {
    format!(
        "version: 1\nfrontends:\n- {{name: web, binds: [{{port: 8443, tls: {{certificates: [{certificates}]}}}}], default_backend: app{extra}}}\n\
         backends:\n- name: app\n  servers: [{{name: a, address: 127.0.0.1, port: {}}}]\n",
        application.port()
    )
}

fn hold(proxy: &Proxy, certificates: &[&FleetCertificate]) {
    let certificates = certificates.iter().map(|held| (*held).clone()).collect();
    proxy.inspector().certificates().hold(certificates).unwrap();
}

#[test]
fn a_certificate_is_replaced_in_the_running_process() {
    sandboxed(async || {
        let (home, mut proxy) = Home::opened().await;
        let application = application("a").await;
        let one = certificate(&home, "www.pem", "one.example.com");
        let text = spec("www.pem", "", application);
        hold(&proxy, &[&one]);
        let first = apply(&mut proxy, &text, 1).await;
        assert_eq!(first.change, Change::Start);
        assert_eq!(shown(8443).await, "one.example.com");
        assert_eq!(apply(&mut proxy, &text, 1).await.change, Change::Nothing);

        let two = certificate(&home, "www.pem", "two.example.com");
        hold(&proxy, &[&two]);
        let replaced = apply(&mut proxy, &text, 1).await;
        assert_eq!(
            (replaced.change, replaced.pid),
            (Change::Runtime, first.pid)
        );
        assert_eq!(shown(8443).await, "two.example.com");

        // Somebody else puts the first one back behind our back.
        let socket = RuntimeSocket::new(home.path().join("run/haproxy-1.sock"));
        let path = home.path().join("certificates/www.pem");
        let path = path.display().to_string();
        socket.replace_certificate(&path, &one.pem).await.unwrap();
        assert_eq!(shown(8443).await, "one.example.com");
        let mended = apply(&mut proxy, &text, 1).await;
        assert_eq!((mended.change, mended.pid), (Change::Runtime, first.pid));
        assert_eq!(shown(8443).await, "two.example.com");

        // Whoever starts HAProxy anew, from the file, has the new one too.
        let reloaded = apply(
            &mut proxy,
            &spec("www.pem", ", timeouts: {client: 7s}", application),
            2,
        )
        .await;
        assert_eq!(reloaded.change, Change::Reload);
        assert_eq!(shown(8443).await, "two.example.com");
        until("the old process exits", async || !is_running(first.pid)).await;
    });
}

#[test]
fn certificates_come_to_a_bind_and_leave_it_while_a_haproxy_runs_that_takes_backends() {
    sandboxed(async || {
        let (home, mut proxy) = Home::opened().await;
        let application = application("a").await;
        let all = ["a", "b", "c"].map(|name| certificate(&home, name, &format!("{name}.test")));
        hold(&proxy, &all.each_ref());
        let is_new = proxy.binary().version >= WITH_BACKENDS;
        let kept = if is_new {
            Change::Runtime
        } else {
            Change::Reload
        };
        let served = async || {
            let (b, c) = (shown_for(8443, "b.test"), shown_for(8443, "c.test"));
            [b.await, c.await]
        };
        apply(&mut proxy, &spec("a", "", application), 1).await;
        for (list, change, expected) in [
            ("a, b", kept, ["b.test", "a.test"]),
            ("a, c", kept, ["a.test", "c.test"]),
            ("a, c, b", kept, ["b.test", "c.test"]),
            ("a, b, c", Change::Reload, ["b.test", "c.test"]),
            ("b", Change::Reload, ["b.test", "b.test"]),
            ("b, c", kept, ["b.test", "c.test"]),
        ] {
            let text = spec(list, "", application);
            let applied = apply(&mut proxy, &text, 2).await;
            assert_eq!(applied.change, change, "{list}: {applied:?}");
            assert_eq!(served().await, expected, "{list}");
            let again = apply(&mut proxy, &text, 2).await;
            assert_eq!(again.change, Change::Nothing, "{list}: {again:?}");
        }
        if !is_new {
            return;
        }

        // Somebody else takes it away, while another agent begins.
        drop(proxy);
        let socket = RuntimeSocket::new(home.path().join("run/haproxy-3.sock"));
        let lists = Words::new(&["show", "ssl", "crt-list"]).unwrap();
        let list = socket.ask(&lists).await.unwrap();
        let file = home.path().join("certificates/c").display().to_string();
        let remove = Words::new(&["del", "ssl", "crt-list", list.trim(), &file]).unwrap();
        socket.ask(&remove).await.unwrap();
        assert_eq!(served().await, ["b.test", "b.test"]);
        let mut proxy = home.open().await;
        hold(&proxy, &all.each_ref());
        let mended = apply(&mut proxy, &spec("b, c", "", application), 2).await;
        assert_eq!(mended.change, Change::Runtime, "{mended:?}");
        assert_eq!(served().await, ["b.test", "c.test"]);
    });
}

#[test]
fn a_certificate_that_is_missing_in_a_list_keeps_no_other_bind_from_serving() {
    sandboxed(async || {
        let (home, mut proxy) = Home::opened().await;
        let application = application("a").await;
        let names: Vec<_> = (0..17).map(|number| format!("c{number}")).collect();
        let all: Vec<_> = names
            .iter()
            .map(|name| certificate(&home, name, "a.test"))
            .collect();
        hold(&proxy, &all.iter().collect::<Vec<_>>());
        let text = spec(&names.join(", "), "", application);
        let first = apply(
            &mut proxy,
            &text.replace("binds: [", "binds: [{port: 8080}, "),
            1,
        )
        .await;
        let file = home.path().join("certificates/c9");
        go_down(proxy, first.pid, &file).await;
        std::fs::remove_file(&file).unwrap();

        let mut proxy = home.open().await;
        let restart = proxy.restore_last().await.unwrap().unwrap();
        assert!(restart.left_out.join("\n").contains("c9"), "{restart:?}");
        assert_eq!(who(([127, 0, 0, 1], 8080).into(), "x", "/").await, "a");
        drop(proxy);
        let mut proxy = home.open().await;
        assert_eq!(
            proxy.complete_last().await.unwrap(),
            None,
            "the certificate is still missing"
        );
    });
}

#[test]
fn an_agent_that_starts_anew_replaces_what_changed_meanwhile() {
    sandboxed(async || {
        let home = Home::new();
        let application = application("a").await;
        let text = spec("www.pem", "", application);
        let (one, two) = (
            certificate(&home, "www.pem", "one.example.com"),
            certificate(&home, "www.pem", "two.example.com"),
        );
        let mut proxy = home.open().await;
        hold(&proxy, &[&one]);
        let first = apply(&mut proxy, &text, 1).await;
        drop(proxy);
        let mut proxy = home.open().await;
        hold(&proxy, &[&two]);
        let replaced = apply(&mut proxy, &text, 1).await;
        assert_eq!(
            (replaced.change, replaced.pid),
            (Change::Runtime, first.pid)
        );
        assert_eq!(shown(8443).await, "two.example.com");
    });
}

#[test]
fn a_spec_that_is_refused_keeps_no_certificate_in_service() {
    sandboxed(async || {
        let (home, mut proxy) = Home::opened().await;
        let application = application("a").await;
        let text = spec("www.pem", "", application);
        hold(&proxy, &[&certificate(&home, "www.pem", "one.example.com")]);
        let first = apply(&mut proxy, &text, 1).await;
        assert!(proxy.refresh_certificates().await.unwrap().is_empty());

        hold(&proxy, &[&certificate(&home, "www.pem", "two.example.com")]);
        let broken = spec("www.pem", ", raw: [nonsense]", application);
        let refused = proxy.apply(&rendered(&proxy, &broken), revision(2)).await;
        assert!(refused.is_err(), "{refused:?}");
        assert_eq!(shown(8443).await, "one.example.com");
        assert_eq!(proxy.refresh_certificates().await.unwrap(), ["www.pem"]);
        assert_eq!(shown(8443).await, "two.example.com");
        let same = apply(&mut proxy, &text, 1).await;
        assert_eq!((same.change, same.pid), (Change::Nothing, first.pid));
    });
}

#[test]
fn files_of_the_node_go_on_working_and_the_fleets_take_their_place() {
    sandboxed(async || {
        let (home, mut proxy) = Home::opened().await;
        let application = application("a").await;
        let file = certificate(&home, "www.pem", "file.example.com");
        let on_node = home.path().join("certs/www.pem");
        std::fs::write(&on_node, file.pem.expose()).unwrap();
        let text = spec("www.pem", "", application);
        apply(&mut proxy, &text, 1).await;
        assert_eq!(shown(8443).await, "file.example.com");

        let fleets = certificate(&home, "www.pem", "fleet.example.com");
        hold(&proxy, &[&fleets]);
        let taken = apply(&mut proxy, &text, 1).await;
        assert_eq!(taken.change, Change::Reload, "the fleet's file was never loaded");
        assert_eq!(shown(8443).await, "fleet.example.com");

        hold(&proxy, &[]);
        let returned = apply(&mut proxy, &text, 1).await;
        assert_eq!(returned.change, Change::Reload);
        assert_eq!(shown(8443).await, "file.example.com");
        let left = std::fs::read_dir(home.path().join("certificates")).unwrap();
        assert_eq!(left.count(), 0, "the fleet's files are removed");
        assert!(on_node.exists());
    });
}

#[test]
fn one_that_is_too_long_for_the_socket_is_served_all_the_same() {
    sandboxed(async || {
        let (home, mut proxy) = Home::opened().await;
        let application = application("a").await;
        let text = spec("www.pem", "", application);
        hold(&proxy, &[&certificate(&home, "www.pem", "one.example.com")]);
        let first = apply(&mut proxy, &text, 1).await;
        let mut long = certificate(&home, "www.pem", "two.example.com");
        let more: String = (0..40)
            .map(|number| certificate(&home, "x", &format!("{number}.example.com")))
            .map(|other| {
                let pem = other.pem.expose();
                pem[..pem.find("-----BEGIN PRIVATE").unwrap()].to_owned()
            })
            .collect();
        long.pem = Confidential::new(format!("{}{more}", long.pem.expose()));
        hold(&proxy, &[&long]);
        let applied = apply(&mut proxy, &text, 1).await;
        // Newer versions than 3.2 take it: their buffers for commands are larger.
        let is_taken = applied.change == Change::Runtime && applied.pid == first.pid;
        let is_reloaded = applied.change == Change::Reload && applied.pid != first.pid;
        assert!(is_taken || is_reloaded, "{applied:?}");
        assert_eq!(shown(8443).await, "two.example.com");
    });
}

#[test]
fn haproxy_is_asked_before_anybody_holds_one() {
    sandboxed(async || {
        let (home, proxy) = Home::opened().await;
        let inspector = proxy.inspector();
        let good = certificate(&home, "www.pem", "one.example.com");
        inspector.check_certificate(&good.pem).await.unwrap();
        let other = certificate(&home, "www.pem", "two.example.com");
        let at = |pem: &str| pem.find("-----BEGIN PRIVATE").unwrap();
        let (good, other) = (good.pem.expose(), other.pem.expose());
        let mixed = format!("{}{}", &good[..at(good)], &other[at(other)..]);
        let refused = inspector.check_certificate(&Confidential::new(mixed)).await;
        let Err(CheckError::Invalid(findings)) = refused else {
            panic!("{refused:?}");
        };
        let words = findings.to_string();
        assert!(!words.contains("candidate"), "{words}");
        let left = std::fs::read_dir(home.path().join("certificates")).unwrap();
        assert_eq!(left.count(), 0);
    });
}
