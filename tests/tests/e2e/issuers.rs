//! Certificate orders against a real ACME CA (Pebble) and a failing one, without a fleet.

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

/// Order hooks that do nothing, because the HTTP-01 responder is stateless.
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

/// Responds to HTTP-01 challenges for the account with `thumbprint`, as the fleet's HAProxy does.
fn answer(listener: &TcpListener, thumbprint: &str) {
    for stream in listener.incoming() {
        let mut stream = stream.unwrap();
        let mut lines = BufReader::new(stream.try_clone().unwrap()).lines();
        let request_line = lines.next().unwrap().unwrap_or_default();
        lines
            .take_while(|line| line.as_ref().is_ok_and(|line| !line.is_empty()))
            .count();
        let token = request_line.split(['/', ' ']).nth(4).unwrap_or_default();
        let key_authorization = format!("{token}.{thumbprint}");
        let head = "HTTP/1.1 200 OK\r\nConnection: close\r\nContent-Length";
        let _ = write!(stream, "{head}: {}\r\n\r\n{key_authorization}", key_authorization.len());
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
fn bound_account_orders_and_rolls_its_key_despite_rejected_nonces() {
    let (namespace, scratch) = (Namespace::new("issuer"), Scratch::new());
    let pebble_env = [("PEBBLE_WFE_NONCEREJECT", "50"), ("PEBBLE_AUTHZREUSE", "0")];
    let pebble = Pebble::start_for_customers(&namespace, Ipv4Addr::LOCALHOST, &scratch, &pebble_env);
    let mut account = new_account().unwrap();
    let thumbprint = account.thumbprint.clone();
    namespace.thread(move || {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 80)).unwrap();
        answer(&listener, &thumbprint);
    });
    let scenario = async {
        let trust = WebTrust::of(pebble.authority(), "pebble.pem").unwrap();
        let directory = pebble.directory();
        let unbound = Issuer::open(&directory, &trust, &account, None).await;
        let error = unbound.err().unwrap();
        assert!(error.words.contains("externalAccountBinding"), "{error}");

        let registration = account.issuers.entry(directory.clone()).or_default();
        registration.binding = Some(AccountBinding {
            key_id: CUSTOMER.0.to_owned(),
            hmac_key: Confidential::new(CUSTOMER.1),
        });
        let ca = Issuer::open(&directory, &trust, &account, None).await;
        let ca = ca.unwrap();
        let first = ca.obtain(&wanted("127.0.0.1"), &Nothing).await.unwrap();
        let bundle = Bundle::read([first.expose()]).unwrap();
        assert_eq!(bundle.leaf().names, ["127.0.0.1"]);
        let (window, _) = ca.window(first.expose()).await.unwrap().unwrap();
        assert!(bundle.leaf().not_before < window.start && window.end < bundle.leaf().not_after);
        let renewal = Wanted {
            replaces: Some(first.clone()),
            key: CertificateKey::Rsa,
            ..wanted("127.0.0.1")
        };
        let second = ca.obtain(&renewal, &Nothing).await.unwrap();
        let second = Bundle::read([second.expose()]).unwrap();
        assert_eq!(second.leaf().key, "RSA 2048");
        let unreachable_name = ca.obtain(&wanted("127.0.0.2"), &Nothing).await;
        let error = unreachable_name.unwrap_err();
        assert_eq!(error.kind, Kind::Unproven, "{error}");
        assert!(error.words.contains("127.0.0.2"), "{error}");

        // The second iteration simulates a leader that died before it recorded that the CA has the new key.
        account.issuers.get_mut(&directory).unwrap().account = Some(ca.account().to_owned());
        account.take_key(new_account().unwrap());
        for _ in 0..2 {
            let reopened = Issuer::open(&directory, &trust, &account, None).await;
            let reopened = reopened.unwrap();
            assert_eq!(reopened.account(), ca.account(), "the account is unchanged");
            reopened.revoke(first.expose()).await.unwrap();
        }
        let with_old_key = ca.revoke(first.expose()).await;
        assert!(with_old_key.is_err(), "the old key is no longer valid");
    };
    namespace.run(|| tokio::runtime::Runtime::new().unwrap().block_on(scenario));
}

#[test]
#[ignore = "needs root"]
fn ca_failures_are_classified_with_their_retry_time() {
    let namespace = Namespace::new("issuer");
    let failing_ca = Refusing::start(&namespace, Ipv4Addr::LOCALHOST);
    let account = new_account().unwrap();
    let order_error = async |kind: &str| {
        let trust = WebTrust::of(failing_ca.authority(), "refusing.pem").unwrap();
        let directory = failing_ca.directory(kind);
        match Issuer::open(&directory, &trust, &account, None).await {
            Ok(ca) => ca
                .obtain(&wanted("127.0.0.1"), &Nothing)
                .await
                .unwrap_err(),
            Err(error) => error,
        }
    };
    let scenario = async {
        let cases = [
            ("busy", Kind::Unreachable, "503", true),
            ("page", Kind::Unreachable, "no issuer's directory", false),
            ("limited", Kind::Refused, LIMITED, true),
        ];
        for (directory, kind, message, has_retry_after) in cases {
            let error = order_error(directory).await;
            assert_eq!(error.kind, kind, "{directory}: {error}");
            assert!(error.words.contains(message), "{directory}: {error}");
            let remaining = error
                .retry_after
                .map(|at| at.duration_since(Timestamp::now()));
            let is_expected_delay =
                remaining.is_some_and(|remaining| (LEFT_ALONE - 60..=LEFT_ALONE).contains(&remaining.as_secs()));
            assert_eq!(is_expected_delay, has_retry_after, "{directory}: {remaining:?}");
        }
        let paused = order_error("paused").await;
        assert_eq!(paused.link.as_deref(), Some(WAY_OUT), "{paused}");
        assert_eq!(paused.retry_after, Some(Timestamp::MAX));
    };
    namespace.run(|| tokio::runtime::Runtime::new().unwrap().block_on(scenario));
}
