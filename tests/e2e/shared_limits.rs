//! Connection limits and rate limits that apply to the whole fleet. A server's `maxconn: {fleet: N}` is divided among
//! the nodes, and a rate limit with `scope: fleet` counts a client's requests to all nodes together.

use std::io::Write as _;
use std::net::{TcpListener, TcpStream};
use std::time::{Duration, Instant};

use hafleet_tests::fleet::FLEET_TIMEOUT;
use hafleet_tests::spec::marked_spec;
use hafleet_tests::{Fleet, repeat_for, wait_for};
use rustix::process::Signal;

/// Waits until the nodes `numbers` limit every server to `maxconn` connections (`slim` in HAProxy's statistics).
#[track_caller]
fn wait_per_node_limit(fleet: &Fleet, numbers: &[usize], maxconn: u32) {
    let expression = format!(
        "size(lbs) == {} && lbs.all(lb, size(lb.servers) > 0 && lb.servers.all(s, s.slim == {maxconn}))",
        numbers.len()
    );
    let client = fleet.client_as("ada", numbers);
    wait_for(
        "each node applies its portion of the limit",
        FLEET_TIMEOUT,
        || {
            let result = client.run(&["query", &expression, "--exit-code", "--allow-missing", "1"]);
            let is_applied = result.code == Some(0);
            is_applied.then_some(()).ok_or_else(|| result.to_string())
        },
    );
}

#[test]
#[ignore = "needs root"]
fn connection_and_rate_limits_are_shared_across_nodes() {
    let fleet = Fleet::builder().start();
    let spec = |connections: u32| {
        let limit =
            "default_backend: app\n    rate_limits: [{requests: 60, per: 1m, scope: fleet}]";
        let spec = fleet.spec("first").replace("default_backend: app", limit);
        let server = format!("{{ maxconn: {{fleet: {connections}}}, name: s");
        spec.replace("{ name: s", &server)
    };
    fleet.apply_and_wait(1, &spec(30));
    // The connection limit of 30 is divided among the three live nodes.
    wait_per_node_limit(&fleet, &fleet.node_numbers(), 10);

    // The rate limit is 60 requests for the whole fleet. If it applied per node, the three nodes would serve 180.
    // `before_any` counts the requests served until the first node rejected the client. `before_all` counts the
    // requests served until every node had rejected the client.
    let served = fleet.request_until_limited(200);
    assert!(
        served.before_any >= 60 && served.before_all < 120,
        "{served:?}"
    );

    // The connection limit is divided again when an agent stops, and when that agent returns.
    let stopped = fleet.wait_follower();
    let remaining = fleet.all_except(&[stopped]);
    let processes_before: Vec<_> = remaining
        .iter()
        .map(|number| fleet.node(*number).wait_single_haproxy())
        .collect();
    fleet.node(stopped).terminate_agent();
    wait_per_node_limit(&fleet, &remaining, 15);
    fleet.node(stopped).start_agent();
    wait_per_node_limit(&fleet, &fleet.node_numbers(), 10);
    let processes_after: Vec<_> = remaining
        .iter()
        .map(|number| fleet.node(*number).wait_single_haproxy())
        .collect();
    assert_eq!(
        processes_before, processes_after,
        "changing the per-node limit needs no reload"
    );

    // A connection limit below the number of nodes causes a warning.
    let warned = fleet.client().apply(&spec(2), &[]).expect_code(0);
    assert!(
        warned
            .to_string()
            .contains("a limit of 2 is too low for 3 load balancers"),
        "{warned}"
    );
}

/// A server that never responds, so that every request keeps its connection.
struct StalledServer {
    listener: TcpListener,
    accepted: Vec<TcpStream>,
    clients: Vec<TcpStream>,
}

impl StalledServer {
    fn start(fleet: &Fleet) -> Self {
        let address = (fleet.outside_address(), 8101);
        let listener = fleet.outside().run(|| TcpListener::bind(address)).unwrap();
        listener.set_nonblocking(true).unwrap();
        Self {
            listener,
            accepted: Vec::new(),
            clients: Vec::new(),
        }
    }

    fn spec(&self, marker: &str, maxconn: &str) -> String {
        let spec = marked_spec(marker, &[self.listener.local_addr().unwrap()]);
        spec.replace("{ name: s", &format!("{{ maxconn: {maxconn}, name: s"))
    }

    /// Sends ten requests to node `number`, and asserts that the server then has `total` connections.
    #[track_caller]
    fn assert_saturates_at(&mut self, fleet: &Fleet, number: usize, total: usize) {
        let address = fleet.node(number).traffic_address();
        for _ in 0..10 {
            let mut client = fleet.outside().run(|| TcpStream::connect(address)).unwrap();
            client
                .write_all(b"GET / HTTP/1.1\r\nHost: a\r\n\r\n")
                .unwrap();
            self.clients.push(client);
        }
        let mut count_connections = || {
            self.accepted
                .extend(self.listener.incoming().map_while(Result::ok));
            self.accepted.len()
        };
        wait_for("the server is saturated", FLEET_TIMEOUT, || {
            let count = count_connections();
            (count >= total)
                .then_some(())
                .ok_or(format!("{count} connections"))
        });
        // Leave time for any excess connection to arrive.
        repeat_for(Instant::now(), Duration::from_millis(300), || {
            assert_eq!(count_connections(), total);
        });
    }
}

#[test]
#[ignore = "needs root"]
fn unsplit_connection_limit_applies_per_process_even_without_agents() {
    let fleet = Fleet::builder().nodes(2).start();
    let mut server = StalledServer::start(&fleet);
    // With `split: false`, the limit is not divided: each HAProxy process allows all six connections.
    let maxconn = "{fleet: 6, split: false}";
    fleet.apply_and_wait(1, &server.spec("first", maxconn));
    wait_per_node_limit(&fleet, &[1, 2], 6);
    server.assert_saturates_at(&fleet, 1, 6);
    // After a reload, the old process keeps its six connections, and the new process allows six more.
    fleet.apply_and_wait(1, &server.spec("second", maxconn));
    server.assert_saturates_at(&fleet, 1, 12);
    // Node 2 allows six more connections, even without any agent.
    fleet.kill_agent(1);
    fleet.kill_agent(2);
    server.assert_saturates_at(&fleet, 2, 18);
}

#[test]
#[ignore = "needs root"]
fn connection_limit_is_redistributed_while_a_nodes_haproxy_is_down() {
    let fleet = Fleet::builder()
        .nodes(2)
        .settings(crate::keep_hung_haproxy)
        .start();
    let mut server = StalledServer::start(&fleet);
    fleet.apply_and_wait(1, &server.spec("first", "{fleet: 6}"));
    wait_per_node_limit(&fleet, &[1, 2], 3);
    let haproxy = fleet.node(2).wait_single_haproxy();
    haproxy.signal(Signal::STOP);
    wait_per_node_limit(&fleet, &[1], 6);
    server.assert_saturates_at(&fleet, 1, 6);
    haproxy.signal(Signal::CONT);
    wait_per_node_limit(&fleet, &[1, 2], 3);
}

#[test]
#[ignore = "needs root"]
fn only_excess_requests_are_rejected_if_count_rejected_is_false() {
    let fleet = Fleet::builder().nodes(2).start();
    let limit = "default_backend: app\n    \
        rate_limits: [{requests: 40, per: 10s, scope: fleet, count_rejected: false}]";
    fleet.apply_and_wait(
        1,
        &fleet.spec("first").replace("default_backend: app", limit),
    );
    // The client sends 100 requests in each of two 10 s periods. The fleet should serve about 40 in each period. The
    // bounds are loose, but they exclude both a per-node limit (80 served) and a lockout (none in the second period).
    let served = [(); 2].map(|()| fleet.count_served(100));
    let is_near_limit = (40..=70).contains(&served[0]) && (20..=60).contains(&served[1]);
    assert!(is_near_limit, "served per period: {served:?}");
}
