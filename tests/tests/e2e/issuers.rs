//! Orders at a real issuer, without a fleet.

use std::io::{BufRead as _, BufReader, Write as _};
use std::net::{Ipv4Addr, TcpListener};

use hafleet_acme::{AcmeError, Issuer, Kind, Proof, Steps, Wanted, new_account};
use hafleet_identity::{Bundle, WebTrust};
use hafleet_model::secrets::{AccountBinding, Confidential};
use hafleet_model::spec::{CertificateKey, Challenge};
use hafleet_tests::Namespace;
use hafleet_tests::pebble::{CUSTOMER, Pebble};
use hafleet_tests::refusing::{LEFT_ALONE, LIMITED, Refusing, WAY_OUT};
use hafleet_tests::scratch::Scratch;
use jiff::Timestamp;

struct Nothing;

impl Steps for Nothing {
    async fn prove(&self, proofs: &[Proof]) -> Result<(), AcmeError> {
        assert_eq!(proofs, []);
        Ok(())
    }

    async fn may_finish(&self) -> Result<(), AcmeError> {
        Ok(())
    }
}

/// Answers issuers for the account with this thumbprint, as HAProxies do.
fn answer(listener: &TcpListener, thumbprint: &str) {
    for stream in listener.incoming() {
        let mut stream = stream.unwrap();
        let mut lines = BufReader::new(stream.try_clone().unwrap()).lines();
        let first = lines.next().unwrap().unwrap_or_default();
        lines
            .take_while(|line| line.as_ref().is_ok_and(|line| !line.is_empty()))
            .count();
        let token = first.split(['/', ' ']).nth(4).unwrap_or_default();
        let answer = format!("{token}.{thumbprint}");
        let head = "HTTP/1.1 200 OK\r\nConnection: close\r\nContent-Length";
        let _ = write!(stream, "{head}: {}\r\n\r\n{answer}", answer.len());
    }
}

fn wanted(name: &str) -> Wanted {
    Wanted {
        names: vec![name.to_owned()],
        challenge: Challenge::Http,
        key: CertificateKey::Ecdsa,
        profile: None,
        replaces: None,
    }
}

#[test]
#[ignore = "needs root"]
fn a_customer_gets_certificates_and_another_key_though_nonces_are_refused() {
    let (namespace, scratch) = (Namespace::new("issuer"), Scratch::new());
    let often = [("PEBBLE_WFE_NONCEREJECT", "50"), ("PEBBLE_AUTHZREUSE", "0")];
    let pebble = Pebble::start_for_customers(&namespace, Ipv4Addr::LOCALHOST, &scratch, &often);
    let mut account = new_account().unwrap();
    let thumbprint = account.thumbprint.clone();
    namespace.thread(move || {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 80)).unwrap();
        answer(&listener, &thumbprint);
    });
    let work = async {
        let trust = WebTrust::of(pebble.authority(), "pebble.pem").unwrap();
        let directory = pebble.directory();
        let stranger = Issuer::open(&directory, &trust, &account, None).await;
        let error = stranger.err().unwrap();
        assert!(error.words.contains("externalAccountBinding"), "{error}");

        let known = account.issuers.entry(directory.clone()).or_default();
        known.binding = Some(AccountBinding {
            key_id: CUSTOMER.0.to_owned(),
            hmac_key: Confidential::new(CUSTOMER.1),
        });
        let issuer = Issuer::open(&directory, &trust, &account, None).await;
        let issuer = issuer.unwrap();
        let first = issuer.obtain(&wanted("127.0.0.1"), &Nothing).await.unwrap();
        let bundle = Bundle::read([first.expose()]).unwrap();
        assert_eq!(bundle.leaf().names, ["127.0.0.1"]);
        let (window, _) = issuer.window(first.expose()).await.unwrap().unwrap();
        assert!(bundle.leaf().not_before < window.start && window.end < bundle.leaf().not_after);
        let renewed = Wanted {
            replaces: Some(first.clone()),
            key: CertificateKey::Rsa,
            ..wanted("127.0.0.1")
        };
        let second = issuer.obtain(&renewed, &Nothing).await.unwrap();
        let second = Bundle::read([second.expose()]).unwrap();
        assert_eq!(second.leaf().key, "RSA 2048");
        let nowhere = issuer.obtain(&wanted("127.0.0.2"), &Nothing).await;
        let error = nowhere.unwrap_err();
        assert_eq!(error.kind, Kind::Unproven, "{error}");
        assert!(error.words.contains("127.0.0.2"), "{error}");

        // The second time as after a leader that died before it could say that the issuer knows the key.
        account.issuers.get_mut(&directory).unwrap().account = Some(issuer.account().to_owned());
        account.take_key(new_account().unwrap());
        for _ in 0..2 {
            let again = Issuer::open(&directory, &trust, &account, None).await;
            let again = again.unwrap();
            assert_eq!(again.account(), issuer.account(), "the account is unchanged");
            again.revoke(first.expose()).await.unwrap();
        }
        let former = issuer.revoke(first.expose()).await;
        assert!(former.is_err(), "the old key is no longer valid");
    };
    namespace.run(|| tokio::runtime::Runtime::new().unwrap().block_on(work));
}

#[test]
#[ignore = "needs root"]
fn who_issues_nothing_is_understood_and_left_alone() {
    let namespace = Namespace::new("issuer");
    let refusing = Refusing::start(&namespace, Ipv4Addr::LOCALHOST);
    let account = new_account().unwrap();
    let refusal = async |kind: &str| {
        let trust = WebTrust::of(refusing.authority(), "refusing.pem").unwrap();
        let directory = refusing.directory(kind);
        match Issuer::open(&directory, &trust, &account, None).await {
            Ok(issuer) => issuer
                .obtain(&wanted("127.0.0.1"), &Nothing)
                .await
                .unwrap_err(),
            Err(error) => error,
        }
    };
    let work = async {
        let cases = [
            ("busy", Kind::Unreachable, "503", true),
            ("page", Kind::Unreachable, "no issuer's directory", false),
            ("limited", Kind::Refused, LIMITED, true),
        ];
        for (directory, kind, words, says_when) in cases {
            let error = refusal(directory).await;
            assert_eq!(error.kind, kind, "{directory}: {error}");
            assert!(error.words.contains(words), "{directory}: {error}");
            let left = error
                .retry_after
                .map(|at| at.duration_since(Timestamp::now()));
            let is_long =
                left.is_some_and(|left| (LEFT_ALONE - 60..=LEFT_ALONE).contains(&left.as_secs()));
            assert_eq!(is_long, says_when, "{directory}: {left:?}");
        }
        let paused = refusal("paused").await;
        assert_eq!(paused.link.as_deref(), Some(WAY_OUT), "{paused}");
        assert_eq!(paused.retry_after, Some(Timestamp::MAX));
    };
    namespace.run(|| tokio::runtime::Runtime::new().unwrap().block_on(work));
}
