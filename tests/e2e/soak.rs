//! One short episode of the soak test. `make soak` runs random ones.

use std::time::Duration;

use hafleet_tests::soak::{
    Action, Command, DependencyFault, Event, Feature, Malfunction, NodeFault, Plan, Source, Target,
    run_episode,
};

/// No exception covers these events, so no request may fail, and the result does not depend on time limits.
#[test]
#[ignore = "needs root"]
fn change_during_an_election_and_a_source_outage_fails_no_request() {
    let event = |start, action| Event {
        action,
        start: Duration::from_secs(start),
        length: Duration::from_secs(5),
    };
    let outage = DependencyFault::Source {
        malfunction: Malfunction::Down,
        hits_all: true,
    };
    let plan = Plan {
        nodes: 3,
        features: [Feature::Acme, Feature::Blocks, Feature::AccessRules].into(),
        sources: vec![Source::Kubernetes, Source::File],
        target: Target::Leader,
        events: vec![
            event(0, Action::Dependency(outage)),
            event(0, Action::Node(NodeFault::KilledAgent)),
            event(4, Action::Command(Command::Apply)),
        ],
    };
    let report = run_episode(&plan, None);
    assert!(report.violations.is_empty(), "{report}");
    assert_eq!(report.excused, 0, "{report}");
}
