//! Tests when certificates are ordered, retried and reported.
use hafleet_model::spec;

use super::*;

const DAY: SignedDuration = SignedDuration::from_hours(24);
const MINUTE: SignedDuration = SignedDuration::from_mins(1);

fn order(names: &str) -> CertificateOrder {
    let text = format!("version: 1\ncertificates: [{{names: [{names}]}}]");
    spec::load(&text).unwrap().spec.certificates.remove(0)
}

fn now() -> Timestamp {
    Timestamp::from_second(1_800_000_000).unwrap()
}

/// Returns a 90-day certificate for the space-separated `names`, which the default CA issued a day ago.
fn stored_certificate(names: &str) -> StoredCertificate {
    let issuer = &order("a.example").issuers[0];
    StoredCertificate {
        validity: Validity {
            not_before: now() - DAY,
            not_after: now() + DAY * 89,
        },
        names: names.split(' ').map(str::to_owned).collect(),
        sha256: String::new(),
        directory: Some(issuer.directory().to_owned()),
        is_compromised: false,
        is_renewal_requested: false,
    }
}

#[test]
fn missing_uploaded_or_mismatched_certificate_is_due_immediately() {
    let progress = Progress::default();
    let due = |stored: Option<StoredCertificate>| {
        progress.due_at(&order("a.example, b.example"), stored.as_ref(), now())
    };
    assert_eq!(due(None), now());
    assert_eq!(due(Some(stored_certificate("a.example"))), now());
    let uploaded = StoredCertificate {
        directory: None,
        ..stored_certificate("a.example b.example")
    };
    assert_eq!(due(Some(uploaded)), now());
    let requested = StoredCertificate {
        is_renewal_requested: true,
        ..stored_certificate("a.example b.example")
    };
    assert_eq!(due(Some(requested)), now(), "a user requested a renewal");
    assert_eq!(
        due(Some(stored_certificate("b.example a.example"))),
        now() + DAY * 59,
        "a third of the lifetime remains"
    );
}

#[test]
fn renewal_request_cancels_backoff() {
    let mut progress = Progress::default();
    progress.record_failure(AcmeError::new(AcmeErrorKind::Rejected, "no"), None, now());
    assert_eq!(progress.start_options(now()), None);
    progress.request_renewal();
    let stored = stored_certificate("a.example");
    assert_eq!(
        progress.due_at(&order("a.example"), Some(&stored), now()),
        now()
    );
    let options = progress.start_options(now()).unwrap();
    assert!(
        options.staging_first,
        "an order after a failure uses staging first"
    );
}

#[test]
fn changed_order_cancels_backoff() {
    let mut progress = Progress::default();
    progress.set_order(&order("a.example"));
    progress.record_failure(AcmeError::new(AcmeErrorKind::Rejected, "no"), None, now());
    progress.set_order(&order("a.example"));
    assert_eq!(progress.start_options(now()), None);
    progress.set_order(&order("b.example"));
    assert!(progress.start_options(now()).is_some());
}

#[test]
fn failing_preflight_is_skipped_after_ten_minutes() {
    let mut progress = Progress::default();
    let mut at = now();
    for _ in 0..10 {
        let options = progress.start_options(at).unwrap();
        assert!(options.preflight && !options.staging_first);
        progress.record_preflight_failure("elsewhere".to_owned(), at);
        assert_eq!(progress.start_options(at), None);
        at += MINUTE;
    }
    let options = progress.start_options(at).unwrap();
    assert!(!options.preflight && options.staging_first);
}

#[test]
fn retry_after_is_respected() {
    let mut progress = Progress::default();
    let later = now() + DAY * 3;
    let mut error = AcmeError::new(AcmeErrorKind::Rejected, "too many");
    error.retry_after = Some(later);
    progress.record_failure(error, None, now());
    assert_eq!(progress.start_options(later - MINUTE), None);
    assert!(progress.start_options(later).is_some());
}

#[test]
fn problem_is_reported_after_grace_period() {
    let mut progress = Progress::default();
    let stored = stored_certificate("a.example");
    progress.record_failure(
        AcmeError::new(AcmeErrorKind::Rejected, "no"),
        Some(&stored),
        now(),
    );
    let problem = |certificate, after| progress.problem(certificate, now() + after);
    assert_eq!(problem(None, MINUTE * 9), None);
    assert_eq!(problem(None, MINUTE * 10), Some(OrderProblem::Missing));
    assert_eq!(problem(Some(&stored), DAY - MINUTE), None);
    assert_eq!(problem(Some(&stored), DAY), Some(OrderProblem::Overdue));
    assert_eq!(
        problem(Some(&stored), DAY * 90),
        Some(OrderProblem::Missing)
    );
}

#[test]
fn paused_account_is_retried_only_on_request() {
    let mut progress = Progress::default();
    let mut paused = AcmeError::new(AcmeErrorKind::Rejected, "paused");
    paused.retry_after = Some(Timestamp::MAX);
    paused.link = Some("https://portal.example/unpause".to_owned());
    progress.record_failure(paused, None, now());
    assert_eq!(progress.start_options(now() + DAY * 365), None);
    assert_eq!(progress.next_attempt(), None, "no retry is scheduled");
    progress.request_renewal();
    assert!(progress.start_options(now()).is_some());
}

#[test]
fn ca_outage_is_retried_daily_and_reported_after_a_day() {
    // The certificate has 30 days left, so its renewal has just become due.
    let mut stored = stored_certificate("a.example");
    stored.validity.not_before = now() - DAY * 60;
    stored.validity.not_after = now() + DAY * 30;
    let order = order("a.example");
    let mut progress = Progress::default();
    let (mut attempts, mut reported_at) = (0, None);
    for minute in 0..30 * 24 * 60 {
        let at = now() + MINUTE * minute;
        if progress.due_at(&order, Some(&stored), at) <= at && progress.start_options(at).is_some()
        {
            attempts += 1;
            let down = AcmeError::new(AcmeErrorKind::Unreachable, "no answer");
            progress.record_failure(down, Some(&stored), at);
        }
        let problem = progress.problem(Some(&stored), at);
        assert_ne!(
            problem,
            Some(OrderProblem::Missing),
            "the old certificate is still valid"
        );
        reported_at = reported_at.or(problem.map(|_| minute));
    }
    assert_eq!(reported_at, Some(24 * 60));
    assert!((30..40).contains(&attempts), "{attempts}");
    progress.record_success();
    assert_eq!(progress.problem(Some(&stored), now() + DAY * 30), None);
}
