//! Tests of the removal guard, which defers suspicious removals of discovered servers (*items*). A *response* is the
//! set of items that a discovery source reports.
//!
//! In these tests, up to 50% of the items may be removed per polling interval. A larger removal waits until three
//! consecutive polls confirm it, or until an operator approves it.

use proptest::prelude::*;

use super::*;

const INTERVAL: Duration = Duration::from_secs(10);

fn limits() -> GuardLimits {
    GuardLimits {
        max_shrink: 50,
        required_polls: 3,
        interval: INTERVAL,
    }
}

/// Returns a set with one item per character, so `"abc"` stands for three servers. Servers with an uppercase name
/// pass their health checks.
fn set(keys: &str) -> BTreeSet<char> {
    keys.chars().collect()
}

struct Fixture {
    guard: RemovalGuard<char>,
    current: BTreeSet<char>,
    progress: SourceProgress,
    now: Instant,
}

impl Fixture {
    fn new(current: &str) -> Self {
        Self {
            guard: RemovalGuard::default(),
            progress: SourceProgress::default(),
            current: set(current),
            now: Instant::now(),
        }
    }

    /// Applies the response `desired` without advancing the clock. Returns the resulting items and the deferral reason.
    fn respond(&mut self, desired: &str) -> (String, Option<DeferralReason>) {
        let desired = set(desired);
        self.progress.count += 1;
        let passing = desired.iter().copied().filter(char::is_ascii_uppercase);
        let deferred = self.guard.check(&Observation {
            current: &self.current,
            desired: &desired,
            passing: &passing.collect(),
            failing: &BTreeSet::new(),
            progress: &|_| self.progress,
            limits: limits(),
            now: self.now,
        });
        self.current = desired;
        self.current
            .extend(deferred.iter().flat_map(|deferred| &deferred.items));
        let items = self.current.iter().collect();
        (items, deferred.map(|deferred| deferred.reason))
    }

    /// Advances the clock by one interval and applies the response `desired`.
    fn poll(&mut self, desired: &str) -> (String, Option<DeferralReason>) {
        self.now += INTERVAL;
        self.respond(desired)
    }
}

#[test]
fn additions_and_small_removals_apply_immediately() {
    let mut fixture = Fixture::new("abcd");
    assert_eq!(fixture.poll("abcdef"), ("abcdef".into(), None));
    assert_eq!(fixture.poll("abc"), ("abc".into(), None));
}

#[test]
fn removal_of_recently_added_items_is_also_limited() {
    let mut fixture = Fixture::new("");
    assert_eq!(fixture.respond("abcd"), ("abcd".into(), None));
    fixture.now += INTERVAL / 2;
    let shrink = DeferralReason::Shrink {
        removed: 3,
        total: 4,
    };
    assert_eq!(fixture.respond("a"), ("abcd".into(), Some(shrink)));
}

#[test]
fn empty_response_applies_after_three_consecutive_polls() {
    let mut fixture = Fixture::new("a");
    for _ in 0..2 {
        assert_eq!(fixture.poll(""), ("a".into(), Some(DeferralReason::Empty)));
    }
    assert_eq!(fixture.poll(""), (String::new(), None));
}

#[test]
fn large_removal_is_deferred_while_additions_apply() {
    let mut fixture = Fixture::new("abcd");
    for _ in 0..2 {
        let (items, reason) = fixture.poll("ax");
        assert_eq!(items, "abcdx");
        assert!(
            matches!(reason, Some(DeferralReason::Shrink { removed: 3, .. })),
            "{reason:?}"
        );
    }
    assert_eq!(fixture.poll("ax"), ("ax".into(), None));
    // The confirmed removal of `b`, `c` and `d` no longer counts toward the 50% limit, so `x` is removed immediately.
    assert_eq!(fixture.poll("a"), ("a".into(), None));
}

#[test]
fn reappearance_resets_the_poll_count() {
    let mut fixture = Fixture::new("abcd");
    fixture.poll("");
    fixture.poll("");
    assert_eq!(fixture.poll("abcd"), ("abcd".into(), None));
    for _ in 0..2 {
        assert_eq!(
            fixture.poll(""),
            ("abcd".into(), Some(DeferralReason::Empty))
        );
    }
}

#[test]
fn source_failure_resets_the_poll_count() {
    let mut fixture = Fixture::new("a");
    fixture.poll("");
    fixture.poll("");
    fixture.progress.has_failed = true;
    fixture.poll("");
    fixture.progress.has_failed = false;
    for _ in 0..2 {
        assert_eq!(fixture.poll(""), ("a".into(), Some(DeferralReason::Empty)));
    }
    assert_eq!(fixture.poll(""), (String::new(), None));
}

#[test]
fn burst_of_responses_counts_as_one_poll() {
    let mut fixture = Fixture::new("ab");
    for _ in 0..10 {
        assert_eq!(
            fixture.respond(""),
            ("ab".into(), Some(DeferralReason::Empty))
        );
    }
}

#[test]
fn removals_within_an_interval_add_up() {
    let mut fixture = Fixture::new("abcdef");
    // This poll starts the interval. `respond` does not advance the clock.
    fixture.poll("abcdef");
    let (items, _) = fixture.respond("abcd");
    assert_eq!(items, "abcd");
    let (items, _) = fixture.respond("abc");
    assert_eq!(items, "abc");
    let (items, reason) = fixture.respond("ab");
    assert_eq!(items, "abc");
    assert_eq!(
        reason,
        Some(DeferralReason::Shrink {
            removed: 4,
            total: 6
        })
    );
    let (items, _) = fixture.poll("ab");
    assert_eq!(
        items, "ab",
        "in the next interval, only one of three items is removed"
    );
}

#[test]
fn approval_applies_only_the_current_deferred_removal() {
    let mut fixture = Fixture::new("abc");
    fixture.poll("");
    fixture.guard.approve();
    assert_eq!(fixture.respond(""), (String::new(), None));
    fixture.poll("abc");
    let (_, reason) = fixture.poll("");
    assert_eq!(
        reason,
        Some(DeferralReason::Empty),
        "an approval applies only once"
    );
}

#[test]
fn approval_is_discarded_if_the_items_reappear() {
    let mut fixture = Fixture::new("abc");
    fixture.poll("");
    fixture.guard.approve();
    assert_eq!(fixture.poll("abc"), ("abc".into(), None));
    assert_eq!(
        fixture.poll(""),
        ("abc".into(), Some(DeferralReason::Empty))
    );
}

#[test]
fn removal_of_a_flapping_item_is_deferred() {
    let mut fixture = Fixture::new("abcd");
    // `d` disappears and reappears three times, so the guard considers it to be flapping.
    for _ in 0..3 {
        let (_, reason) = fixture.poll("abc");
        assert_eq!(reason, None);
        fixture.poll("abcd");
    }
    // The next removal of `d` needs three polls.
    assert_eq!(
        fixture.poll("abc"),
        ("abcd".into(), Some(DeferralReason::Flapping))
    );
    assert_eq!(
        fixture.poll("abc"),
        ("abcd".into(), Some(DeferralReason::Flapping))
    );
    assert_eq!(fixture.poll("abc"), ("abc".into(), None));
    // The guard remembers reappearances for 30 intervals. Wait until they are forgotten.
    fixture.now += INTERVAL * 40;
    fixture.poll("abcd");
    assert_eq!(
        fixture.poll("abc"),
        ("abc".into(), None),
        "the flapping history expires"
    );
}

#[test]
fn failing_newcomers_do_not_dilute_a_removal() {
    let all_three = Some(DeferralReason::Shrink {
        removed: 3,
        total: 3,
    });
    let mut fixture = Fixture::new("abc");
    assert_eq!(fixture.respond("xyz"), ("abcxyz".into(), all_three));
    assert_eq!(fixture.respond("xyz"), ("abcxyz".into(), all_three));
    assert_eq!(fixture.poll("xyz"), ("abcxyz".into(), all_three));
    assert_eq!(fixture.poll("xyz"), ("xyz".into(), None));

    // The same holds if the source adds the newcomers first.
    let mut fixture = Fixture::new("abc");
    fixture.poll("abcxyz");
    assert_eq!(fixture.poll("xyz"), ("abcxyz".into(), all_three));
}

#[test]
fn passing_newcomers_replace_items_up_to_max_shrink() {
    assert_eq!(Fixture::new("abcd").respond("XYz"), ("XYz".into(), None));
    let shrink = DeferralReason::Shrink {
        removed: 3,
        total: 4,
    };
    assert_eq!(Fixture::new("abcd").respond("Xyz").1, Some(shrink));
}

#[test]
fn successive_replacements_do_not_add_up() {
    let mut fixture = Fixture::new("A");
    for response in ["AB", "B", "C", "CD", "D", "E"] {
        assert_eq!(fixture.respond(response), (response.into(), None));
    }
    // A replacement does not reset the limit for actual removals.
    let mut fixture = Fixture::new("abcdef");
    assert_eq!(fixture.respond("Xab").1, None);
    assert!(fixture.respond("Xa").1.is_some());
}

proptest! {
    /// Every item in a response is added immediately. If the same response repeats, the items that it lacks are
    /// removed.
    #[test]
    fn converges_to_a_stable_response(responses in prop::collection::vec("[a-f]{0,6}", 1..30), last in "[a-f]{0,6}") {
        let mut fixture = Fixture::new("abcdef");
        for response in responses {
            let (served, _) = fixture.poll(&response);
            prop_assert!(set(&response).is_subset(&served.chars().collect()));
        }
        // Repeat the last response more often than `required_polls`.
        for _ in 0..4 {
            fixture.poll(&last);
        }
        prop_assert_eq!(&fixture.current, &set(&last));
    }

    #[test]
    fn one_response_removes_at_most_max_shrink_percent(initial in "[a-j]{1,10}", response in "[a-j]{0,10}") {
        let mut fixture = Fixture::new(&initial);
        let total = fixture.current.len();
        let (served, _) = fixture.poll(&response);
        let remaining = set(&initial).intersection(&served.chars().collect()).count();
        prop_assert!((total - remaining) * 100 <= total * 50);
    }
}
