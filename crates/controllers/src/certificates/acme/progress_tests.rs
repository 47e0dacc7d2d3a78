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

fn present(names: &str) -> Present {
    let issuer = &order("a.example").issuers[0];
    Present {
        validity: Validity {
            from: now() - DAY,
            until: now() + DAY * 89,
        },
        names: names.split(' ').map(str::to_owned).collect(),
        sha256: String::new(),
        directory: Some(issuer.directory().to_owned()),
        is_exposed: false,
        is_wanted: false,
    }
}

#[test]
fn missing_uploaded_or_mismatched_certificate_is_due_immediately() {
    let progress = Progress::default();
    let due = |stored: Option<Present>| {
        progress.due(&order("a.example, b.example"), stored.as_ref(), now())
    };
    assert_eq!(due(None), now());
    assert_eq!(due(Some(present("a.example"))), now());
    let uploaded = Present {
        directory: None,
        ..present("a.example b.example")
    };
    assert_eq!(due(Some(uploaded)), now());
    let requested = Present {
        is_wanted: true,
        ..present("a.example b.example")
    };
    assert_eq!(due(Some(requested)), now(), "a user requested a renewal");
    assert_eq!(
        due(Some(present("b.example a.example"))),
        now() + DAY * 59,
        "a third of the lifetime remains"
    );
}

#[test]
fn renewal_request_cancels_backoff() {
    let mut progress = Progress::default();
    progress.failed(AcmeError::new(Kind::Refused, "no"), None, now());
    assert_eq!(progress.begin(now()), None);
    progress.ask();
    let stored = present("a.example");
    assert_eq!(progress.due(&order("a.example"), Some(&stored), now()), now());
    let options = progress.begin(now()).unwrap();
    assert!(options.rehearses, "an order after a failure uses staging first");
}

#[test]
fn changed_order_cancels_backoff() {
    let mut progress = Progress::default();
    progress.follow(&order("a.example"));
    progress.failed(AcmeError::new(Kind::Refused, "no"), None, now());
    progress.follow(&order("a.example"));
    assert_eq!(progress.begin(now()), None);
    progress.follow(&order("b.example"));
    assert!(progress.begin(now()).is_some());
}

#[test]
fn failing_preflight_is_skipped_after_ten_minutes() {
    let mut progress = Progress::default();
    let mut at = now();
    for _ in 0..10 {
        let options = progress.begin(at).unwrap();
        assert!(options.looks && !options.rehearses);
        progress.is_elsewhere("elsewhere".to_owned(), at);
        assert_eq!(progress.begin(at), None);
        at += MINUTE;
    }
    let options = progress.begin(at).unwrap();
    assert!(!options.looks && options.rehearses);
}

#[test]
fn retry_after_is_respected() {
    let mut progress = Progress::default();
    let later = now() + DAY * 3;
    let mut error = AcmeError::new(Kind::Refused, "too many");
    error.retry_after = Some(later);
    progress.failed(error, None, now());
    assert_eq!(progress.begin(later - MINUTE), None);
    assert!(progress.begin(later).is_some());
}

#[test]
fn problem_is_reported_after_grace_period() {
    let mut progress = Progress::default();
    let stored = present("a.example");
    progress.failed(AcmeError::new(Kind::Refused, "no"), Some(&stored), now());
    let problem = |certificate, after| progress.lack(certificate, now() + after);
    assert_eq!(problem(None, MINUTE * 9), None);
    assert_eq!(problem(None, MINUTE * 10), Some(Lack::Missing));
    assert_eq!(problem(Some(&stored), DAY - MINUTE), None);
    assert_eq!(problem(Some(&stored), DAY), Some(Lack::Late));
    assert_eq!(problem(Some(&stored), DAY * 90), Some(Lack::Missing));
}

#[test]
fn paused_account_is_retried_only_on_request() {
    let mut progress = Progress::default();
    let mut paused = AcmeError::new(Kind::Refused, "paused");
    paused.retry_after = Some(Timestamp::MAX);
    paused.link = Some("https://portal.example/unpause".to_owned());
    progress.failed(paused, None, now());
    assert_eq!(progress.begin(now() + DAY * 365), None);
    assert_eq!(progress.next_attempt(), None, "no retry is scheduled");
    progress.ask();
    assert!(progress.begin(now()).is_some());
}

#[test]
fn ca_outage_is_retried_daily_and_reported_after_a_day() {
    // The certificate has 30 days left, so its renewal has just become due.
    let mut stored = present("a.example");
    stored.validity.from = now() - DAY * 60;
    stored.validity.until = now() + DAY * 30;
    let order = order("a.example");
    let mut progress = Progress::default();
    let (mut attempts, mut reported_at) = (0, None);
    for minute in 0..30 * 24 * 60 {
        let at = now() + MINUTE * minute;
        if progress.due(&order, Some(&stored), at) <= at && progress.begin(at).is_some() {
            attempts += 1;
            let down = AcmeError::new(Kind::Unreachable, "no answer");
            progress.failed(down, Some(&stored), at);
        }
        let problem = progress.lack(Some(&stored), at);
        assert_ne!(problem, Some(Lack::Missing), "the old certificate is still valid");
        reported_at = reported_at.or(problem.map(|_| minute));
    }
    assert_eq!(reported_at, Some(24 * 60));
    assert!((30..40).contains(&attempts), "{attempts}");
    progress.succeeded();
    assert_eq!(progress.lack(Some(&stored), now() + DAY * 30), None);
}
