//! Tests the storage of *fleet certificates*, the TLS certificates that the fleet replicates. Any other certificate
//! name resolves to a file in `/certs`, the test node's own certificate directory.
use std::os::unix::fs::PermissionsExt as _;

use hafleet_model::secrets::CertificateName;
use hafleet_model::spec::{CertificateKey, load};

use super::*;
use crate::fixture::node;
use crate::render::{HaproxyPlatform, render_with};
use crate::sandbox::Sandbox;

fn certificate(name: &str, pem: &str) -> FleetCertificate {
    FleetCertificate {
        name: CertificateName::new(name).unwrap(),
        pem: Confidential::new(pem),
        sha1: "00".into(),
        coverage: None,
    }
}

fn render_spec(certificates: &Certificates, spec: &str) -> RenderedConfig {
    let loaded = load(spec).unwrap();
    render_with(
        &loaded.spec,
        &node(),
        HaproxyPlatform::default(),
        &certificates.installed(),
        &Sandbox::none(),
        None,
    )
    .unwrap()
}

fn spec_with_certificates(names: &str) -> String {
    format!(
        "version: 1\nfrontends: [{{name: web, binds: [{{port: 443, tls: {{certificates: [{names}]}}}}], default_backend: app}}]\nbackends: [{{name: app}}]\n"
    )
}

fn used_certificate_names(rendered: &RenderedConfig) -> Vec<&str> {
    let used = rendered.certificates().iter();
    used.map(|certificate| certificate.name().as_str())
        .collect()
}

#[test]
fn binds_prefer_fleet_certificates() {
    let data_dir = tempfile::tempdir().unwrap();
    let certificates = Certificates::open(&data_dir.path().join("certificates")).unwrap();
    certificates
        .store(vec![
            certificate("www.pem", "one"),
            certificate("www", "two"),
        ])
        .unwrap();
    let rendered = render_spec(&certificates, &spec_with_certificates("www.pem, other.pem"));
    let dir = data_dir.path().join("certificates");
    let line = format!("crt {}/www.pem crt /certs/other.pem", dir.display());
    assert!(rendered.body().contains(&line), "{}", rendered.body());
    assert_eq!(used_certificate_names(&rendered), ["www.pem"]);
}

#[test]
fn used_certificate_is_detected_when_its_path_needs_quoting() {
    let data_dir = tempfile::tempdir().unwrap();
    let dir_needing_quotes = data_dir.path().join("it's a dir");
    let certificates = Certificates::open(&dir_needing_quotes.join("certificates")).unwrap();
    certificates.store(vec![certificate("a", "one")]).unwrap();
    assert_eq!(
        used_certificate_names(&render_spec(&certificates, &spec_with_certificates("a"))),
        ["a"]
    );
}

#[test]
fn templates_can_refer_to_fleet_certificates() {
    let data_dir = tempfile::tempdir().unwrap();
    let certificates = Certificates::open(&data_dir.path().join("certificates")).unwrap();
    certificates.store(vec![certificate("a", "one")]).unwrap();
    let text = "version: 1\ntemplate: |\n  bind :1 ssl crt {{ certificate('a') }} crt {{ certificate('b') }}\n";
    let rendered = render_spec(&certificates, text);
    assert!(
        rendered.body().contains("/certificates/a crt /certs/b"),
        "{}",
        rendered.body()
    );
    assert_eq!(used_certificate_names(&rendered), ["a"]);
}

#[test]
fn certificate_files_are_private_and_removed_when_unused() {
    let data_dir = tempfile::tempdir().unwrap();
    let certificates = Certificates::open(&data_dir.path().join("certificates")).unwrap();
    let both = vec![certificate("a", "one"), certificate("b", "two")];
    // `store` returns whether anything changed.
    assert!(certificates.store(both.clone()).unwrap());
    assert!(!certificates.store(both).unwrap());
    let dir = data_dir.path().join("certificates");
    let mode = |path: &Path| fs::metadata(path).unwrap().permissions().mode() & 0o777;
    assert_eq!((mode(&dir), mode(&dir.join("a"))), (0o700, 0o600));

    let running = render_spec(&certificates, &spec_with_certificates("a"));
    assert!(certificates.store(vec![certificate("b", "two")]).unwrap());
    certificates.sweep(&running);
    assert!(
        dir.join("a").exists(),
        "the running configuration still uses the file"
    );
    certificates.sweep(&render_spec(&certificates, &spec_with_certificates("x")));
    assert!(!dir.join("a").exists() && dir.join("b").exists());

    // Opening the store removes temporary files that an interrupted certificate validation left behind.
    fs::write(dir.join(".candidate-x.pem"), "one").unwrap();
    Certificates::open(&data_dir.path().join("certificates")).unwrap();
    assert_eq!(fs::read_dir(&dir).unwrap().count(), 1, "only b remains");
}

#[test]
fn modified_or_removed_certificate_file_is_restored() {
    let data_dir = tempfile::tempdir().unwrap();
    let certificates = Certificates::open(&data_dir.path().join("certificates")).unwrap();
    let path = data_dir.path().join("certificates/a");
    for tamper in [
        |path: &Path| fs::write(path, "x"),
        |path: &Path| fs::remove_file(path),
    ] {
        certificates.store(vec![certificate("a", "one")]).unwrap();
        tamper(&path).unwrap();
        certificates.store(vec![certificate("a", "one")]).unwrap();
        assert_eq!(fs::read_to_string(&path).unwrap(), "one");
    }
}

#[test]
fn previous_certificate_dir_is_removed_when_unused() {
    let data_dir = tempfile::tempdir().unwrap();
    let (previous_dir, dir) = (data_dir.path().join("disk"), data_dir.path().join("memory"));
    let previous_store = Certificates::open(&previous_dir).unwrap();
    previous_store.store(vec![certificate("a", "one")]).unwrap();
    let running = render_spec(&previous_store, &spec_with_certificates("a"));

    let certificates = Certificates::open_replacing(previous_dir.clone(), &dir).unwrap();
    certificates.store(vec![certificate("a", "one")]).unwrap();
    certificates.sweep(&running);
    assert!(
        previous_dir.join("a").exists(),
        "the running configuration still uses the file"
    );
    certificates.sweep(&render_spec(&certificates, &spec_with_certificates("a")));
    assert!(!previous_dir.exists() && dir.join("a").exists());
}

const ORDERED: &str = "certificates: [{name: old, names: [www.example.com], issuers: [{name: ca, directory: 'https://ca.example/'}]}]";

fn issued(name: &str) -> FleetCertificate {
    let coverage = Coverage {
        names: ["www.example.com".to_owned()].into(),
        key: CertificateKey::default(),
        not_after: SystemTime::now() + Duration::from_secs(3_600),
        directory: Some("https://ca.example/".to_owned()),
    };
    FleetCertificate {
        coverage: Some(coverage),
        ..certificate(name, "issued")
    }
}

#[test]
fn placeholder_does_not_replace_a_certificate_that_has_moved_to_another_name() {
    let data_dir = tempfile::tempdir().unwrap();
    let certificates = Certificates::open(data_dir.path()).unwrap();
    certificates.set_placeholder(Confidential::new("placeholder"), "00".into());
    certificates.store(vec![issued("old")]).unwrap();
    let spec = spec_with_certificates("old") + ORDERED;
    let running = render_spec(&certificates, &spec);

    certificates.store(vec![issued("new")]).unwrap();
    let selected = certificates.selected_for(&load(&spec).unwrap().spec, "/certs");
    assert!(selected.is_stand_in(&["old".to_owned()], "new"));
    let kept = running.with_certificates(&selected);
    assert_eq!(kept.certificates()[0].pem().expose(), "issued");
    let file = fs::read_to_string(data_dir.path().join("old"));
    assert_eq!(file.unwrap(), "issued");
}

#[test]
fn placeholder_does_not_overwrite_a_certificate_that_is_being_stored() {
    let data_dir = tempfile::tempdir().unwrap();
    let certificates = Certificates::open(data_dir.path()).unwrap();
    certificates.set_placeholder(Confidential::new("placeholder"), "00".into());
    let spec = load(&(spec_with_certificates("old") + ORDERED))
        .unwrap()
        .spec;
    for _ in 0..20 {
        certificates.store(Vec::new()).unwrap();
        std::thread::scope(|scope| {
            let writer = scope.spawn(|| certificates.store(vec![issued("old")]).unwrap());
            while !writer.is_finished() {
                certificates.selected_for(&spec, "/certs");
            }
        });
        let file = fs::read_to_string(data_dir.path().join("old"));
        assert_eq!(file.unwrap(), "issued");
    }
}

#[test]
fn selecting_issued_certificates_does_not_wait_for_a_write() {
    let data_dir = tempfile::tempdir().unwrap();
    let certificates = Certificates::open(data_dir.path()).unwrap();
    certificates.set_placeholder(Confidential::new("placeholder"), "00".into());
    certificates.store(vec![issued("old")]).unwrap();
    let loaded = load(&(spec_with_certificates("old") + ORDERED)).unwrap();
    let (sender, selected) = std::sync::mpsc::channel();
    std::thread::scope(|scope| {
        let _slow_write = certificates.shared.file_state.lock();
        scope.spawn(|| {
            certificates.selected_for(&loaded.spec, "/certs");
            sender.send(()).unwrap();
        });
        selected.recv_timeout(Duration::from_secs(30)).unwrap();
    });
}
