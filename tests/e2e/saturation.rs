//! An HAProxy process or frontend that stays at `maxconn` is a critical problem, but keeps its clients.

use std::net::{IpAddr, SocketAddr};
use std::time::{Duration, Instant};

use hafleet_api::v1::problem::Level;
use hafleet_tests::fleet::FLEET_TIMEOUT;
use hafleet_tests::request::{KeepAliveConnection, RequestError, http_get_from};
use hafleet_tests::site::is_installed;
use hafleet_tests::vip::{AddressLog, FREE_ADDRESSES};
use hafleet_tests::{Fleet, repeat_for, wait_for, wait_until};

use crate::status_problems::{problems_seen_by, wait_problem};
use crate::vips::check_failover_order;

#[test]
#[ignore = "needs root"]
fn reached_maxconn_is_critical_and_moves_no_vip() {
    if !is_installed("keepalived") {
        return;
    }
    let fleet = Fleet::builder().nodes(2).start();
    let (vip, addresses) = (FREE_ADDRESSES[0], AddressLog::start(&fleet));
    let spec = format!(
        "version: 1
global: {{maxconn: 30}}
defaults: {{timeouts: {{client: 5m, http_keep_alive: 5m}}}}
addresses: [{{ip: {vip}}}]
frontends:
- {{name: web, binds: [{{port: 80}}], default_response: {{status: 200}}}}
- {{name: api, binds: [{{port: 81}}], maxconn: 10, default_response: {{status: 200}}}}
"
    );
    fleet.apply_and_wait(1, &spec);
    for number in [1, 2] {
        drop(fleet.start_vrrp(number));
    }
    let holder = wait_for("the VIP has a standby", FLEET_TIMEOUT, || {
        check_failover_order(&fleet, IpAddr::from(vip), &[1, 2])
    });
    let acquisitions = addresses.acquisitions(vip);
    let connect = |port: u16, count: usize| {
        let connect_one = |_| {
            let mut connection =
                KeepAliveConnection::open(fleet.outside(), SocketAddr::from((vip, port))).unwrap();
            connection.get("/").unwrap();
            connection
        };
        Vec::from_iter((0..count).map(connect_one))
    };
    let is_reported = || {
        let problems = problems_seen_by(&fleet, "ada").unwrap();
        problems
            .iter()
            .any(|problem| problem.id == "maxconn-reached")
    };

    // One connection is left for both the frontend and the process.
    let mut connections = vec![connect(81, 9), connect(80, 20)];
    repeat_for(Instant::now(), Duration::from_secs(16), || {
        assert!(!is_reported());
    });

    connections.push(connect(81, 1));
    for (subject, symptom, field) in [
        (
            "",
            "HAProxy stays at its limit of 30 connections",
            "`global.maxconn`",
        ),
        (
            "api",
            "Frontend api stays at its limit of 10 connections",
            "`maxconn` of frontend api",
        ),
    ] {
        let problem = wait_problem(&fleet, "maxconn-reached", |problem| {
            problem.subject == subject
        });
        assert_eq!(
            (problem.level(), &*problem.sentence),
            (Level::Critical, symptom)
        );
        assert_eq!(problem.node_ids, [fleet.node(holder).id()]);
        assert!(problem.next_step.contains(field), "{problem:?}");
    }
    let response = http_get_from(fleet.outside(), (vip, 80).into(), Duration::from_secs(5));
    assert_eq!(response.err(), Some(RequestError::TimedOut));

    assert_eq!(addresses.acquisitions(vip), acquisitions);

    let drain = ["node", "drain", fleet.node(holder).id()];
    fleet.client().run(&drain).expect_code(0);
    wait_problem(&fleet, "maxconn-reached", |problem| {
        problem.level() == Level::Warning
    });

    drop(connections);
    wait_until("the problem clears", FLEET_TIMEOUT, || !is_reported());
}
