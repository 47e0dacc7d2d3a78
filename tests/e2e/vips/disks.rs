//! Tests of failover on a node whose disk is full, read-only or unmounted. That node is the *victim*.

use std::net::IpAddr;
use std::path::Path;
use std::process::Child;
use std::sync::Once;
use std::time::{Duration, Instant};

use hafleet_tests::backend::BackendServer;
use hafleet_tests::disk::{self, Disk};
use hafleet_tests::fleet::FLEET_TIMEOUT;
use hafleet_tests::process::Process;
use hafleet_tests::server_list::ServerListFile;
use hafleet_tests::site::is_installed;
use hafleet_tests::spec::TRAFFIC_PORT;
use hafleet_tests::vip::FREE_ADDRESSES;
use hafleet_tests::{Fleet, repeat_for, wait_for};

use super::{check_failover_order, wait_for_holder};

const VIP: IpAddr = IpAddr::V4(FREE_ADDRESSES[0]);

/// A fleet whose leader, the victim, holds the VIP.
struct Fixture {
    servers: Vec<BackendServer>,
    source: ServerListFile,
    victim: usize,
    supervisor: Child,
    fleet: Fleet,
}

impl Fixture {
    fn start() -> Option<Self> {
        if !is_installed("keepalived") || !disk::supports_loop_devices() {
            return None;
        }
        let fleet = Fleet::builder().breakable_disks().start();
        let servers = fleet.start_servers([8101, 8102]);
        let source = ServerListFile::new(fleet.scratch());
        source.write([servers[0].address()]);
        let spec = format!(
            "version: 1\ndiscovery: {{poll_interval: 1s}}\naddresses: [{{ip: {VIP}}}]\n\
             frontends: [{{name: web, binds: [{{port: 80}}, {{port: {TRAFFIC_PORT}}}], default_backend: app}}]\n\
             backends: [{{name: app, health_check: {{type: http}}, sources: [{{file: {{path: {:?}}}}}]}}]\n",
            source.path()
        );
        fleet.apply_and_wait(1, &spec);
        let victim = fleet.wait_leader();
        let supervisor = fleet.start_vrrp(victim);
        wait_for("the victim ranks first", FLEET_TIMEOUT, || {
            check_failover_order(&fleet, VIP, &[victim])
        });
        for number in fleet.all_except(&[victim]) {
            drop(fleet.start_vrrp(number));
        }
        wait_for("all nodes have a rank", FLEET_TIMEOUT, || {
            check_failover_order(&fleet, VIP, &fleet.node_numbers())
        });
        wait_for_holder(&fleet, VIP, &[victim]);
        Some(Self {
            servers,
            source,
            victim,
            supervisor,
            fleet,
        })
    }

    /// Runs `hafleet node ACTION` for each of the nodes `numbers`.
    fn node_command(&self, action: &str, numbers: &[usize]) {
        for &number in numbers {
            let arguments = ["node", action, self.fleet.node(number).id()];
            self.fleet.client().run(&arguments).expect_code(0);
        }
    }

    fn keepalived_processes(&self) -> Vec<Process> {
        let mut processes = self.fleet.node(self.victim).namespace().processes();
        processes.retain(|process| process.arguments().iter().any(|word| word == "--vrrp_pid"));
        processes
    }

    /// Waits until the victim has replaced the keepalived processes `previous`, and serves the VIP.
    fn wait_for_new_keepalived(&self, previous: &[Process]) {
        wait_for("keepalived has restarted", FLEET_TIMEOUT, || {
            let is_replaced =
                !previous.iter().any(Process::is_running) && self.keepalived_processes().len() == 2;
            is_replaced.then_some(()).ok_or("not yet".to_owned())
        });
        wait_for_holder(&self.fleet, VIP, &[self.victim]);
    }
}

/// `break_disk` is called repeatedly, because deleted files free some space.
fn check_failover(break_disk: impl Fn(&Path)) {
    let Some(mut fixture) = Fixture::start() else {
        return;
    };
    let (fleet, victim) = (&fixture.fleet, fixture.victim);
    let (node, others) = (fleet.node(victim), fleet.all_except(&[victim]));
    let break_disk = || break_disk(&node.settings().data_dir());

    // The victim is still the leader when the drain arrives.
    break_disk();
    fixture.node_command("drain", &[victim]);
    wait_for_holder(fleet, VIP, &others);

    fixture.source.write([fixture.servers[1].address()]);
    fleet.wait_routes_to(&[victim], &fixture.servers[1..]);

    // The disk does not keep the victim from holding the VIP.
    break_disk();
    fixture.node_command("undrain", &[victim]);
    fixture.node_command("drain", &others);
    wait_for_holder(fleet, VIP, &[victim]);

    // The restarted HAProxy loads the old server from the disk, and gets the new one at runtime.
    node.wait_single_haproxy().kill();
    fleet.wait_routes_to(&[victim], &fixture.servers[1..]);

    break_disk();
    let keepalived = fixture.keepalived_processes();
    keepalived.iter().for_each(Process::kill);
    fixture.wait_for_new_keepalived(&keepalived);

    let keepalived = fixture.keepalived_processes();
    fixture.supervisor.kill().expect("the supervisor runs");
    fixture.supervisor.wait().expect("the supervisor exits");
    fixture.supervisor = fleet.start_vrrp(victim);
    fixture.wait_for_new_keepalived(&keepalived);

    // Without an agent, nothing restarts HAProxy.
    fleet.kill_agent(victim);
    break_disk();
    node.wait_single_haproxy().kill();
    wait_for_holder(fleet, VIP, &others);
}

#[test]
#[ignore = "needs root"]
fn failover_works_on_a_full_disk() {
    check_failover(|data_dir| {
        disk::fill(data_dir);
    });
}

#[test]
#[ignore = "needs root"]
fn failover_works_on_a_read_only_disk() {
    let abort = Once::new();
    check_failover(|data_dir| abort.call_once(|| disk::abort_file_system(data_dir)));
}

#[test]
#[ignore = "needs root"]
fn remount_neither_moves_nor_pins_the_vip() {
    let Some(fixture) = Fixture::start() else {
        return;
    };
    let (fleet, victim) = (&fixture.fleet, fixture.victim);
    let data_dir = fleet.node(victim).settings().data_dir();
    fleet.kill_agent(victim);
    {
        // An unmounted disk leaves an empty directory.
        let _empty = Disk::mount(&data_dir, 1);
        repeat_for(Instant::now(), Duration::from_secs(3), || {
            assert_eq!(fleet.holders_of(VIP), [victim]);
        });
    }
    disk::abort_file_system(&data_dir);
    disk::repair(&data_dir);
    fleet.node(victim).start_agent();
    fleet.wait_formed();
    // A node has a rank only while its agent finds the supervisor's lock.
    fixture.node_command("drain", &[victim]);
    wait_for_holder(fleet, VIP, &fleet.all_except(&[victim]));
    fixture.node_command("undrain", &[victim]);
    wait_for("the victim has a rank again", FLEET_TIMEOUT, || {
        check_failover_order(fleet, VIP, &fleet.node_numbers())
    });
}

#[test]
#[ignore = "needs root"]
fn remount_under_a_running_agent_does_not_move_the_vip() {
    let Some(fixture) = Fixture::start() else {
        return;
    };
    let fleet = &fixture.fleet;
    // Node 3 would not be chosen for a new VIP.
    fixture.node_command("drain", &[1, 2]);
    wait_for_holder(fleet, VIP, &[3]);
    fixture.node_command("undrain", &[1, 2]);
    wait_for("all nodes have a rank", FLEET_TIMEOUT, || {
        check_failover_order(fleet, VIP, &fleet.node_numbers())
    });
    let expect_no_move = || {
        repeat_for(Instant::now(), Duration::from_secs(4), || {
            assert_eq!(fleet.holders_of(VIP), [3]);
        });
    };
    let empty = Disk::mount(&fleet.node(3).settings().data_dir(), 8);
    expect_no_move();
    drop(empty);
    expect_no_move();
}

#[test]
#[ignore = "needs root"]
fn restart_with_an_outdated_drain_does_not_move_the_vip() {
    let Some(fixture) = Fixture::start() else {
        return;
    };
    let (fleet, victim) = (&fixture.fleet, fixture.victim);
    let (node, others) = (fleet.node(victim), fleet.all_except(&[victim]));
    fixture.node_command("drain", &[victim]);
    wait_for_holder(fleet, VIP, &others);

    // The victim's store keeps the drain, and misses all later changes.
    disk::abort_file_system(&node.settings().data_dir());
    fixture.node_command("undrain", &[victim]);
    fixture.node_command("drain", &others);
    wait_for_holder(fleet, VIP, &[victim]);
    fixture.node_command("undrain", &others);

    fleet.kill_agent(victim);
    disk::repair(&node.settings().data_dir());
    // The restarted agent cannot fetch the drains from suspended peers. It waits 4 s for them, so a later move is allowed.
    for &number in &others {
        fleet.suspend_agent(number);
    }
    let wait_ends_at = Instant::now() + Duration::from_secs(4);
    node.start_agent();
    repeat_for(Instant::now(), Duration::from_secs(3), || {
        let holders = fleet.holders_of(VIP);
        assert!(
            holders == [victim] || Instant::now() >= wait_ends_at,
            "{holders:?}"
        );
    });
}
