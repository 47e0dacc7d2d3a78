//! What breaks under an agent breaks no load balancer: the fleet goes on round it, and status names it.

use std::process::Command;
use std::time::Duration;

use hafleet_tests::fleet::PATIENCE;
use hafleet_tests::load::{Load, Plan};
use hafleet_tests::{Fleet, disk, wait_for};

/// Waits until `number` tells of a problem of this kind, or of none.
fn wait_told(fleet: &Fleet, number: usize, kind: &str, is_there: bool) {
    wait_for(&format!("{kind} is reported: {is_there}"), PATIENCE, || {
        let status = fleet.status_of(number)?;
        let told: Vec<_> = status.problems.into_iter().map(|one| one.id).collect();
        match told.iter().any(|known| known == kind) == is_there {
            true => Ok(()),
            false => Err(format!("{told:?}")),
        }
    });
}

/// Clients of the load balancers `numbers`, which serve from now on.
fn clients(fleet: &Fleet, numbers: &[usize]) -> Load {
    fleet.apply(1, &fleet.spec("before"));
    fleet.wait_served("before");
    let targets = numbers.iter().map(|number| fleet.node(*number).traffic());
    let plan = Plan {
        targets: targets.collect(),
        rate: 60,
    };
    Load::start(fleet.outside(), plan)
}

fn assert_none_lost(load: Load) {
    let outcome = load.stop();
    assert!(outcome.sent > 100, "{outcome}");
    assert_eq!(outcome.failed(), 0, "{outcome}");
}

fn on(fleet: &Fleet, number: usize, words: &str) {
    let mut words = words.split(' ');
    let mut command = Command::new(words.next().unwrap_or_default());
    fleet.node(number).namespace().output(command.args(words));
}

#[test]
#[ignore = "needs root"]
fn a_write_goes_round_a_path_that_is_cut() {
    let fleet = Fleet::builder().start();
    let leader = fleet.leader();
    let asked = fleet.follower();
    let others = fleet.but(&[leader, asked]);
    let load = clients(&fleet, &fleet.numbers());
    fleet
        .network()
        .cut(fleet.node(leader).address(), fleet.node(asked).address());
    wait_told(&fleet, others[0], "path-cut", true);
    fleet.apply_everywhere(asked, &fleet.spec("round"));
    fleet.wait_served("round");
    // What a node is asked for itself goes round as well.
    let shown = fleet
        .client_of(asked)
        .run(&["node", "show", &format!("n{leader}")]);
    shown.expect_code(0);
    assert_none_lost(load);
}

#[test]
#[ignore = "needs root"]
fn a_node_whose_port_is_closed_from_outside_follows_over_its_own_connections() {
    let fleet = Fleet::builder().start();
    let closed = fleet.follower();
    let load = clients(&fleet, &fleet.numbers());
    on(
        &fleet,
        closed,
        "iptables -A INPUT ! -i lo -p tcp --dport 7440 -m conntrack --ctstate NEW -j DROP",
    );
    fleet.restart(closed);
    let others = fleet.but(&[closed]);
    fleet.apply(others[0], &fleet.spec("closed"));
    fleet.wait_served("closed");
    wait_told(&fleet, others[0], "path-cut", true);
    assert_none_lost(load);
}

#[test]
#[ignore = "needs root"]
fn a_node_that_lost_its_address_says_so_until_it_is_back() {
    let fleet = Fleet::builder().start();
    let lost = fleet.follower();
    let others = fleet.but(&[lost]);
    let asked = others[0];
    // Nobody reaches an address that is gone.
    let load = clients(&fleet, &others);
    let address = fleet.node(lost).address();
    let change = |words: String| on(&fleet, lost, &format!("ip address {words} dev eth0"));
    change(format!("del {address}/24"));
    change("add 10.77.0.222/24".to_owned());
    wait_told(&fleet, asked, "address-lost", true);
    change(format!("add {address}/24"));
    wait_told(&fleet, asked, "address-lost", false);
    assert_none_lost(load);
}

#[test]
#[ignore = "needs root"]
fn a_clone_is_refused_and_its_original_goes_on() {
    let fleet = Fleet::builder().start();
    let original = fleet.follower();
    let process = fleet.node(original).agent_process();
    let load = clients(&fleet, &fleet.numbers());
    let clone = fleet.twin(original);
    clone.start_agent();
    clone.wait_logged("looks like its clone");
    wait_told(&fleet, fleet.but(&[original])[0], "twins", true);
    assert!(process.is_running());
    fleet.apply_everywhere(original, &fleet.spec("original"));
    assert_none_lost(load);
}

#[test]
#[ignore = "needs root"]
fn a_leader_whose_disk_hangs_leaves_leading_to_others() {
    if !disk::can_mount_files() {
        return;
    }
    let fleet = Fleet::builder().breakable_disks().start();
    let leader = fleet.leader();
    let others = fleet.but(&[leader]);
    let load = clients(&fleet, &fleet.numbers());
    let data = fleet.node(leader).settings().data();
    // It hangs while the agent writes files, also those of HAProxy.
    fleet.apply(leader, &fleet.spec("amid"));
    let hanging = disk::hang(&data);
    wait_for("another node leads", Duration::from_secs(30), || {
        let status = fleet.status_of(others[0])?;
        let leads = status.leadership.unwrap_or_default().leader;
        match leads.is_empty() || leads == format!("n{leader}") {
            true => Err(leads),
            false => Ok(()),
        }
    });
    wait_told(&fleet, others[0], "disk-fails", true);
    let revision = fleet.apply(others[0], &fleet.spec("hung"));
    fleet.wait_applied(&others, &revision);
    drop(hanging);
    fleet.wait_converged(&revision);
    wait_told(&fleet, others[0], "disk-fails", false);
    assert_none_lost(load);
}
