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
fn what_is_missing_foreign_or_for_other_names_is_due_and_the_rest_in_time() {
    let progress = Progress::default();
    let due = |present: Option<Present>| {
        progress.due(&order("a.example, b.example"), present.as_ref(), now())
    };
    assert_eq!(due(None), now());
    assert_eq!(due(Some(present("a.example"))), now());
    let by_hand = Present {
        directory: None,
        ..present("a.example b.example")
    };
    assert_eq!(due(Some(by_hand)), now());
    let wanted = Present {
        is_wanted: true,
        ..present("a.example b.example")
    };
    assert_eq!(due(Some(wanted)), now(), "a user requested a renewal");
    assert_eq!(
        due(Some(present("b.example a.example"))),
        now() + DAY * 59,
        "a third of the lifetime remains"
    );
}

#[test]
fn somebody_may_want_it_at_once_also_after_a_failure() {
    let mut progress = Progress::default();
    progress.failed(AcmeError::new(Kind::Refused, "no"), None, now());
    assert_eq!(progress.begin(now()), None);
    progress.ask();
    let own = present("a.example");
    assert_eq!(progress.due(&order("a.example"), Some(&own), now()), now());
    let manner = progress.begin(now()).unwrap();
    assert!(manner.rehearses, "an order after a failure uses staging first");
}

#[test]
fn an_order_that_was_corrected_is_tried_at_once() {
    let mut progress = Progress::default();
    progress.follow(&order("a.example"));
    progress.failed(AcmeError::new(Kind::Refused, "no"), None, now());
    progress.follow(&order("a.example"));
    assert_eq!(progress.begin(now()), None);
    progress.follow(&order("b.example"));
    assert!(progress.begin(now()).is_some());
}

#[test]
fn names_that_lead_elsewhere_cost_no_order_for_a_while() {
    let mut progress = Progress::default();
    let mut at = now();
    for _ in 0..10 {
        let manner = progress.begin(at).unwrap();
        assert!(manner.looks && !manner.rehearses);
        progress.is_elsewhere("elsewhere".to_owned(), at);
        assert_eq!(progress.begin(at), None);
        at += MINUTE;
    }
    let manner = progress.begin(at).unwrap();
    assert!(!manner.looks && manner.rehearses);
}

#[test]
fn an_issuer_that_wants_to_be_left_alone_is() {
    let mut progress = Progress::default();
    let later = now() + DAY * 3;
    let mut error = AcmeError::new(Kind::Refused, "too many");
    error.retry_after = Some(later);
    progress.failed(error, None, now());
    assert_eq!(progress.begin(later - MINUTE), None);
    assert!(progress.begin(later).is_some());
}

#[test]
fn a_lack_is_told_when_it_lasts() {
    let mut progress = Progress::default();
    let own = present("a.example");
    progress.failed(AcmeError::new(Kind::Refused, "no"), Some(&own), now());
    let lack = |present, after| progress.lack(present, now() + after);
    assert_eq!(lack(None, MINUTE * 9), None);
    assert_eq!(lack(None, MINUTE * 10), Some(Lack::Missing));
    assert_eq!(lack(Some(&own), DAY - MINUTE), None);
    assert_eq!(lack(Some(&own), DAY), Some(Lack::Late));
    assert_eq!(lack(Some(&own), DAY * 90), Some(Lack::Missing));
}

#[test]
fn an_issuer_that_waits_for_a_person_is_asked_once_until_one_wants_it() {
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
fn an_issuer_that_is_down_for_a_month_is_asked_daily_and_told_of_after_a_day() {
    // It has 30 days left, as when it is due.
    let mut own = present("a.example");
    own.validity.from = now() - DAY * 60;
    own.validity.until = now() + DAY * 30;
    let order = order("a.example");
    let mut progress = Progress::default();
    let (mut attempts, mut told) = (0, None);
    for minute in 0..30 * 24 * 60 {
        let at = now() + MINUTE * minute;
        if progress.due(&order, Some(&own), at) <= at && progress.begin(at).is_some() {
            attempts += 1;
            let down = AcmeError::new(Kind::Unreachable, "no answer");
            progress.failed(down, Some(&own), at);
        }
        let lack = progress.lack(Some(&own), at);
        assert_ne!(lack, Some(Lack::Missing), "the old certificate is still valid");
        told = told.or(lack.map(|_| minute));
    }
    assert_eq!(told, Some(24 * 60));
    assert!((30..40).contains(&attempts), "{attempts}");
    progress.succeeded();
    assert_eq!(progress.lack(Some(&own), now() + DAY * 30), None);
}
