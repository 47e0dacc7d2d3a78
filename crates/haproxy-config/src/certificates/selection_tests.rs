use std::time::Duration;

use hafleet_model::secrets::Confidential;
use hafleet_model::spec::load;

use super::*;
use crate::certificates::FleetCertificate;

/// Returns the selection for a bind that lists all `entries`, as `NAME` or `NAME(FILTER)`. The team `shop` has the
/// hosts `a.test` and `b.test`.
///
/// Each item of `stored` has a certificate's name, the names that it covers, and optionally the words `expired`, `rsa`
/// and `uploaded` or `staging`. An entry without a certificate gets a placeholder.
fn select(entries: &[(&str, &str)], stored: &[&str]) -> String {
    let listed: Vec<_> = entries.iter().map(|(name, _)| (*name).to_owned()).collect();
    let entries = entries
        .iter()
        .map(|(name, names)| format!("- {{name: '{name}', names: [{names}], challenge: dns, zone: test, issuers: [{{name: ca, directory: 'https://ca.test/'}}]}}\n"));
    let text = format!(
        "version: 1
frontends: [{{name: web, binds: [{{port: 80}}, {{port: 443, tls: {{certificates: {listed:?}}}}}], default_backend: app}}]
backends: [{{name: app}}]
teams: [{{name: shop, frontend: web, hosts: [a.test, b.test]}}]
certificates:
{}",
        entries.collect::<String>()
    );
    let now = SystemTime::now();
    let certificate = |description: &str| {
        let words: Vec<_> = description.split(' ').collect();
        let names = words[1..].iter().filter(|word| word.contains('.'));
        let coverage = Coverage {
            names: names.map(ToString::to_string).collect(),
            key: if words.contains(&"rsa") {
                CertificateKey::Rsa
            } else {
                CertificateKey::Ecdsa
            },
            not_after: now + Duration::from_secs((!words.contains(&"expired")).into()),
            directory: (!words.contains(&"uploaded")).then(|| match words.contains(&"staging") {
                true => "https://staging.test/".to_owned(),
                false => "https://ca.test/".to_owned(),
            }),
        };
        FleetCertificate {
            name: words[0].parse().unwrap(),
            pem: Confidential::new(""),
            sha1: String::new(),
            coverage: (words.len() > 1).then_some(coverage),
        }
    };
    let descriptions = listed
        .iter()
        .map(String::as_str)
        .chain(stored.iter().copied());
    let installed = InstalledCertificates::default().extended_with(descriptions.map(certificate));
    let installed = Arc::new(installed).selected_for(&load(&text).unwrap().spec, now);
    let selected = installed.on_bind(&listed).into_iter().map(|selected| {
        match Vec::from_iter(selected.sni_filter).join(" ").as_str() {
            "" => selected.name,
            filter => format!("{}({filter})", selected.name),
        }
    });
    selected.collect::<Vec<_>>().join(" ")
}

#[test]
fn stand_ins_serve_only_the_listed_names_that_lack_a_certificate() {
    let both = [("new", "a.test, b.test")];
    assert_eq!(select(&both, &["old a.test b.test"]), "old");
    assert_eq!(select(&both, &["old a.test c.test"]), "old(a.test)");
    assert_eq!(select(&both, &["one a.test", "two b.test"]), "one two");
    assert_eq!(
        select(&both, &["new a.test", "old *.test"]),
        "new old(b.test)"
    );
    assert_eq!(select(&both, &["new c.test", "old a.test"]), "old new");
    assert_eq!(
        select(&both, &["new a.test b.test expired", "old a.test"]),
        "old"
    );
    assert_eq!(select(&both, &["new a.test b.test", "old a.test"]), "new");
}

#[test]
fn expired_and_uploaded_certificates_never_stand_in() {
    let stored = ["one a.test expired", "two a.test uploaded"];
    assert_eq!(select(&[("new", "a.test")], &stored), "new");
}

#[test]
fn name_that_the_bind_serves_needs_a_stand_in_only_for_its_key_type() {
    let entries = [("other", "a.test"), ("new", "a.test")];
    assert_eq!(
        select(&entries, &["other a.test", "old a.test"]),
        "other new"
    );
    assert_eq!(
        select(&entries, &["other a.test rsa", "old a.test"]),
        "other old"
    );
}

#[test]
fn certificate_of_another_ca_never_replaces_one_that_serves() {
    let entries = [("other", "a.test"), ("new", "a.test")];
    assert_eq!(
        select(
            &entries,
            &["other a.test rsa uploaded", "old a.test staging"]
        ),
        "other new"
    );
}

#[test]
fn certificates_of_single_names_stand_in_for_a_wildcard() {
    let wildcard = [("new", "'*.a.test'")];
    assert_eq!(
        select(&wildcard, &["old www.a.test b.test"]),
        "old(www.a.test)"
    );
    assert_eq!(
        select(&wildcard, &["old www.a.test", "wide *.a.test"]),
        "wide"
    );
}

#[test]
fn team_certificate_serves_only_its_team_and_its_grant() {
    let old = ["shop@a.test a.test c.test"];
    assert_eq!(
        select(&[("shop@b.test", "b.test, a.test")], &old),
        "shop@a.test(a.test)"
    );
    assert_eq!(select(&[("admin", "c.test")], &old), "admin");
    let moved = [("shop@a.test", "a.test"), ("pay@c.test", "c.test")];
    assert_eq!(select(&moved, &old), "shop@a.test(a.test) pay@c.test");
    // A host can move from the admins' spec into a part.
    assert_eq!(
        select(&[("shop@a.test", "a.test")], &["www a.test c.test"]),
        "www(a.test)"
    );
}
