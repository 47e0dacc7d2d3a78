use hafleet_model::{Digest, DocumentKind, Header, Revision, Term};

use super::*;

const MINUTE: i64 = 60_000;
/// When the document was written, by the leader's clock.
const WRITTEN: i64 = 1_800_000_000_000;

fn document() -> Document {
    let body = r#"{"version":1}"#;
    let header = Header {
        kind: DocumentKind::Overrides,
        stamp: Stamp {
            revision: Revision::new(Term(1), 1),
            digest: Digest::of(body.as_bytes()),
        },
        parent: None,
        author: "ada (admin)".into(),
        comment: String::new(),
        written_at_ms: WRITTEN,
        origin: None,
        kept: Vec::new(),
    };
    Document::new(header, body).unwrap()
}

async fn pass(minutes: i64) {
    let minutes = u64::try_from(minutes).unwrap();
    tokio::time::advance(Duration::from_secs(minutes * 60)).await;
}

#[tokio::test(start_paused = true)]
async fn what_comes_at_once_counts_from_then_on_whatever_the_wall_clock_says() {
    let two_hours_ahead = WRITTEN + 120 * MINUTE;
    let mut clock = WriterClock::of(&document(), None, two_hours_ahead);
    assert_eq!(clock.now_ms(), WRITTEN);
    pass(10).await;
    clock.set_by(WRITTEN + 10 * MINUTE);
    assert_eq!(clock.now_ms(), WRITTEN + 10 * MINUTE);
    // The leader's clock is set, or another node leads.
    clock.set_by(WRITTEN + 500 * MINUTE);
    assert_eq!(clock.now_ms(), WRITTEN + 10 * MINUTE);
    let end = clock.moment(WRITTEN + 60 * MINUTE).unwrap();
    assert_eq!(end, Instant::now() + Duration::from_secs(50 * 60));
}

#[tokio::test(start_paused = true)]
async fn what_comes_late_is_as_old_as_the_leaders_clock_says() {
    let mut clock = WriterClock::of(&document(), None, 0);
    pass(1).await;
    clock.set_by(WRITTEN + 45 * MINUTE);
    assert_eq!(clock.now_ms(), WRITTEN + 45 * MINUTE);
    // One that is behind cannot make it younger.
    let mut clock = WriterClock::of(&document(), None, 0);
    clock.set_by(WRITTEN - 45 * MINUTE);
    assert_eq!(clock.now_ms(), WRITTEN);
}

#[tokio::test(start_paused = true)]
async fn a_restart_takes_no_time_away_that_was_counted() {
    let document = document();
    let mut own = 77 * MINUTE;
    let mut clock = WriterClock::of(&document, None, own);
    // The wall clock begins anew at each start, and nobody leads.
    for start in 1..=10 {
        pass(5).await;
        let note = clock.note(own + 5 * MINUTE).unwrap();
        let note = Note::read(&note.bytes()).unwrap().unwrap();
        own = 0;
        clock = WriterClock::of(&document, Some(&note), own);
        assert_eq!(clock.now_ms(), WRITTEN + start * 5 * MINUTE);
    }
}

#[tokio::test(start_paused = true)]
async fn the_time_away_is_the_shorter_of_what_two_clocks_say() {
    let document = document();
    let note = WriterClock::of(&document, None, 0).note(0).unwrap();
    let after = |own_ms, leader_ms| {
        let mut clock = WriterClock::of(&document, Some(&note), own_ms);
        clock.set_by(WRITTEN + leader_ms);
        clock.now_ms() - WRITTEN
    };
    assert_eq!(after(20 * MINUTE, 20 * MINUTE), 20 * MINUTE);
    assert_eq!(after(140 * MINUTE, 20 * MINUTE), 20 * MINUTE);
    assert_eq!(after(20 * MINUTE, 140 * MINUTE), 20 * MINUTE);
    assert_eq!(after(-5 * MINUTE, 20 * MINUTE), 0);
}

#[tokio::test(start_paused = true)]
async fn a_note_of_another_document_or_version_says_nothing() {
    let document = document();
    let mut note = WriterClock::of(&document, None, 0).note(0).unwrap();
    note.stamp.revision = Revision::new(Term(1), 2);
    note.shown_ms = 5;
    assert_eq!(WriterClock::of(&document, Some(&note), 0).now_ms(), WRITTEN);
    note.version = 2;
    assert_eq!(Note::read(&note.bytes()).unwrap(), None);
    assert!(Note::read(b"{}").is_err());
}
