//! Tests when a node becomes *unfit* to lead.
//!
//! A leader with a *fault*, such as missing access to a DNS zone, steps down after a grace period. The grace period is
//! 3 s if access is denied, and 30 s if the resource is unreachable. The node then stays unfit for a backoff period
//! called the *cooldown*, which is initially 600 s.

use super::*;
use crate::fitness::resources::ResourceKind;

fn zone_job() -> Job {
    Job::Access(Resource {
        kind: ResourceKind::Zone,
        name: "example.com".into(),
    })
}

/// A [`FitnessRule`] with its inputs. Times are in seconds since `start`.
struct Fixture {
    rule: FitnessRule,
    start: Instant,
    leadership: LeadershipState,
    faults: BTreeMap<Job, JobFault>,
}

impl Fixture {
    /// Creates a leader that is denied access to a DNS zone, while another node is fit to lead.
    fn denied_leader() -> Self {
        let denied = JobFault::Denied("no credentials".into());
        Self {
            rule: FitnessRule::default(),
            start: Instant::now(),
            leadership: LeadershipState {
                is_leader: true,
                is_another_fit: true,
            },
            faults: [(zone_job(), denied)].into(),
        }
    }

    /// Advances the rule to the time `secs`, and returns the reason why the node is unfit then, if it is.
    fn unfit_reason_at(&mut self, secs: u64) -> Option<String> {
        let now = self.start + Duration::from_secs(secs);
        self.rule.decide(now, self.leadership, &self.faults)
    }

    /// Returns the time at which the current grace period or cooldown ends.
    fn next_deadline_secs(&self) -> Option<u64> {
        let due = self.rule.next_deadline()?;
        Some(due.duration_since(self.start).as_secs())
    }
}

#[test]
fn denied_leader_steps_down_and_stays_unfit_during_cooldown() {
    let mut fixture = Fixture::denied_leader();
    assert_eq!(
        (fixture.unfit_reason_at(0), fixture.next_deadline_secs()),
        (None, Some(3))
    );
    assert_eq!(fixture.unfit_reason_at(2), None);
    assert_eq!(
        fixture.unfit_reason_at(3).as_deref(),
        Some("no credentials")
    );
    fixture.leadership.is_leader = false;
    fixture.faults.clear();
    assert!(
        fixture.unfit_reason_at(4).is_some(),
        "the cooldown outlasts the fault"
    );
    assert!(fixture.unfit_reason_at(602).is_some());
    assert_eq!(fixture.unfit_reason_at(603), None);
}

#[test]
fn new_storage_fault_is_reported_during_a_cooldown() {
    let mut fixture = Fixture::denied_leader();
    fixture.unfit_reason_at(0);
    assert!(fixture.unfit_reason_at(3).is_some());
    fixture.leadership.is_leader = false;
    fixture.faults = [(Job::Storage, JobFault::Denied("read-only disk".into()))].into();
    assert_eq!(fixture.unfit_reason_at(4).unwrap(), "read-only disk");
    fixture.faults.clear();
    assert_eq!(fixture.unfit_reason_at(5).unwrap(), "no credentials");
}

#[test]
fn unreachable_resource_gets_a_longer_grace_period() {
    let mut fixture = Fixture::denied_leader();
    let unreachable = JobFault::Unreachable("no response".into());
    fixture.faults = [(zone_job(), unreachable)].into();
    assert_eq!(
        (fixture.unfit_reason_at(0), fixture.next_deadline_secs()),
        (None, Some(30))
    );
    assert_eq!(fixture.unfit_reason_at(29), None);
    assert!(fixture.unfit_reason_at(30).is_some());
}

#[test]
fn grace_period_restarts_after_a_fault_clears() {
    let mut fixture = Fixture::denied_leader();
    let faults = fixture.faults.clone();
    fixture.unfit_reason_at(0);
    fixture.faults.clear();
    assert_eq!(
        (fixture.unfit_reason_at(2), fixture.next_deadline_secs()),
        (None, None)
    );
    fixture.faults = faults;
    assert_eq!(
        (fixture.unfit_reason_at(4), fixture.next_deadline_secs()),
        (None, Some(7))
    );
}

#[test]
fn leader_steps_down_only_when_another_node_is_fit() {
    let mut fixture = Fixture::denied_leader();
    fixture.leadership.is_another_fit = false;
    assert_eq!(fixture.unfit_reason_at(0), None);
    assert_eq!(fixture.unfit_reason_at(1_000), None);
    fixture.leadership.is_another_fit = true;
    assert!(fixture.unfit_reason_at(1_001).is_some());
}

#[test]
fn cooldown_ends_when_no_other_node_is_fit() {
    let mut fixture = Fixture::denied_leader();
    fixture.unfit_reason_at(0);
    assert!(fixture.unfit_reason_at(3).is_some());
    fixture.leadership.is_another_fit = false;
    assert_eq!(fixture.unfit_reason_at(5), None);
    // The cooldown ended at 5 s, and the fault got a new grace period, which lasts until 8 s.
    fixture.leadership.is_another_fit = true;
    assert_eq!(
        fixture.unfit_reason_at(7),
        None,
        "two nodes that become fit together must not both step down immediately"
    );
    assert!(fixture.unfit_reason_at(8).is_some());
}

#[test]
fn cooldown_doubles_with_each_step_down_and_resets_after_a_healthy_minute() {
    let mut fixture = Fixture::denied_leader();
    let faults = fixture.faults.clone();
    let mut now = 0;
    for cooldown in [600, 1_200, 2_400] {
        fixture.unfit_reason_at(now);
        assert!(fixture.unfit_reason_at(now + 3).is_some());
        assert_eq!(fixture.next_deadline_secs(), Some(now + 3 + cooldown));
        now += 3 + cooldown;
    }
    fixture.faults.clear();
    fixture.unfit_reason_at(now);
    // Leading for 60 s without faults resets the cooldown period to 600 s.
    fixture.unfit_reason_at(now + 60);
    fixture.faults = faults;
    fixture.unfit_reason_at(now + 61);
    assert!(fixture.unfit_reason_at(now + 64).is_some());
    assert_eq!(fixture.next_deadline_secs(), Some(now + 64 + 600));
}

#[test]
fn follower_is_unfit_only_while_its_store_fails() {
    let mut fixture = Fixture::denied_leader();
    fixture.leadership.is_leader = false;
    assert_eq!(
        fixture.unfit_reason_at(0),
        None,
        "a follower needs no access to zones"
    );
    let fault = JobFault::Denied("read-only".into());
    fixture.faults = [(Job::Storage, fault)].into();
    assert_eq!(fixture.unfit_reason_at(1).as_deref(), Some("read-only"));
    fixture.leadership.is_another_fit = false;
    assert_eq!(fixture.unfit_reason_at(2), None, "the fleet needs a leader");
    fixture.leadership.is_another_fit = true;
    assert!(fixture.unfit_reason_at(3).is_some());
    fixture.faults.clear();
    assert_eq!(fixture.unfit_reason_at(4), None);
}

#[test]
fn cooldown_ends_when_the_spec_no_longer_uses_the_failed_resource() {
    let mut fixture = Fixture::denied_leader();
    fixture.unfit_reason_at(0);
    assert!(fixture.unfit_reason_at(3).is_some());
    fixture.leadership.is_leader = false;
    fixture.faults.clear();
    // The closure returns whether the spec still uses the resource that failed.
    fixture.rule.end_cooldown_unless(|_| true);
    assert!(fixture.unfit_reason_at(4).is_some());
    fixture.rule.end_cooldown_unless(|_| false);
    assert_eq!(fixture.unfit_reason_at(5), None);
}
