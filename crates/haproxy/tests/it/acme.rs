//! ACME HTTP-01 challenges, to which HAProxy responds without the agent.

use hafleet_haproxy::certificates::ChallengeResponder;
use hafleet_haproxy::render::ACME_CHALLENGE_RULES;
use hafleet_model::report::ApplyMethod;
use hafleet_model::spec::load;

use crate::harness::{Home, apply, render_spec, sandboxed};
use crate::web::curl;

const CERTIFICATES: &str = "version: 1\ncertificates: [{names: [www.example.com, '2001:db8::1'], name: www, issuers: [{name: own, directory: 'https://ca.example/dir'}]}]\n";

/// The generated challenge rule must come after the raw `tcp-request` rule, and before the raw `http-request deny`.
/// HAProxy warns about misordered rules, and `zero-warning` turns that warning into an error.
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

fn request_challenge(host: &str) -> (u16, String) {
    let host = format!("Host: {host}");
    let url = "http://127.0.0.1:8080/.well-known/acme-challenge/to_k-en";
    let response = curl(&["-H", &host, url]);
    (response.status, response.body)
}

#[test]
fn challenge_response_precedes_other_rules_and_needs_no_reload() {
    sandboxed(async || {
        let (_home, mut proxy) = Home::with_proxy().await;
        let text = format!("{CERTIFICATES}{SPEC}");
        apply(&mut proxy, &text, 1).await;
        assert_eq!(
            request_challenge("www.example.com").0,
            403,
            "the fleet has no account key yet"
        );
        proxy
            .inspector()
            .certificates()
            .set_responder(Some(&responder("THUMB-1")));
        let applied = apply(&mut proxy, &text, 1).await;
        assert_eq!(applied.change, ApplyMethod::Runtime, "{applied:?}");
        let key_authorization = (200, "to_k-en.THUMB-1".to_owned());
        for host in ["WWW.example.com.:8080", "[2001:db8::1]"] {
            assert_eq!(request_challenge(host), key_authorization, "{host}");
        }
        assert_eq!(
            request_challenge("blog.example.com").0,
            403,
            "challenges for other hosts are not intercepted"
        );
        assert_eq!(curl(&["http://127.0.0.1:8080/alive"]).status, 200);
    });
}

#[test]
fn templates_and_haproxy_cfg_can_respond_to_challenges() {
    sandboxed(async || {
        let (_home, mut proxy) = Home::with_proxy().await;
        proxy
            .inspector()
            .certificates()
            .set_responder(Some(&responder("THUMB-2")));
        let config = |rules: &str| {
            format!(
                "defaults\n    mode http\n    timeout client 5s\n    timeout server 5s\n    timeout connect 5s\n\
                 frontend web\n    bind :8080\n    {rules}\n    http-request return status 404\n"
            )
        };
        let spec_with = |field: &str, rules: &str| {
            let text = config(rules).replace('\n', "\n  ");
            format!("{CERTIFICATES}{field}: |\n  {text}")
        };
        let lines = ACME_CHALLENGE_RULES.join("\n    ");
        for (revision, text) in [
            spec_with("template", "{{ acme }}"),
            spec_with("haproxy_cfg", &lines),
        ]
        .iter()
        .enumerate()
        {
            apply(&mut proxy, text, revision as u64 + 1).await;
            let key_authorization = (200, "to_k-en.THUMB-2".to_owned());
            assert_eq!(
                request_challenge("www.example.com"),
                key_authorization,
                "{text}"
            );
        }
        let without_rules = load(&spec_with("haproxy_cfg", "")).unwrap().spec;
        let error = proxy.render(&without_rules).unwrap_err().to_string();
        assert!(error.contains(ACME_CHALLENGE_RULES[0]), "{error}");
    });
}

#[test]
fn missing_port_80_listener_produces_warning() {
    sandboxed(async || {
        let (_home, proxy) = Home::with_proxy().await;
        let has_warning = async |text: &str| {
            let rendered = render_spec(&proxy, text);
            let warnings = proxy.inspector().check(&rendered).await.unwrap();
            warnings
                .iter()
                .any(|warning| warning.path == "certificates")
        };
        let text = format!("{CERTIFICATES}{SPEC}");
        assert!(has_warning(&text).await);
        assert!(!has_warning(&text.replace("port: 8080", "port: 80")).await);
    });
}

pub(crate) fn responder(thumbprint: &str) -> ChallengeResponder {
    ChallengeResponder {
        thumbprint: thumbprint.to_owned(),
        candidate_names: [].into(),
    }
}
