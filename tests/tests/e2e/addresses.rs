//! Addresses that move between load balancers, by real keepaliveds.

use std::net::{IpAddr, SocketAddr};
use std::process::Command;
use std::time::{Duration, Instant};

use hafleet_tests::existing::has;
use hafleet_tests::fleet::PATIENCE;
use hafleet_tests::moving::FREE;
use hafleet_tests::request::ask_from;
use hafleet_tests::spec::TRAFFIC_PORT;
use hafleet_tests::{Fleet, wait_for, while_it_lasts};

const SIX: &str = "fd77::50";

/// A spec with one address of each family, at which alone HAProxy listens too.
fn spec(fleet: &Fleet) -> String {
    let four = FREE[0];
    let binds = format!(
        "{{ address: node, port: {TRAFFIC_PORT} }}\n      - {{ address: {four}, port: 80 }}\n      - {{ address: '{SIX}', port: 80 }}"
    );
    let spec = fleet.spec("first");
    let spec = spec.replace(
        &format!("{{ address: node, port: {TRAFFIC_PORT} }}"),
        &binds,
    );
    format!("{spec}addresses: [{{ip: {four}}}, {{ip: '{SIX}'}}]\n")
}

/// Waits until one of the nodes `numbers` has `address`, alone, and answers there.
fn wait_at(fleet: &Fleet, address: IpAddr, numbers: &[usize]) -> usize {
    wait_for("one node holds the VIP", PATIENCE, || {
        let at = fleet.at(address);
        let [holder] = at.as_slice() else {
            return Err(format!("{address} is held by {at:?}"));
        };
        if !numbers.contains(holder) {
            return Err(format!("{address} is held by node {holder}"));
        }
        let there = SocketAddr::new(address, 80);
        let answer = ask_from(fleet.outside(), there, Duration::from_secs(1));
        answer.map_err(|fault| format!("{address} on node {holder}: {fault}"))?;
        Ok(*holder)
    })
}

/// What the agent of node `number` says of `address`: who has it, and why.
fn told(fleet: &Fleet, number: usize, address: IpAddr) -> Result<(String, String), String> {
    let status = fleet.status_of(number)?;
    let mut addresses = status.addresses.into_iter();
    let found = addresses.find(|one| one.address == address.to_string());
    let holders = found.ok_or("the VIP is not in the status")?.holders;
    match holders.as_slice() {
        [holder] => Ok((holder.node_id.clone(), holder.cause.clone())),
        other => Err(format!("{other:?}")),
    }
}

fn wait_problem(fleet: &Fleet, id: &str, is_there: bool) {
    wait_for("the problem appears or clears", PATIENCE, || {
        let problems = fleet.status_of(1)?.problems;
        let ids: Vec<_> = problems.into_iter().map(|problem| problem.id).collect();
        let is_it = ids.iter().any(|found| found == id) == is_there;
        is_it.then_some(()).ok_or_else(|| format!("{id}: {ids:?}"))
    });
}

#[test]
#[ignore = "needs root"]
fn an_address_is_always_at_a_load_balancer_that_serves() {
    if !has("keepalived") {
        return;
    }
    let fleet = Fleet::builder().start();
    for number in fleet.numbers() {
        let mut ip = Command::new("ip");
        let own = format!("fd77::{number}/64");
        ip.args(["address", "add", &own, "dev", "eth0", "nodad"]);
        fleet.node(number).namespace().output(&mut ip);
    }
    let mut ip = Command::new("ip");
    ip.args(["address", "add", "fd77::100/64", "dev", "eth0", "nodad"]);
    fleet.outside().output(&mut ip);

    let owned = fleet.spec("first") + "addresses: [{ip: 10.77.0.12}]\n";
    let refused = fleet.client().apply(&owned, &[]).expect_code(2);
    assert!(refused.stderr.contains("n2's own address"), "{refused}");

    let misspelt = fleet.spec("first") + "addresses: [{ip: 10.78.0.50}]\n";
    let warned = fleet.client().apply(&misspelt, &[]).expect_code(0);
    let warning = "has no interface in the network of 10.78.0.50";
    assert!(warned.stderr.contains(warning), "{warned}");
    wait_for("the status names the cause", PATIENCE, || {
        let problems = fleet.status_of(1)?.problems;
        let mut causes = problems.iter().map(|problem| &problem.cause);
        let is_named = causes.any(|cause| cause.contains("an interface in its network"));
        is_named.then_some(()).ok_or(format!("{problems:?}"))
    });

    fleet.apply_everywhere(1, &spec(&fleet));
    wait_problem(&fleet, "address-not-served", true);
    wait_problem(&fleet, "address-nowhere", true);
    fleet.network().let_vrrp(false);
    for number in fleet.numbers() {
        // As after a boot, another program has the id that keepalived had.
        let files = fleet.node(number).settings().data().join("vrrp");
        wait_for("the agent has written its files", PATIENCE, || {
            std::fs::write(files.join("vrrp.pid"), "1\n").map_err(|error| error.to_string())
        });
        drop(fleet.start_vrrp(number));
    }
    wait_problem(&fleet, "address-twice", true);
    fleet.network().let_vrrp(true);
    wait_problem(&fleet, "address-twice", false);
    let (four, six) = (IpAddr::from(FREE[0]), SIX.parse().expect("an address"));
    let all = fleet.numbers();
    // Once all can have them they are shared, and nothing is left to move.
    wait_for("the VIPs are on different nodes", PATIENCE, || {
        let [one, other] = [four, six].map(|address| wait_at(&fleet, address, &all));
        (one != other).then_some(()).ok_or("one node holds both")
    });
    let first = wait_at(&fleet, four, &all);
    wait_problem(&fleet, "address-not-served", false);
    wait_problem(&fleet, "address-nowhere", false);

    // A drained node has none, and a single address does not come back by itself.
    let id = fleet.node(first).id().to_owned();
    let others = fleet.but(&[first]);
    let drained = fleet.client().run(&["node", "drain", &id]);
    drained.expect_code(0);
    wait_at(&fleet, six, &others);
    let second = wait_at(&fleet, four, &others);
    wait_for("the status gives the cause", PATIENCE, || {
        let told = told(&fleet, 1, four)?;
        let expected = (
            fleet.node(second).id().to_owned(),
            format!("{id} is drained"),
        );
        (told == expected).then_some(()).ok_or(format!("{told:?}"))
    });
    fleet.client().run(&["node", "undrain", &id]).expect_code(0);

    // The agents are cut in two, and VRRP passes: nobody takes the address from the node that they do not hear.
    fleet.cut(second);
    wait_for("the holder is reported as unreachable", PATIENCE, || {
        let problems = fleet.status_of(first)?.problems;
        let mut causes = problems.iter().map(|problem| &problem.cause);
        let is_told = causes.any(|cause| cause.contains("may have it still"));
        is_told.then_some(()).ok_or(format!("{problems:?}"))
    });
    while_it_lasts(Instant::now(), Duration::from_secs(2), || {
        assert_eq!(fleet.at(four), [second]);
    });
    fleet.heal(second);
    fleet.wait_formed();

    // Without agents, too: HAProxy dies on one node, then a machine is gone.
    fleet
        .numbers()
        .into_iter()
        .for_each(|number| fleet.kill_agent(number));
    assert_eq!(fleet.at(four), [second]);
    fleet.node(second).haproxy().kill();
    let third = wait_at(&fleet, four, &fleet.but(&[second]));
    fleet.unplug(third);
    let last = fleet.but(&[second, third]);
    let begun = Instant::now();
    wait_for("another node responds", PATIENCE, || {
        let there = SocketAddr::new(four, 80);
        ask_from(fleet.outside(), there, Duration::from_millis(200))
            .map_err(|fault| fault.to_string())
    });
    assert!(
        fleet.at(four).contains(&last[0]),
        "after {:?}",
        begun.elapsed()
    );
}
