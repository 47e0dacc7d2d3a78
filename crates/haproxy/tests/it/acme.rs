//! Proofs for issuers of certificates, which HAProxy gives by itself.

use hafleet_haproxy::render::ANSWER_TO_ISSUERS;
use hafleet_model::report::Change;
use hafleet_model::spec::load;

use crate::sandbox::{Home, apply, rendered, sandboxed};
use crate::web::curl;

const NAMES: &str = "version: 1\ncertificates: [{names: [www.example.com, '2001:db8::1'], name: www, issuers: [{name: own, directory: 'https://ca.example/dir'}]}]\n";

/// What stands before the answer in raw text, and what comes behind it. Any warning would refuse it.
const SPEC: &str = "global: {raw: [zero-warning]}
frontends:
- name: web
  binds: [{port: 8080}]
  raw:
  - |
    acl local src 127.0.0.1
    tcp-request content accept if local
    monitor-uri /alive
    http-request deny if { path_beg /.well-known/ }
  access: [{host: www.example.com, deny: [127.0.0.1]}]
  redirects: [{scheme: https}]
";

/// The status and body of the answer to an issuer that asks `host`.
fn asked(host: &str) -> (u16, String) {
    let host = format!("Host: {host}");
    let url = "http://127.0.0.1:8080/.well-known/acme-challenge/to_k-en";
    let answer = curl(&["-H", &host, url]);
    (answer.status, answer.body)
}

#[test]
fn issuers_are_answered_before_anything_decides_and_without_a_reload() {
    sandboxed(async || {
        let (_home, mut proxy) = Home::opened().await;
        let text = format!("{NAMES}{SPEC}");
        apply(&mut proxy, &text, 1).await;
        assert_eq!(asked("www.example.com").0, 403, "the fleet has no account key yet");
        proxy.inspector().certificates().prove_by(Some("THUMB-1"));
        let applied = apply(&mut proxy, &text, 1).await;
        assert_eq!(applied.change, Change::Runtime, "{applied:?}");
        let proof = (200, "to_k-en.THUMB-1".to_owned());
        for host in ["WWW.example.com.:8080", "[2001:db8::1]"] {
            assert_eq!(asked(host), proof, "{host}");
        }
        assert_eq!(asked("blog.example.com").0, 403, "challenges for other hosts are not intercepted");
        assert_eq!(curl(&["http://127.0.0.1:8080/alive"]).status, 200);
    });
}

#[test]
fn templates_and_whole_configurations_can_answer_too() {
    sandboxed(async || {
        let (_home, mut proxy) = Home::opened().await;
        proxy.inspector().certificates().prove_by(Some("THUMB-2"));
        let own = |rules: &str| {
            format!(
                "defaults\n    mode http\n    timeout client 5s\n    timeout server 5s\n    timeout connect 5s\n\
                 frontend web\n    bind :8080\n    {rules}\n    http-request return status 404\n"
            )
        };
        let with = |field: &str, rules: &str| {
            let text = own(rules).replace('\n', "\n  ");
            format!("{NAMES}{field}: |\n  {text}")
        };
        let lines = ANSWER_TO_ISSUERS.join("\n    ");
        for (revision, text) in [with("template", "{{ acme }}"), with("haproxy_cfg", &lines)]
            .iter()
            .enumerate()
        {
            apply(&mut proxy, text, revision as u64 + 1).await;
            let proof = (200, "to_k-en.THUMB-2".to_owned());
            assert_eq!(asked("www.example.com"), proof, "{text}");
        }
        let silent = load(&with("haproxy_cfg", "")).unwrap().spec;
        let refused = proxy.render(&silent).unwrap_err().to_string();
        assert!(refused.contains(ANSWER_TO_ISSUERS[0]), "{refused}");
    });
}

#[test]
fn who_listens_elsewhere_is_warned() {
    sandboxed(async || {
        let (_home, proxy) = Home::opened().await;
        let warned = async |text: &str| {
            let rendered = rendered(&proxy, text);
            let warnings = proxy.inspector().check(&rendered).await.unwrap();
            warnings
                .iter()
                .any(|warning| warning.path == "certificates")
        };
        let text = format!("{NAMES}{SPEC}");
        assert!(warned(&text).await);
        assert!(!warned(&text.replace("port: 8080", "port: 80")).await);
    });
}
