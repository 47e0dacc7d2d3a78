//! Network, address and disk faults on a node's host: the fleet works around them, reports them and loses no traffic.

use std::fs::{self, File};
use std::os::fd::AsRawFd as _;
use std::process::Command;
use std::time::{Duration, Instant};

use hafleet_api::v1::haproxy_status::Health;
use hafleet_tests::fleet::FLEET_TIMEOUT;
use hafleet_tests::load::{Load, LoadPlan};
use hafleet_tests::{Fleet, disk, repeat_for, wait_for, wait_until};
use rustix::process::Signal;

fn wait_problem_reported(fleet: &Fleet, number: usize, problem_id: &str) {
    wait_for_problem(fleet, number, problem_id, true);
}

fn wait_problem_cleared(fleet: &Fleet, number: usize, problem_id: &str) {
    wait_for_problem(fleet, number, problem_id, false);
}

fn wait_for_problem(fleet: &Fleet, number: usize, problem_id: &str, should_exist: bool) {
    wait_for(
        &format!("{problem_id} is reported: {should_exist}"),
        FLEET_TIMEOUT,
        || {
            let status = fleet.status_of(number)?;
            let reported: Vec<_> = status
                .problems
                .into_iter()
                .map(|problem| problem.id)
                .collect();
            match reported.iter().any(|id| id == problem_id) == should_exist {
                true => Ok(()),
                false => Err(format!("{reported:?}")),
            }
        },
    );
}

/// Checks that node `observer` reports a leader other than `old_leader`.
fn check_leader_replaced(fleet: &Fleet, observer: usize, old_leader: usize) -> Result<(), String> {
    let status = fleet.status_of(observer)?;
    let leader_id = status.leadership.unwrap_or_default().leader;
    match leader_id.is_empty() || leader_id == fleet.node(old_leader).id() {
        true => Err(leader_id),
        false => Ok(()),
    }
}

fn apply_spec_and_start_load(fleet: &Fleet, numbers: &[usize]) -> Load {
    fleet.apply(1, &fleet.spec("before"));
    fleet.wait_served("before");
    let targets = numbers
        .iter()
        .map(|number| fleet.node(*number).traffic_address());
    let plan = LoadPlan {
        targets: targets.collect(),
        rate: 60,
    };
    Load::start(fleet.outside(), plan)
}

fn run_on_node(fleet: &Fleet, number: usize, command_line: &str) {
    let mut args = command_line.split(' ');
    let mut command = Command::new(args.next().unwrap_or_default());
    fleet.node(number).namespace().output(command.args(args));
}

#[test]
#[ignore = "needs root"]
fn write_is_relayed_by_a_third_node_if_the_leader_is_unreachable() {
    let fleet = Fleet::builder().start();
    let leader = fleet.wait_leader();
    let follower = fleet.wait_follower();
    let others = fleet.all_except(&[leader, follower]);
    let load = apply_spec_and_start_load(&fleet, &fleet.node_numbers());
    fleet
        .network()
        .partition(fleet.node(leader).address(), fleet.node(follower).address());
    wait_problem_reported(&fleet, others[0], "path-cut");
    fleet.apply_and_wait(follower, &fleet.spec("relayed"));
    fleet.wait_served("relayed");
    // A request addressed to a specific node is also relayed.
    let shown = fleet
        .client_for(follower)
        .run(&["node", "show", &format!("n{leader}")]);
    shown.expect_code(0);
    load.stop_expecting_no_errors();
}

#[test]
#[ignore = "needs root"]
fn firewalled_node_replicates_over_outbound_connections() {
    let fleet = Fleet::builder().start();
    let firewalled = fleet.wait_follower();
    let load = apply_spec_and_start_load(&fleet, &fleet.node_numbers());
    run_on_node(
        &fleet,
        firewalled,
        "iptables -A INPUT ! -i lo -p tcp --dport 7440 -m conntrack --ctstate NEW -j DROP",
    );
    fleet.restart_agent(firewalled);
    let others = fleet.all_except(&[firewalled]);
    fleet.apply(others[0], &fleet.spec("firewalled"));
    fleet.wait_served("firewalled");
    wait_problem_reported(&fleet, others[0], "path-cut");
    load.stop_expecting_no_errors();
}

#[test]
#[ignore = "needs root"]
fn lost_address_is_reported_until_restored() {
    let fleet = Fleet::builder().start();
    let affected = fleet.wait_follower();
    let others = fleet.all_except(&[affected]);
    let observer = others[0];
    let load = apply_spec_and_start_load(&fleet, &others);
    let address = fleet.node(affected).address();
    // With this setting, a program can still bind to the lost address.
    let allow_any_bind = || fs::write("/proc/sys/net/ipv4/ip_nonlocal_bind", "1");
    fleet
        .node(affected)
        .namespace()
        .run(allow_any_bind)
        .unwrap();
    let change_address =
        |args: String| run_on_node(&fleet, affected, &format!("ip address {args} dev eth0"));
    change_address(format!("del {address}/24"));
    change_address("add 10.77.0.222/24".to_owned());
    wait_problem_reported(&fleet, observer, "address-lost");
    // The address returns as a secondary address.
    change_address(format!("add {address}/24"));
    wait_problem_cleared(&fleet, observer, "address-lost");
    load.stop_expecting_no_errors();
}

#[test]
#[ignore = "needs root"]
fn duplicate_node_is_rejected_and_the_original_keeps_running() {
    let fleet = Fleet::builder().start();
    let original = fleet.wait_follower();
    let process = fleet.node(original).agent_process();
    let load = apply_spec_and_start_load(&fleet, &fleet.node_numbers());
    let clone = fleet.duplicate_node(original);
    clone.start_agent();
    clone.wait_logged("looks like its clone");
    wait_problem_reported(&fleet, fleet.all_except(&[original])[0], "twins");
    assert!(process.is_running());
    fleet.apply_and_wait(original, &fleet.spec("original"));
    load.stop_expecting_no_errors();
}

#[test]
#[ignore = "needs root"]
fn leader_with_a_hung_disk_is_replaced() {
    if !disk::supports_loop_devices() {
        return;
    }
    let fleet = Fleet::builder().breakable_disks().start();
    let leader = fleet.wait_leader();
    let others = fleet.all_except(&[leader]);
    let load = apply_spec_and_start_load(&fleet, &fleet.node_numbers());
    let data_dir = fleet.node(leader).settings().data_dir();
    // Do not wait for this apply, so that the disk hangs while the agent is writing its own files and HAProxy's.
    fleet.apply(leader, &fleet.spec("in-progress"));
    let frozen_disk = disk::freeze(&data_dir);
    wait_for("another node leads", Duration::from_secs(30), || {
        check_leader_replaced(&fleet, others[0], leader)
    });
    wait_problem_reported(&fleet, others[0], "disk-fails");
    let revision = fleet.apply(others[0], &fleet.spec("hung"));
    fleet.wait_applied(&others, &revision);
    drop(frozen_disk);
    fleet.wait_converged(&revision);
    wait_problem_cleared(&fleet, others[0], "disk-fails");
    load.stop_expecting_no_errors();
}

/// Each restart of a follower changes the leader's view of the fleet. Those changes must not postpone the disk check.
#[test]
#[ignore = "needs root"]
fn leader_with_a_full_disk_is_replaced_while_a_follower_keeps_restarting() {
    let fleet = Fleet::builder().breakable_machines().start();
    let (leader, restarting) = (fleet.wait_leader(), fleet.wait_follower());
    let observer = fleet.all_except(&[leader, restarting])[0];
    fleet.restart_agent(restarting);
    disk::fill(&fleet.node(leader).settings().data_dir());
    wait_for("another node leads", Duration::from_secs(30), || {
        wait_for("the follower is up", FLEET_TIMEOUT, || {
            fleet.status_of(restarting)
        });
        fleet.restart_agent(restarting);
        check_leader_replaced(&fleet, observer, leader)
    });
}

#[test]
#[ignore = "needs root"]
fn drain_does_not_rely_on_an_agent_without_descriptors() {
    let fleet = Fleet::builder().start();
    fleet.apply_and_wait(1, &crate::rollout_verdicts::spec("", ""));
    let pid = fleet.node(2).agent_process().pid.to_string();
    let limit = ["--pid", &pid, "--nofile=3:"];
    fleet.outside().output(Command::new("prlimit").args(limit));
    wait_problem_reported(&fleet, 1, "descriptors-exhausted");
    let drain_warns = |node: &str, warning: &str| {
        wait_for("the drain warns", FLEET_TIMEOUT, || {
            let output = fleet.client().run(&["node", "drain", node]);
            let has_warned = output.code == Some(0) && output.stderr.contains(warning);
            has_warned.then_some(()).ok_or(output.to_string())
        });
    };
    drain_warns("n3", "");
    drain_warns("n1", "known to serve (n2: ");
    drain_warns("n2", "n2 keeps any VIPs");
}

#[test]
#[ignore = "needs root"]
fn haproxy_restarts_as_soon_as_its_agent_has_descriptors_again() {
    let fleet = Fleet::builder().start();
    fleet.apply_and_wait(1, &fleet.spec("restarted"));
    let pid = fleet.node(2).agent_process().pid.to_string();
    let set_limit = |limit| {
        let arguments = ["--pid", &pid, limit];
        fleet
            .outside()
            .output(Command::new("prlimit").args(arguments));
    };
    let haproxy = fleet.node(2).wait_single_haproxy();
    set_limit("--nofile=3:");
    wait_problem_reported(&fleet, 1, "descriptors-exhausted");
    haproxy.signal(Signal::KILL);
    // The first restart fails immediately and the second after 15 s. The backoff then doubles.
    repeat_for(Instant::now(), Duration::from_secs(18), || {});
    set_limit("--nofile=1024:");
    wait_for("HAProxy serves", Duration::from_secs(20), || {
        fleet.http_get(2)
    });
}

#[test]
#[ignore = "needs root"]
fn watched_change_is_not_blamed_for_a_lack_of_descriptors() {
    let fleet = Fleet::builder().start();
    fleet.apply_and_wait(1, &fleet.spec("before"));
    let pid = fleet.node(2).agent_process().pid.to_string();
    let limit = ["--pid", &pid, "--nofile=3:"];
    fleet.outside().output(Command::new("prlimit").args(limit));
    wait_problem_reported(&fleet, 1, "descriptors-exhausted");
    wait_problem_reported(&fleet, 3, "descriptors-exhausted");
    fleet.wait_leader_among(&[1, 3]);
    let watch = ["--rollback-on-failure", "--wait", "8s"];
    let output = fleet.client_for(1).apply(&fleet.spec("after"), &watch);
    // The command fails because n2 does not run the change, but the other nodes keep it.
    assert_eq!(output.code, Some(1), "{output}");
    assert!(output.stderr.contains("Too many open files"), "{output}");
    assert!(!output.stderr.contains("recovered"), "{output}");
    fleet.wait_served_by(&[1, 3], "after");
}

#[test]
#[ignore = "needs root"]
fn agent_without_descriptors_reports_the_last_known_health_of_haproxy() {
    let fleet = Fleet::builder().settings(crate::keep_hung_haproxy).start();
    fleet.apply_and_wait(1, &crate::rollout_verdicts::spec("", ""));
    let is_up = |number| {
        let mut nodes = fleet.status_of(1).unwrap().nodes.into_iter();
        let node = nodes
            .find(|node| node.id == fleet.node(number).id())
            .unwrap();
        node.haproxy
            .is_some_and(|haproxy| haproxy.health() == Health::Up)
    };
    fleet.node(3).wait_single_haproxy().signal(Signal::STOP);
    let is_accurate = || is_up(2) && !is_up(3);
    wait_until("the hang is reported", FLEET_TIMEOUT, is_accurate);
    for number in [2, 3] {
        let pid = fleet.node(number).agent_process().pid.to_string();
        let limit = ["--pid", &pid, "--nofile=3:"];
        fleet.outside().output(Command::new("prlimit").args(limit));
    }
    repeat_for(Instant::now(), Duration::from_secs(12), || {
        assert!(is_accurate());
    });
    fleet.http_get(2).unwrap();
    // A later hang would go unnoticed, so the agents must not appear healthy.
    wait_problem_reported(&fleet, 1, "descriptors-exhausted");
    fleet.node(2).wait_single_haproxy().signal(Signal::KILL);
    wait_until("the crash is reported", FLEET_TIMEOUT, || !is_up(2));
}

#[test]
#[ignore = "needs root"]
fn agent_whose_binary_is_replaced_at_startup_survives_a_broken_pipe() {
    let fleet = Fleet::builder().nodes(1).start();
    let node = fleet.node(1);
    let copy = fleet.scratch().directory("bin").join("hafleet");
    fs::copy(&node.settings().binary, &copy).unwrap();
    let binary = File::open(&copy).unwrap();
    fs::remove_file(copy).unwrap();
    let path = format!("/proc/{}/fd/{}", std::process::id(), binary.as_raw_fd());
    node.restart_agent_with_binary(path.as_ref());
    fleet.wait_leader();

    node.agent_process().signal(Signal::PIPE);
    fleet.apply_and_wait(1, &fleet.spec("first"));
    node.terminate_agent();
}
