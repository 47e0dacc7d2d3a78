//! A machine that somebody tried alone, with the fleet's name and authority, and that then joins the fleet: whatever it has, and
//! however high its revisions are, the fleet's stay.

use hafleet_api::v1;
use hafleet_tests::agent::PORT;
use hafleet_tests::fleet::PATIENCE;
use hafleet_tests::{Fleet, wait_for};

/// The node that was tried alone.
const ALONE: usize = 4;

fn revision(info: Option<&v1::RevisionInfo>) -> &str {
    info.map_or("", |info| info.revision.as_str())
}

#[test]
#[ignore = "needs root"]
fn a_machine_that_was_tried_alone_takes_what_the_fleet_has_when_it_joins() {
    let seeds: Vec<_> = (1..ALONE)
        .map(|number| format!("10.77.0.{}:{PORT}", 10 + number))
        .collect();
    let fleet = Fleet::builder()
        .nodes(4)
        .settings(move |settings| settings.seeds.clone_from(&seeds))
        .prepare();
    let of_fleet = [1, 2, 3];
    for number in of_fleet {
        fleet.node(number).start_agent();
    }
    fleet.leader_among(&of_fleet);
    for number in 1..=4 {
        fleet.apply(1, &fleet.spec(&format!("write-{number}")));
    }
    let newest = fleet.apply(1, &fleet.spec("of-the-fleet"));

    let joining = fleet.node(ALONE);
    joining.tell_seeds(false);
    joining.start_agent();
    fleet.leader_among(&[ALONE]);
    // As people do who try things: the same text as the fleet's first.
    fleet.apply(ALONE, &fleet.spec("write-1"));
    for _ in 0..2 {
        fleet.restart(ALONE);
        fleet.leader_among(&[ALONE]);
    }
    let tried = fleet.apply(ALONE, &fleet.spec("tried-alone"));
    let term = |revision: &str| -> Option<u64> { revision.split('.').next()?.parse().ok() };
    assert!(term(&tried) > term(&newest), "{tried} and {newest}");

    joining.kill_agent();
    joining.tell_seeds(true);
    joining.start_agent();
    for number in fleet.numbers() {
        let status = wait_for("the node has the fleet's spec and lists the conflict", PATIENCE, || {
            let status = fleet.status_of(number)?;
            let is_so = revision(status.spec.as_ref()) == newest
                && status.nodes.len() == ALONE
                && status.conflicts.iter().any(|lost| lost.revision == tried);
            is_so
                .then_some(status.clone())
                .ok_or(format!("{status:#?}"))
        });
        let own = status.spec.as_ref().map(|spec| spec.origin.clone());
        let lost = status.conflicts.iter().map(|lost| &lost.origin);
        assert!(
            lost.clone()
                .all(|origin| Some(origin) != own.as_ref() && !origin.is_empty())
        );
        assert_eq!(status.conflicts.len(), lost.count());
    }
    fleet.wait_served("of-the-fleet");
    joining.wait_logged("of another fleet");
    for words in [["status"].as_slice(), &["spec", "history"]] {
        let shown = fleet.client_of(1).run(words).expect_code(0);
        assert!(
            shown.stdout.contains("from another fleet") && shown.stdout.contains(&tried),
            "{shown}"
        );
    }

    // On purpose it becomes the fleet's.
    let client = fleet.client_of(2);
    let taken = client.run(&["spec", "rollback", &tried, "-m", "it was right"]);
    taken.expect_code(0);
    fleet.wait_served("tried-alone");
}
