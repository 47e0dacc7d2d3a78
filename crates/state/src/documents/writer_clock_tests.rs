//! Tests of [`WriterClock`] under clock skew, late delivery and restarts. It estimates the current time on the leader
//! that wrote a document. A *checkpoint* is a reading that is saved across a restart. Times are in milliseconds.
//!
//! The last argument of `for_document`, like the argument of `checkpoint`, is the node's local wall-clock time.

use hafleet_model::{Digest, DocumentKind, Header, Revision, Term};

use super::*;

const MINUTE: i64 = 60_000;
/// The time at which the document was written, by the leader's clock.
const WRITTEN_AT: i64 = 1_800_000_000_000;

fn document() -> Document {
    let body = r#"{"version":1}"#;
    let header = Header {
        kind: DocumentKind::Overrides,
        id: RevisionId {
            revision: Revision::new(Term(1), 1),
            digest: Digest::of(body.as_bytes()),
        },
        parent: None,
        author: "ada (admin)".into(),
        comment: String::new(),
        written_at_ms: WRITTEN_AT,
        fleet_id: None,
        attachments: Vec::new(),
    };
    Document::new(header, body).unwrap()
}

async fn advance_minutes(minutes: i64) {
    let minutes = u64::try_from(minutes).unwrap();
    tokio::time::advance(Duration::from_secs(minutes * 60)).await;
}

#[tokio::test(start_paused = true)]
async fn clock_ignores_local_skew_and_syncs_only_once() {
    let two_hours_ahead = WRITTEN_AT + 120 * MINUTE;
    let mut clock = WriterClock::for_document(&document(), None, two_hours_ahead);
    assert_eq!(clock.now_ms(), WRITTEN_AT);
    advance_minutes(10).await;
    clock.sync(WRITTEN_AT + 10 * MINUTE);
    assert_eq!(clock.now_ms(), WRITTEN_AT + 10 * MINUTE);
    // A second sync is ignored, so a new leader or a jump of the leader's clock cannot change when overrides expire.
    clock.sync(WRITTEN_AT + 500 * MINUTE);
    assert_eq!(clock.now_ms(), WRITTEN_AT + 10 * MINUTE);
    let expiry = clock.instant_at(WRITTEN_AT + 60 * MINUTE).unwrap();
    assert_eq!(expiry, Instant::now() + Duration::from_secs(50 * 60));
}

#[tokio::test(start_paused = true)]
async fn leader_clock_determines_the_age_of_a_late_document() {
    let mut clock = WriterClock::for_document(&document(), None, 0);
    advance_minutes(1).await;
    clock.sync(WRITTEN_AT + 45 * MINUTE);
    assert_eq!(clock.now_ms(), WRITTEN_AT + 45 * MINUTE);
    // A leader whose clock is behind cannot reduce the document's age.
    let mut clock = WriterClock::for_document(&document(), None, 0);
    clock.sync(WRITTEN_AT - 45 * MINUTE);
    assert_eq!(clock.now_ms(), WRITTEN_AT);
}

#[tokio::test(start_paused = true)]
async fn elapsed_time_survives_restarts() {
    let document = document();
    let mut local_ms = 77 * MINUTE;
    let mut clock = WriterClock::for_document(&document, None, local_ms);
    // The local wall clock resets to 0 at each restart, and the `WriterClock` never syncs with a leader.
    for restart in 1..=10 {
        advance_minutes(5).await;
        let checkpoint = clock.checkpoint(local_ms + 5 * MINUTE).unwrap();
        let checkpoint = ClockCheckpoint::from_json(&checkpoint.to_json())
            .unwrap()
            .unwrap();
        local_ms = 0;
        clock = WriterClock::for_document(&document, Some(&checkpoint), local_ms);
        assert_eq!(clock.now_ms(), WRITTEN_AT + restart * 5 * MINUTE);
    }
}

#[tokio::test(start_paused = true)]
async fn downtime_is_the_smaller_of_the_local_and_leader_estimates() {
    let document = document();
    let checkpoint = WriterClock::for_document(&document, None, 0)
        .checkpoint(0)
        .unwrap();
    let downtime = |local_elapsed_ms, leader_elapsed_ms| {
        let mut clock = WriterClock::for_document(&document, Some(&checkpoint), local_elapsed_ms);
        clock.sync(WRITTEN_AT + leader_elapsed_ms);
        clock.now_ms() - WRITTEN_AT
    };
    assert_eq!(downtime(20 * MINUTE, 20 * MINUTE), 20 * MINUTE);
    assert_eq!(downtime(140 * MINUTE, 20 * MINUTE), 20 * MINUTE);
    assert_eq!(downtime(20 * MINUTE, 140 * MINUTE), 20 * MINUTE);
    assert_eq!(downtime(-5 * MINUTE, 20 * MINUTE), 0);
}

#[tokio::test(start_paused = true)]
async fn checkpoint_with_another_revision_or_format_version_is_ignored() {
    let document = document();
    let mut checkpoint = WriterClock::for_document(&document, None, 0)
        .checkpoint(0)
        .unwrap();
    checkpoint.revision_id.revision = Revision::new(Term(1), 2);
    checkpoint.reading_ms = 5;
    assert_eq!(
        WriterClock::for_document(&document, Some(&checkpoint), 0).now_ms(),
        WRITTEN_AT
    );
    checkpoint.version = 2;
    assert_eq!(
        ClockCheckpoint::from_json(&checkpoint.to_json()).unwrap(),
        None
    );
    assert!(ClockCheckpoint::from_json(b"{}").is_err());
}
