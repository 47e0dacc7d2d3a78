//! Tests of the `Evaluator`, which computes the endpoints document from discovery results. A simulated leader drives
//! it.
//!
//! A *source*, such as a file or a DNS name, reports the servers of a backend. `SPEC` has one backend with two file
//! sources.
//!
//! The *guard* defers a large removal of servers until `shrink_confirm` consecutive polls have reported that removal.
//! The default is 3 polls.

use std::net::Ipv4Addr;
use std::time::Duration;

use hafleet_model::endpoints::ServiceKind;
use hafleet_model::{AgentPorts, Spec, spec};
use tokio::time::Instant;

use super::*;
use crate::bindings::{Specs, SupersededSpecs};
use crate::checks::Checks;
use crate::mapping;
use crate::response::{
    Address, AddressKind, DiscoveredServer, Readiness, SourceError, SourceResponse,
};
use crate::source::SourceUpdate;
use crate::states::SourceStates;

#[path = "evaluator_handover_tests.rs"]
mod handover;

const POLL_INTERVAL: Duration = Duration::from_secs(10);

const SPEC: &str = "
version: 1
frontends:
  - {name: web, binds: [{port: 80}], default_backend: app}
backends:
  - name: app
    sources:
      - file: {path: /one, port: 80}
      - file: {path: /two, port: 80}
";

fn discovered_server(id: &str, last_octet: u8) -> DiscoveredServer {
    DiscoveredServer {
        id: id.into(),
        addresses: vec![Address {
            kind: AddressKind::Private,
            ip: Ipv4Addr::new(192, 0, 2, last_octet).into(),
        }],
        port: Some(80),
        weight: None,
        zone: None,
        readiness: Readiness::InService,
        labels: BTreeMap::new(),
    }
}

/// Returns a response with one server per ID. The ID `N` becomes the server `sN` at `192.0.2.N`.
fn ok_response(ids: &[u8]) -> Result<SourceResponse, SourceError> {
    let servers = ids
        .iter()
        .map(|id| discovered_server(&format!("s{id}"), *id));
    Ok(SourceResponse {
        servers: servers.collect(),
        ..SourceResponse::default()
    })
}

fn failure() -> Result<SourceResponse, SourceError> {
    Err(SourceError::unreachable("the source", "timed out"))
}

struct Leader {
    spec: Spec,
    other_specs: Vec<Spec>,
    superseded_specs: Vec<Spec>,
    agents: AgentPorts,
    checks: Checks,
    has_quorum: bool,
    evaluator: Evaluator,
    states: SourceStates,
    document: Endpoints,
    now: Instant,
}

impl Leader {
    fn new(text: &str) -> Self {
        Self {
            spec: spec::load(text).unwrap().spec,
            other_specs: Vec::new(),
            superseded_specs: Vec::new(),
            agents: AgentPorts::default(),
            checks: Checks::new(),
            has_quorum: true,
            evaluator: Evaluator::new("shop", "lb1".parse().unwrap()),
            states: SourceStates::default(),
            document: Endpoints::default(),
            now: Instant::now(),
        }
    }

    /// Returns a new leader that inherits the endpoints document but no source state.
    fn successor(self) -> Self {
        Self {
            evaluator: Evaluator::new("shop", "lb2".parse().unwrap()),
            states: SourceStates::default(),
            ..self
        }
    }

    fn receive(&mut self, query: Query, result: Result<SourceResponse, SourceError>) {
        let update = SourceUpdate {
            count: 0,
            at: self.now,
            result,
        };
        self.states
            .by_query
            .entry(query)
            .or_default()
            .record(update);
    }

    fn receive_file(&mut self, path: &str, result: Result<SourceResponse, SourceError>) {
        self.receive(Query::File(path.into()), result);
    }

    /// Evaluates the sources without storing the endpoints.
    fn preview(&mut self) -> Evaluation {
        let evaluation = self.evaluator.evaluate(Inputs {
            specs: &self.specs(),
            states: &self.states,
            previous: &self.document,
            agents: &self.agents,
            checks: &self.checks,
            has_quorum: self.has_quorum,
            now: self.now,
            now_ms: 0,
        });
        // Like the engine, forget the sources that are no longer used.
        self.states
            .by_query
            .retain(|query, _| evaluation.queries.contains_key(query));
        assert_eq!(
            Endpoints::parse(&evaluation.endpoints.body()).unwrap(),
            evaluation.endpoints
        );
        evaluation
    }

    fn specs(&self) -> Specs {
        Specs {
            committed: self.spec.clone(),
            upcoming: self.other_specs.clone(),
            superseded: SupersededSpecs::new(self.superseded_specs.clone()),
        }
    }

    /// Returns the queries of the spec's backends, in order.
    fn queries(&self) -> Vec<Query> {
        let specs = self.specs();
        let backends = discovered_backends(&specs, &[], "shop").into_iter();
        backends
            .flat_map(|backend| backend.bindings)
            .map(|binding| binding.query)
            .collect()
    }

    /// Evaluates the sources and stores the endpoints. Returns the server names and state of the backend `app`.
    fn evaluate(&mut self) -> (String, BackendState) {
        let evaluation = self.preview();
        self.document = evaluation.endpoints;
        let servers = self
            .document
            .for_backend("app")
            .iter()
            .map(|endpoint| endpoint.name.clone());
        let servers: Vec<_> = servers.collect();
        (servers.join(" "), evaluation.backends["app"].state.clone())
    }

    fn evaluate_servers(&mut self) -> String {
        let (servers, _state) = self.evaluate();
        servers
    }

    /// Advances the clock by one interval and evaluates. `/one` reports `first_ids`, and `/two` reports `second_ids`.
    fn poll(&mut self, first_ids: &[u8], second_ids: &[u8]) -> (String, BackendState) {
        self.now += POLL_INTERVAL;
        self.receive_file("/one", ok_response(first_ids));
        self.receive_file("/two", ok_response(second_ids));
        self.evaluate()
    }
}

fn is_deferred(state: &BackendState) -> bool {
    matches!(state, BackendState::Deferred(_))
}

#[test]
fn reused_address_is_flapping_only_under_the_same_name() {
    for (names, expected) in [(["x"; 4], "s1 s2 x"), (["a", "b", "c", "d"], "s1 s2")] {
        let mut leader = Leader::new(SPEC);
        leader.poll(&[1, 2], &[]);
        for name in names {
            let response = SourceResponse {
                servers: vec![discovered_server(name, 9)],
                ..SourceResponse::default()
            };
            leader.receive_file("/two", Ok(response));
            leader.evaluate();
            leader.poll(&[1, 2], &[]);
        }
        assert_eq!(leader.evaluate_servers(), expected);
    }
}

#[test]
fn backend_without_servers_does_not_wait_for_all_sources() {
    let mut leader = Leader::new(SPEC);
    leader.receive_file("/one", ok_response(&[1]));
    let waiting = BackendState::Waiting(vec!["file /two".into()]);
    assert_eq!(leader.evaluate(), ("s1".into(), waiting.clone()));
    leader.receive_file("/two", failure());
    assert_eq!(leader.evaluate(), ("s1".into(), waiting));
    leader.receive_file("/two", ok_response(&[2]));
    assert_eq!(leader.evaluate(), ("s1 s2".into(), BackendState::InSync));
}

#[test]
fn failing_source_that_had_no_servers_does_not_block_other_sources() {
    let mut leader = Leader::new(SPEC);
    leader.poll(&[1], &[]);
    let mut leader = leader.successor();
    leader.receive_file("/one", ok_response(&[1, 3]));
    leader.receive_file("/two", failure());
    let waiting = BackendState::Waiting(vec!["file /two".into()]);
    assert_eq!(leader.evaluate(), ("s1 s3".into(), waiting));
}

#[test]
fn new_source_does_not_delay_the_new_servers_of_other_sources() {
    let mut leader = Leader::new(SPEC);
    leader.poll(&[1], &[2]);
    leader.spec = spec::load(&SPEC.replace("/two", "/three")).unwrap().spec;
    leader.receive_file("/one", ok_response(&[1, 4]));
    assert_eq!(leader.evaluate_servers(), "s1 s2 s4");
}

const CLUSTERS_SPEC: &str = "
version: 1
backends:
  - name: app
    sources:
      - kubernetes: {cluster: blue, namespace: shop, service: web, via: pods, weight: 10}
      - kubernetes: {cluster: green, namespace: shop, service: web, via: pods}
";

impl Leader {
    /// Receives the pods of the clusters `blue` and `green`, and returns the backend's servers as `name=weight`.
    /// Pod number `N` of the cluster `blue` is named `blue.N` and has the address `192.0.2.N`.
    fn receive_pods(&mut self, clusters: [&[(u8, Readiness)]; 2]) -> String {
        self.now += POLL_INTERVAL;
        for ((query, pods), cluster) in self
            .queries()
            .into_iter()
            .zip(clusters)
            .zip(["blue", "green"])
        {
            let servers = pods.iter().map(|&(number, readiness)| DiscoveredServer {
                readiness,
                ..discovered_server(&format!("{cluster}.{number}"), number)
            });
            let (mut unready, servers): (Vec<_>, _) =
                servers.partition(|pod| pod.readiness == Readiness::OutOfService);
            for pod in &mut unready {
                pod.readiness = Readiness::InService;
            }
            let response = SourceResponse {
                servers,
                unready,
                ..SourceResponse::default()
            };
            self.receive(query, Ok(response));
        }
        self.evaluate();
        let servers = self.document.for_backend("app").iter();
        let servers: Vec<_> = servers
            .map(|server| format!("{}={}", server.name, server.weight))
            .collect();
        servers.join(" ")
    }
}

#[test]
fn terminating_pods_drain_only_if_another_pod_is_in_service() {
    let mut leader = Leader::new(CLUSTERS_SPEC);
    let blue = [(1, Readiness::Terminating), (2, Readiness::Draining)];
    let green = [(3, Readiness::InService)];
    // A weight of 0 drains a pod. The terminating pod `blue.1` keeps its weight while no other pod is in service.
    assert_eq!(leader.receive_pods([&blue, &[]]), "blue.1=10 blue.2=0");
    assert_eq!(
        leader.receive_pods([&blue, &green]),
        "blue.1=0 blue.2=0 green.3=100"
    );
    // The blue pods disappear. They were already drained, so the guard does not defer their removal.
    assert_eq!(leader.receive_pods([&[], &green]), "green.3=100");
    // The guard defers the removal of `green.3`, because that pod was in service.
    assert_eq!(leader.receive_pods([&[], &[]]), "green.3=100");
}

#[test]
fn duplicate_pod_address_across_clusters_is_reported() {
    let mut leader = Leader::new(CLUSTERS_SPEC);
    let pods = [(1, Readiness::InService)];
    assert_eq!(leader.receive_pods([&pods, &pods]), "blue.1=10");
    let evaluation = leader.preview();
    let skipped = evaluation.skipped["kubernetes green/shop/web via pods"].first();
    assert!(skipped.unwrap().reason.contains("address of blue.1"));
}

#[test]
fn old_servers_are_kept_until_new_sources_respond() {
    let mut leader = Leader::new(SPEC);
    leader.poll(&[1], &[2]);

    // Replace the source that reported `s2`. The server stays until the new source responds successfully.
    leader.spec = spec::load(&SPEC.replace("/two", "/three")).unwrap().spec;
    leader.receive_file("/one", ok_response(&[1]));
    assert_eq!(leader.evaluate_servers(), "s1 s2");
    leader.receive_file("/three", failure());
    assert_eq!(leader.evaluate_servers(), "s1 s2");
    leader.receive_file("/three", ok_response(&[3]));
    assert_eq!(leader.evaluate(), ("s1 s3".into(), BackendState::InSync));
}

#[test]
fn old_servers_stay_until_approved_if_new_sources_report_no_servers() {
    let mut leader = Leader::new(SPEC);
    leader.poll(&[1], &[2]);
    let new_spec = SPEC.replace("/one", "/three").replace("/two", "/four");
    leader.spec = spec::load(&new_spec).unwrap().spec;
    let mut poll = || {
        leader.now += POLL_INTERVAL;
        leader.receive_file("/three", ok_response(&[]));
        leader.receive_file("/four", ok_response(&[]));
        leader.evaluate()
    };
    for _ in 0..5 {
        let (servers, state) = poll();
        assert_eq!((servers.as_str(), is_deferred(&state)), ("s1 s2", true));
    }
    leader.evaluator.approve("app");
    assert_eq!(leader.evaluate(), (String::new(), BackendState::InSync));
}

#[test]
fn static_servers_are_kept_until_the_new_sources_respond() {
    let static_spec = "version: 1\nbackends:\n  - {name: app, servers: [{name: s9, address: 192.0.2.9, port: 80}]}\n";
    let mut leader = Leader::new(static_spec);
    // When a user replaces a backend's static servers with sources, the leader first copies those servers into the
    // endpoints. The copies keep serving until the sources respond.
    let static_copy = |name: &str| Endpoint {
        name: name.into(),
        address: Ipv4Addr::new(192, 0, 2, 9).into(),
        port: 80,
        weight: 100,
        zone: None,
        source: STATIC_SOURCE.into(),
    };
    let copies = vec![static_copy("s8"), static_copy("s9")];
    leader.document.backends = [("app".to_owned(), copies)].into();
    let evaluate_names = |leader: &mut Leader| {
        let evaluation = leader.preview();
        leader.document = evaluation.endpoints;
        let servers = leader.document.for_backend("app").iter();
        servers
            .map(|server| server.name.clone())
            .collect::<Vec<_>>()
    };

    // The copy of `s8` is dropped, because the spec does not list that server.
    assert_eq!(evaluate_names(&mut leader), ["s9"]);

    // Replace the static server with sources.
    leader.spec = spec::load(SPEC).unwrap().spec;
    assert_eq!(evaluate_names(&mut leader), ["s9"]);
    leader.receive_file("/one", ok_response(&[1]));
    leader.receive_file("/two", ok_response(&[2]));
    assert_eq!(evaluate_names(&mut leader), ["s1", "s2"]);
}

#[test]
fn errors_never_remove_servers() {
    let mut leader = Leader::new(SPEC);
    leader.poll(&[1], &[2]);
    for _ in 0..10 {
        leader.now += POLL_INTERVAL;
        leader.receive_file("/one", failure());
        leader.receive_file("/two", ok_response(&[2, 3]));
        assert_eq!(leader.evaluate_servers(), "s1 s2 s3");
    }
}

#[test]
fn empty_response_takes_effect_after_the_configured_number_of_polls() {
    let two_poll_spec = SPEC.replace("frontends:", "discovery: {shrink_confirm: 2}\nfrontends:");
    for (spec, required_polls) in [(SPEC, 3), (two_poll_spec.as_str(), 2)] {
        let mut leader = Leader::new(spec);
        leader.poll(&[1], &[]);
        for _ in 1..required_polls {
            let (servers, state) = leader.poll(&[], &[]);
            assert!(
                servers == "s1" && is_deferred(&state),
                "{required_polls}: {state:?}"
            );
        }
        let empty = (String::new(), BackendState::InSync);
        assert_eq!(leader.poll(&[], &[]), empty, "{required_polls}");
    }
}

#[test]
fn errors_between_empty_responses_keep_the_servers() {
    let mut leader = Leader::new(SPEC);
    leader.poll(&[1], &[]);
    // Each error resets the count of confirming polls, so the removal is never confirmed.
    for _ in 0..5 {
        leader.poll(&[], &[]);
        leader.now += POLL_INTERVAL;
        leader.receive_file("/one", failure());
        assert_eq!(leader.evaluate_servers(), "s1");
    }
}

#[test]
fn approval_applies_a_deferred_removal() {
    let mut leader = Leader::new(SPEC);
    leader.poll(&[1, 2], &[3]);
    let (_, state) = leader.poll(&[1], &[]);
    assert!(is_deferred(&state));
    leader.evaluator.approve("app");
    assert_eq!(leader.evaluate(), ("s1".into(), BackendState::InSync));
}

#[test]
fn new_leader_starts_from_the_stored_endpoints() {
    let mut leader = Leader::new(SPEC);
    leader.poll(&[1], &[2]);
    let mut leader = leader.successor();
    assert_eq!(leader.evaluate_servers(), "s1 s2");
    leader.receive_file("/one", failure());
    assert_eq!(leader.evaluate_servers(), "s1 s2");
    leader.receive_file("/two", ok_response(&[2, 3]));
    assert_eq!(leader.evaluate_servers(), "s1 s2 s3");
}

#[test]
fn removing_a_source_removes_its_servers_immediately() {
    let mut leader = Leader::new(SPEC);
    leader.poll(&[1, 2, 3], &[4]);
    leader.spec.backends[0].sources.remove(0);
    assert_eq!(leader.evaluate_servers(), "s4");
}

#[test]
fn new_leader_keeps_containers_until_their_node_reports() {
    let text = SPEC.replace("file: {path: /two, port: 80}", "docker: {}");
    let mut leader = Leader::new(&text);
    let node = |id: &str| NodeId::new(id).unwrap();
    let publish = |leader: &mut Leader, id: &str, mut response: SourceResponse| {
        for server in &mut response.servers {
            server
                .labels
                .insert(mapping::BACKEND_LABEL.into(), "app".into());
        }
        let update = SourceUpdate {
            count: 0,
            at: leader.now,
            result: Ok(response),
        };
        leader
            .states
            .containers
            .entry(node(id))
            .or_default()
            .record(update);
    };
    leader.receive_file("/one", ok_response(&[1]));
    publish(&mut leader, "a", ok_response(&[2]).unwrap());
    publish(&mut leader, "b", ok_response(&[3]).unwrap());
    assert_eq!(leader.evaluate_servers(), "s1 s2 s3");

    let mut leader = leader.successor();
    // The container `s2` stays until its node, `a`, reports to the new leader.
    leader.receive_file("/one", ok_response(&[1]));
    publish(&mut leader, "b", ok_response(&[3, 4]).unwrap());
    assert_eq!(leader.evaluate_servers(), "s1 s2 s3 s4");
    publish(&mut leader, "a", SourceResponse::default());
    assert_eq!(leader.evaluate_servers(), "s1 s3 s4");
}

#[test]
fn etcd_services_become_backends_and_their_removal_is_deferred() {
    let text = SPEC.replace("frontends:", "discovery:\n  etcd: {endpoints: ['http://192.0.2.1:2379']}\n  services: {prefix: /haproxy-a, frontend: web}\nfrontends:");
    let mut leader = Leader::new(&text);
    let query = Query::for_services(&leader.spec).unwrap();
    let service = |name: &str, upstream: Option<&str>| Service {
        name: name.into(),
        port: 80,
        balance: None,
        upstreams: upstream
            .map(|text| text.parse().unwrap())
            .into_iter()
            .collect(),
        kind: ServiceKind::Http {
            domain: Some(format!("{name}.test")),
            path_prefix: None,
            certificate: None,
        },
    };
    let services_response = |services: Vec<Service>| {
        Ok(SourceResponse {
            services,
            ..SourceResponse::default()
        })
    };

    // Each service in etcd becomes a backend. `db` lists no server addresses (upstreams), so its name is resolved
    // through DNS. `app` is skipped, because the spec already has a backend with that name.
    let initial = vec![
        service("db", None),
        service("shop", Some("192.0.2.7:80")),
        service("app", None),
    ];
    leader.receive(query.clone(), services_response(initial));
    leader.evaluate();
    let evaluation = leader.preview();
    assert_eq!(leader.document.for_backend("shop")[0].name, "192.0.2.7:80");
    let waiting = BackendState::Waiting(vec!["dns db A".into()]);
    assert_eq!(evaluation.backends["db"].state, waiting);
    let skipped: Vec<_> = evaluation.skipped[&query.to_string()].iter().collect();
    assert_eq!(
        skipped[0].name, "app",
        "the spec already has a backend with this name"
    );

    // The first two empty responses are deferred, and the third takes effect.
    for _ in 0..2 {
        leader.now += POLL_INTERVAL;
        leader.receive(query.clone(), services_response(Vec::new()));
        leader.evaluate();
        assert_eq!(leader.document.services.len(), 3);
    }
    leader.now += POLL_INTERVAL;
    leader.receive(query, services_response(Vec::new()));
    leader.evaluate();
    assert!(leader.document.services.is_empty() && leader.document.for_backend("shop").is_empty());
}

#[test]
fn etcd_outage_does_not_confirm_the_removal_of_upstreams() {
    let text = SPEC.replace("frontends:", "discovery:\n  etcd: {endpoints: ['http://192.0.2.1:2379']}\n  services: {prefix: /haproxy-a, frontend: web}\nfrontends:");
    let mut leader = Leader::new(&text);
    let query = Query::for_services(&leader.spec).unwrap();
    let with_upstreams = |count: u8| SourceResponse {
        services: vec![Service {
            name: "shop".into(),
            port: 80,
            balance: None,
            upstreams: (1..=count)
                .map(|octet| std::net::SocketAddr::from(([192, 0, 2, octet], 80)))
                .collect(),
            kind: ServiceKind::Http {
                domain: Some("shop.test".into()),
                path_prefix: None,
                certificate: None,
            },
        }],
        ..SourceResponse::default()
    };
    let mut servers_after = |result: Result<SourceResponse, SourceError>| {
        leader.now += POLL_INTERVAL;
        leader.receive(query.clone(), result);
        leader.evaluate();
        leader.document.for_backend("shop").len()
    };

    assert_eq!(servers_after(Ok(with_upstreams(4))), 4);
    assert_eq!(servers_after(Ok(with_upstreams(1))), 4);
    for _ in 0..5 {
        assert_eq!(servers_after(failure()), 4);
    }
    // After the outage, three consecutive responses confirm the removal.
    for expected in [4, 4, 1] {
        assert_eq!(servers_after(Ok(with_upstreams(1))), expected);
    }
}

/// Returns a server at `socket_addr` that is valid for every kind of source.
fn server_at(id: &str, socket_addr: &str) -> DiscoveredServer {
    let socket_addr: std::net::SocketAddr = socket_addr.parse().unwrap();
    let address = |kind| Address {
        kind,
        ip: socket_addr.ip(),
    };
    DiscoveredServer {
        addresses: vec![address(AddressKind::Private)],
        port: Some(socket_addr.port()),
        labels: [(mapping::BACKEND_LABEL.to_owned(), "app".to_owned())].into(),
        ..discovered_server(id, 1)
    }
}

fn response_at(addresses: &[(&str, &str)]) -> Result<SourceResponse, SourceError> {
    let servers = addresses
        .iter()
        .map(|(id, socket_addr)| server_at(id, socket_addr));
    Ok(SourceResponse {
        servers: servers.collect(),
        ..SourceResponse::default()
    })
}

/// Returns a leader that knows of an agent at 192.0.2.11:6666. The spec has one backend, which uses `source`.
fn leader_with_agent(source: &str) -> Leader {
    let text = format!(
        "version: 1\ndiscovery: {{etcd: {{endpoints: ['http://192.0.2.1:2379']}}}}\nbackends:\n- name: app\n  sources: [{source}]\n"
    );
    let mut leader = Leader::new(&text);
    let agent = ("lb1".parse().unwrap(), "192.0.2.11:6666".parse().unwrap());
    leader.agents = [agent].into_iter().collect();
    leader
}

/// Advances the clock by one interval, receives `result` from the spec's first source, and evaluates.
fn evaluate_result(leader: &mut Leader, result: Result<SourceResponse, SourceError>) -> Evaluation {
    leader.now += POLL_INTERVAL;
    let query = leader.queries().remove(0);
    if query == Query::Docker {
        let state = leader.states.containers.entry("lb1".parse().unwrap());
        state.or_default().record(SourceUpdate {
            count: 0,
            at: leader.now,
            result,
        });
    } else {
        leader.receive(query, result);
    }
    let evaluation = leader.preview();
    leader.document = evaluation.endpoints.clone();
    evaluation
}

fn server_names(evaluation: &Evaluation) -> Vec<&str> {
    let servers = evaluation.endpoints.for_backend("app").iter();
    servers.map(|server| server.name.as_str()).collect()
}

#[test]
fn servers_at_agent_ports_are_skipped_for_every_source_kind() {
    for source in [
        "{file: {path: /x}}",
        "{etcd: {port: 1}}",
        "{docker: {port: 1}}",
        "{dns: {name: app.test, record: srv}}",
        "{ec2: {vpc: vpc-1, port: 6666}}",
    ] {
        let mut leader = leader_with_agent(source);
        let addresses = [
            ("agent-port", "192.0.2.11:6666"),
            ("agent-port-on-loopback", "127.0.0.11:6666"),
            ("external", "192.0.2.7:6666"),
        ];
        let evaluation = evaluate_result(&mut leader, response_at(&addresses));
        assert_eq!(
            server_names(&evaluation).len(),
            1,
            "{source}: {evaluation:?}"
        );
        assert_eq!(
            evaluation.endpoints.for_backend("app")[0].address,
            Ipv4Addr::new(192, 0, 2, 7)
        );
        assert_eq!(evaluation.rejected.len(), 2);
        let skipped = evaluation.skipped.values().flatten();
        let skipped: Vec<_> = skipped
            .filter(|item| item.reason.contains("is an agent port of lb1"))
            .collect();
        assert_eq!(skipped.len(), 2, "{evaluation:?}");
    }
}

#[test]
fn loopback_requires_opt_in_but_existing_servers_are_kept() {
    let addresses = [("loopback", "127.0.0.5:80"), ("external", "192.0.2.7:80")];
    let mut leader = leader_with_agent("{file: {path: /x, loopback: true}}");
    let evaluation = evaluate_result(&mut leader, response_at(&addresses));
    assert_eq!(server_names(&evaluation), ["external", "loopback"]);
    assert!(evaluation.rejected.is_empty() && evaluation.on_loopback.is_empty());

    let mut leader = leader_with_agent("{file: {path: /x}}");
    let evaluation = evaluate_result(&mut leader, response_at(&addresses));
    assert_eq!(server_names(&evaluation), ["external"]);
    let rejected = evaluation.rejected.first().unwrap();
    assert!(
        rejected.name == "loopback" && rejected.reason.contains("127.0.0.5:80"),
        "{rejected:?}"
    );
    assert!(rejected.reason.contains("`loopback: true`"), "{rejected:?}");

    // If an older release has stored a loopback server, that server is kept. A new loopback server is still rejected.
    let mut leader = leader_with_agent("{file: {path: /x}}");
    leader.document = legacy_endpoints(&addresses);
    let extended = [addresses.as_slice(), &[("new", "127.0.0.6:80")]].concat();
    let evaluation = evaluate_result(&mut leader, response_at(&extended));
    assert_eq!(server_names(&evaluation), ["external", "loopback"]);
    assert_eq!(evaluation.on_loopback.first().unwrap().name, "loopback");
    assert_eq!(evaluation.rejected.first().unwrap().name, "new");
}

/// Returns endpoints as written by an older release, which accepted servers on loopback and at agent ports.
fn legacy_endpoints(addresses: &[(&str, &str)]) -> Endpoints {
    let servers = addresses.iter().map(|(name, socket_addr)| {
        let socket_addr: std::net::SocketAddr = socket_addr.parse().unwrap();
        Endpoint {
            name: (*name).into(),
            address: socket_addr.ip(),
            port: socket_addr.port(),
            weight: 100,
            zone: None,
            source: "file /x".into(),
        }
    });
    Endpoints {
        backends: [("app".to_owned(), servers.collect())].into(),
        ..Endpoints::default()
    }
}

#[test]
fn stored_server_at_an_agent_port_is_always_removed() {
    let addresses = [
        ("agent-port", "127.0.0.11:6666"),
        ("loopback", "127.0.0.5:80"),
    ];
    for result in [response_at(&addresses), failure()] {
        let mut leader = leader_with_agent("{file: {path: /x, loopback: true}}");
        leader.document = legacy_endpoints(&addresses);
        assert_eq!(
            server_names(&evaluate_result(&mut leader, result)),
            ["loopback"]
        );
    }
}

#[test]
fn servers_that_share_a_name_are_never_renamed() {
    let mut leader = Leader::new(SPEC);
    let mut poll = |last_octets: &[u8]| {
        leader.now += POLL_INTERVAL;
        let servers = last_octets
            .iter()
            .map(|last_octet| discovered_server("web", *last_octet))
            .collect();
        let shared = SourceResponse {
            servers,
            ..SourceResponse::default()
        };
        leader.receive_file("/one", Ok(shared));
        leader.receive_file("/two", ok_response(&[9]));
        leader.evaluate_servers()
    };

    assert_eq!(poll(&[2]), "s9 web");
    // A new server does not take over the name `web`, even though its address sorts first.
    assert_eq!(poll(&[1, 2]), "s9 web web-192.0.2.1:80");
    // When `web` is removed, the new server is not renamed to `web`. A rename would give it the removed server's drain.
    assert_eq!(poll(&[1]), "s9 web-192.0.2.1:80");
    assert_eq!(poll(&[1, 3]), "s9 web-192.0.2.1:80 web-192.0.2.3:80");
}

#[test]
fn servers_outside_team_networks_are_removed_immediately() {
    // Returns a spec in which the team `shop` may use `network`. The team's part has one backend with a DNS source.
    let spec_granting = |network: &str| {
        let text = format!(
            "{SPEC}teams: [{{name: shop, frontend: web, hosts: [shop.example.com], networks: [{network}]}}]"
        );
        let part = "{version: 1, part: shop/cart, backends: [{name: shop.cart, sources: [{dns: {name: cart.internal, port: 80}}]}]}";
        let part = spec::load_part(part).unwrap().into();
        spec::load(&text).unwrap().with_parts([part]).unwrap().spec
    };

    let mut leader = Leader::new(SPEC);
    // The first network contains servers 1 to 3. The second network contains only server 1, so servers 2 and 3 are
    // removed. The guard does not defer that removal.
    for (network, accepted) in [("192.0.2.0/30", 3), ("192.0.2.1", 1)] {
        leader.spec = spec_granting(network);
        leader.receive(leader.queries().pop().unwrap(), ok_response(&[1, 2, 3, 9]));
        let evaluation = leader.preview();
        assert_eq!(evaluation.backends["shop.cart"].state, BackendState::InSync);
        assert_eq!(evaluation.rejected.len(), 4 - accepted);
        let reason = &evaluation.rejected.last().unwrap().reason;
        assert!(reason.contains("networks of team shop"), "{reason}");
        leader.document = evaluation.endpoints;
        assert_eq!(leader.document.for_backend("shop.cart").len(), accepted);
    }
}
