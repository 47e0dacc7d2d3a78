//! Certificate orders against a real ACME CA (Pebble) and a failing one, without a fleet.

use std::io::{BufRead as _, BufReader, Write as _};
use std::net::{Ipv4Addr, TcpListener};

use hafleet_acme::{
    AcmeError, AcmeErrorKind, CaClient, ChallengeRecord, OrderHooks, OrderRequest, new_account,
};
use hafleet_identity::{Bundle, ExternalTrust};
use hafleet_model::secrets::{AccountBinding, Confidential};
use hafleet_model::spec::{CertificateKey, Challenge};
use hafleet_tests::Namespace;
use hafleet_tests::failing_acme::{
    FailingAcmeCa, RATE_LIMIT_DETAIL, RETRY_AFTER_SECS, UNPAUSE_URL,
};
use hafleet_tests::pebble::{EAB_CREDENTIALS, Pebble};
use hafleet_tests::scratch::ScratchDir;
use jiff::Timestamp;

/// Order hooks that do nothing, because the HTTP-01 responder is stateless.
struct NoopHooks;

impl OrderHooks for NoopHooks {
    async fn publish_challenges(&self, records: &[ChallengeRecord]) -> Result<(), AcmeError> {
        assert_eq!(records, []);
        Ok(())
    }

    async fn before_finalize(&self) -> Result<(), AcmeError> {
        Ok(())
    }
}

/// Responds to HTTP-01 challenges for the account with `thumbprint`, as the fleet's HAProxy does.
fn serve_http_challenges(listener: &TcpListener, thumbprint: &str) {
    for stream in listener.incoming() {
        let mut stream = stream.unwrap();
        let mut lines = BufReader::new(stream.try_clone().unwrap()).lines();
        let request_line = lines.next().unwrap().unwrap_or_default();
        lines
            .take_while(|line| line.as_ref().is_ok_and(|line| !line.is_empty()))
            .count();
        // The request line is `GET /.well-known/acme-challenge/TOKEN HTTP/1.1`.
        let token = request_line.split(['/', ' ']).nth(4).unwrap_or_default();
        let key_authorization = format!("{token}.{thumbprint}");
        let head = "HTTP/1.1 200 OK\r\nConnection: close\r\nContent-Length";
        let _ = write!(
            stream,
            "{head}: {}\r\n\r\n{key_authorization}",
            key_authorization.len()
        );
    }
}

fn order_for(name: &str) -> OrderRequest {
    OrderRequest {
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
    let (namespace, scratch) = (Namespace::new("issuer"), ScratchDir::new());
    let pebble_env = [("PEBBLE_WFE_NONCEREJECT", "50"), ("PEBBLE_AUTHZREUSE", "0")];
    let pebble = Pebble::start_with_eab(&namespace, Ipv4Addr::LOCALHOST, &scratch, &pebble_env);
    let mut account = new_account().unwrap();
    let thumbprint = account.thumbprint.clone();
    namespace.spawn_thread(move || {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 80)).unwrap();
        serve_http_challenges(&listener, &thumbprint);
    });
    let scenario = async {
        let trust = ExternalTrust::from_pem(pebble.ca_pem(), "pebble.pem").unwrap();
        let directory = pebble.directory_url();
        let without_binding = CaClient::connect(&directory, &trust, &account, None).await;
        let error = without_binding.err().unwrap();
        assert!(error.message.contains("externalAccountBinding"), "{error}");

        let registration = account.registrations.entry(directory.clone()).or_default();
        registration.binding = Some(AccountBinding {
            key_id: EAB_CREDENTIALS.0.to_owned(),
            hmac_key: Confidential::new(EAB_CREDENTIALS.1),
        });
        let ca = CaClient::connect(&directory, &trust, &account, None).await;
        let ca = ca.unwrap();
        let first = ca
            .obtain(&order_for("127.0.0.1"), &NoopHooks)
            .await
            .unwrap();
        let bundle = Bundle::read([first.expose()]).unwrap();
        assert_eq!(bundle.leaf().names, ["127.0.0.1"]);
        let (window, _) = ca.renewal_window(first.expose()).await.unwrap().unwrap();
        assert!(bundle.leaf().not_before < window.start && window.end < bundle.leaf().not_after);
        let renewal = OrderRequest {
            replaces: Some(first.clone()),
            key: CertificateKey::Rsa,
            ..order_for("127.0.0.1")
        };
        let second = ca.obtain(&renewal, &NoopHooks).await.unwrap();
        let second = Bundle::read([second.expose()]).unwrap();
        assert_eq!(second.leaf().key, "RSA 2048");
        let unreachable_name = ca.obtain(&order_for("127.0.0.2"), &NoopHooks).await;
        let error = unreachable_name.unwrap_err();
        assert_eq!(error.kind, AcmeErrorKind::ChallengeFailed, "{error}");
        assert!(error.message.contains("127.0.0.2"), "{error}");

        // The second iteration simulates a leader that died before it recorded that the CA has the new key.
        account.registrations.get_mut(&directory).unwrap().account =
            Some(ca.account_url().to_owned());
        account.rotate_key(new_account().unwrap());
        for _ in 0..2 {
            let reopened = CaClient::connect(&directory, &trust, &account, None).await;
            let reopened = reopened.unwrap();
            assert_eq!(
                reopened.account_url(),
                ca.account_url(),
                "the account is unchanged"
            );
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
    let failing_ca = FailingAcmeCa::start(&namespace, Ipv4Addr::LOCALHOST);
    let account = new_account().unwrap();
    let order_error = async |failure_mode: &str| {
        let trust = ExternalTrust::from_pem(failing_ca.ca_pem(), "refusing.pem").unwrap();
        let directory = failing_ca.directory_url(failure_mode);
        match CaClient::connect(&directory, &trust, &account, None).await {
            Ok(ca) => ca
                .obtain(&order_for("127.0.0.1"), &NoopHooks)
                .await
                .unwrap_err(),
            Err(error) => error,
        }
    };
    let scenario = async {
        // (the CA's failure mode, error kind, part of the message, whether the error has a retry time)
        let cases = [
            ("busy", AcmeErrorKind::Unreachable, "503", true),
            (
                "page",
                AcmeErrorKind::Unreachable,
                "is not an ACME directory",
                false,
            ),
            ("limited", AcmeErrorKind::Rejected, RATE_LIMIT_DETAIL, true),
        ];
        for (directory, failure_mode, message, has_retry_after) in cases {
            let error = order_error(directory).await;
            assert_eq!(error.kind, failure_mode, "{directory}: {error}");
            assert!(error.message.contains(message), "{directory}: {error}");
            let remaining = error
                .retry_after
                .map(|at| at.duration_since(Timestamp::now()));
            let is_expected_delay = remaining.is_some_and(|remaining| {
                (RETRY_AFTER_SECS - 60..=RETRY_AFTER_SECS).contains(&remaining.as_secs())
            });
            assert_eq!(
                is_expected_delay, has_retry_after,
                "{directory}: {remaining:?}"
            );
        }
        let paused = order_error("paused").await;
        assert_eq!(paused.link.as_deref(), Some(UNPAUSE_URL), "{paused}");
        assert_eq!(paused.retry_after, Some(Timestamp::MAX));
    };
    namespace.run(|| tokio::runtime::Runtime::new().unwrap().block_on(scenario));
}
