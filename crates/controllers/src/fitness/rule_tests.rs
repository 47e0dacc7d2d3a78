use super::*;
use crate::fitness::resources::ResourceKind;

fn zone() -> Job {
    Job::Access(Resource {
        kind: ResourceKind::Zone,
        name: "example.com".into(),
    })
}

/// A rule with its inputs. Times are in seconds since `start`.
struct World {
    rule: Rule,
    start: Instant,
    standing: Standing,
    inabilities: BTreeMap<Job, Inability>,
}

impl World {
    /// Creates a leader that is denied access to a zone, while another node is fit to lead.
    fn refused() -> Self {
        let refused = Inability::Refused("no credentials".into());
        Self {
            rule: Rule::default(),
            start: Instant::now(),
            standing: Standing {
                leads: true,
                is_another_fit: true,
            },
            inabilities: [(zone(), refused)].into(),
        }
    }

    fn at(&mut self, secs: u64) -> Option<String> {
        let now = self.start + Duration::from_secs(secs);
        self.rule.decide(now, self.standing, &self.inabilities)
    }

    fn due(&self) -> Option<u64> {
        let due = self.rule.due()?;
        Some(due.duration_since(self.start).as_secs())
    }
}

#[test]
fn denied_leader_steps_down_and_stays_unfit_during_hold() {
    let mut fixture = World::refused();
    assert_eq!((fixture.at(0), fixture.due()), (None, Some(3)));
    assert_eq!(fixture.at(2), None);
    assert_eq!(fixture.at(3).as_deref(), Some("no credentials"));
    fixture.standing.leads = false;
    fixture.inabilities.clear();
    assert!(fixture.at(4).is_some(), "the hold outlasts the fault");
    assert!(fixture.at(602).is_some());
    assert_eq!(fixture.at(603), None);
}

#[test]
fn unreachable_has_longer_grace_period_than_denied() {
    let mut fixture = World::refused();
    let unreachable = Inability::Unreachable("no answer".into());
    fixture.inabilities = [(zone(), unreachable)].into();
    assert_eq!((fixture.at(0), fixture.due()), (None, Some(30)));
    assert_eq!(fixture.at(29), None);
    assert!(fixture.at(30).is_some());
}

#[test]
fn transient_fault_restarts_grace_period() {
    let mut fixture = World::refused();
    let faults = fixture.inabilities.clone();
    fixture.at(0);
    fixture.inabilities.clear();
    assert_eq!((fixture.at(2), fixture.due()), (None, None));
    fixture.inabilities = faults;
    assert_eq!((fixture.at(4), fixture.due()), (None, Some(7)));
}

#[test]
fn leader_steps_down_only_when_another_node_is_fit() {
    let mut fixture = World::refused();
    fixture.standing.is_another_fit = false;
    assert_eq!(fixture.at(0), None);
    assert_eq!(fixture.at(1_000), None);
    fixture.standing.is_another_fit = true;
    assert!(fixture.at(1_001).is_some());
}

#[test]
fn hold_ends_and_grace_period_restarts_without_fit_peers() {
    let mut fixture = World::refused();
    fixture.at(0);
    assert!(fixture.at(3).is_some());
    fixture.standing.is_another_fit = false;
    assert_eq!(fixture.at(5), None);
    fixture.standing.is_another_fit = true;
    assert_eq!(
        fixture.at(7),
        None,
        "two nodes that become fit together must not both step down immediately"
    );
    assert!(fixture.at(8).is_some());
}

#[test]
fn hold_doubles_and_resets_after_healthy_period() {
    let mut fixture = World::refused();
    let faults = fixture.inabilities.clone();
    let mut now = 0;
    for hold in [600, 1_200, 2_400] {
        fixture.at(now);
        assert!(fixture.at(now + 3).is_some());
        assert_eq!(fixture.due(), Some(now + 3 + hold));
        now += 3 + hold;
    }
    fixture.inabilities.clear();
    fixture.at(now);
    fixture.at(now + 60);
    fixture.inabilities = faults;
    fixture.at(now + 61);
    assert!(fixture.at(now + 64).is_some());
    assert_eq!(fixture.due(), Some(now + 64 + 600));
}

#[test]
fn follower_is_unfit_only_while_its_store_fails() {
    let mut fixture = World::refused();
    fixture.standing.leads = false;
    assert_eq!(fixture.at(0), None, "a follower needs no access to zones");
    let fault = Inability::Refused("read-only".into());
    fixture.inabilities = [(Job::Storage, fault)].into();
    assert_eq!(fixture.at(1).as_deref(), Some("read-only"));
    fixture.standing.is_another_fit = false;
    assert_eq!(fixture.at(2), None, "the fleet needs a leader");
    fixture.standing.is_another_fit = true;
    assert!(fixture.at(3).is_some());
    fixture.inabilities.clear();
    assert_eq!(fixture.at(4), None);
}

#[test]
fn hold_ends_when_its_resource_leaves_the_spec() {
    let mut fixture = World::refused();
    fixture.at(0);
    assert!(fixture.at(3).is_some());
    fixture.standing.leads = false;
    fixture.inabilities.clear();
    fixture.rule.release_unless(|_| true);
    assert!(fixture.at(4).is_some());
    fixture.rule.release_unless(|_| false);
    assert_eq!(fixture.at(5), None);
}
