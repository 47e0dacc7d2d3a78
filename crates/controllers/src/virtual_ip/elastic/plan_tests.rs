//! Tests the planned moves of Elastic IPs.
//!
//! - An *address* is an Elastic IP, unless it is called private. The tests name them `a`, `b` and `c`.
//! - A *target* is a node's secondary private IP, with which an address can be associated.
//! - A target is *unconfigured* if EC2 has assigned it to the node, but the node's operating system lacks that IP.
//! - An *obstacle* is a reported problem that would prevent a future failover.

use std::net::Ipv4Addr;
use std::sync::LazyLock;
use std::time::Duration;

use hafleet_haproxy::RenderedConfig;
use tokio::time::Instant;

use super::*;

const INSTANCE_PUBLIC_IP: [u8; 4] = [203, 0, 113, 1];

fn id(node: &str) -> NodeId {
    NodeId::new(node).unwrap()
}

/// Returns a node with `status`. Its agent is live unless `status` is `Uncertain` or `OutOfService("unreachable")`.
fn node(name: &str, status: PublicationState) -> (NodeId, Node) {
    let instance = Ec2Instance {
        region: None,
        id: format!("i-{name}"),
    };
    let is_live = !matches!(
        status,
        PublicationState::OutOfService("unreachable") | PublicationState::Uncertain(_)
    );
    let node = Node {
        status,
        is_live,
        can_serve: is_live,
        is_leaving: false,
        instance: Some(instance),
        machine_addresses: BTreeSet::new(),
        data_address: None,
    };
    (id(name), node)
}

/// Returns a node's primary private IP, 10.0.0.0, followed by `secondary_count` targets from 10.0.0.1 upwards.
fn private_addresses(name: &str, secondary_count: u8) -> Vec<PrivateAddress> {
    let addresses = (0..=secondary_count).map(|number| PrivateAddress {
        region: "eu-west-1".into(),
        zone: Some("eu-west-1a".into()),
        instance: format!("i-{name}"),
        interface: format!("eni-{name}"),
        address: [10, 0, 0, number].into(),
        is_primary: number == 0,
        public: (number == 0).then_some(INSTANCE_PUBLIC_IP.into()),
    });
    addresses.collect()
}

/// Builds EC2's view of `lb1` to `lb3`, each with `secondary_count` targets. There is one Elastic IP per entry of
/// `holders`: `holders[0]` is the node that holds `a`, `holders[1]` holds `b`, and so on.
fn snapshot_with(holders: &[Option<&str>], secondary_count: u8) -> Ec2Snapshot {
    let mut targets: Vec<_> = ["lb1", "lb2", "lb3"]
        .into_iter()
        .flat_map(|name| private_addresses(name, secondary_count))
        .collect();
    let mut addresses = BTreeMap::new();
    for (number, (holder, id)) in (1..).zip(holders.iter().zip('a'..)) {
        let address = Ipv4Addr::new(192, 0, 2, number);
        let instance = holder.map(|holder| format!("i-{holder}"));
        let mut free = targets.iter_mut().filter(|target| target.public.is_none());
        if let Some(target) = free.find(|target| Some(&target.instance) == instance.as_ref()) {
            target.public = Some(address);
        }
        let association = instance.map(|instance| Association {
            id: format!("at-{instance}"),
            instance: Some(instance),
        });
        let address = ElasticIp {
            id: id.to_string(),
            region: "eu-west-1".into(),
            border_group: Some("eu-west-1".into()),
            address,
            association,
        };
        addresses.insert(id.to_string(), address);
    }
    Ec2Snapshot {
        addresses,
        private_addresses: targets,
        border_groups: None,
    }
}

fn planner<'a>(
    snapshot: &'a Ec2Snapshot,
    nodes: &'a Nodes,
    history: &'a TargetHistory,
) -> Planner<'a> {
    static UNRESTRICTED: LazyLock<TargetRules> = LazyLock::new(TargetRules::default);
    Planner::new(snapshot, nodes, history, &UNRESTRICTED)
}

/// Returns the IDs of the *stranded* Elastic IPs. An Elastic IP is stranded unless it is on a node that is in service
/// and correctly configured.
fn stranded(snapshot: &Ec2Snapshot, nodes: &Nodes) -> Vec<String> {
    let history = TargetHistory::default();
    let addresses = snapshot.addresses.values();
    let stranded =
        addresses.filter(|address| planner(snapshot, nodes, &history).is_stranded(address));
    stranded.map(|address| address.id.clone()).collect()
}

/// Returns the new holder of each planned move.
fn destinations(snapshot: &Ec2Snapshot, nodes: &Nodes, history: &TargetHistory) -> Vec<String> {
    let moves = planner(snapshot, nodes, history).moves().into_iter();
    moves.map(|planned| planned.node.to_string()).collect()
}

/// Records that Elastic IP `a` could not be associated with the node `name`.
fn record_failed_move(
    history: &mut TargetHistory,
    snapshot: &Ec2Snapshot,
    name: &str,
    now: Instant,
) {
    let error = SourceError::unconfigured("EC2", "Gateway.NotAttached");
    history.record_failure(
        &snapshot.addresses["a"],
        &private_addresses(name, 1)[1],
        error,
        now,
    );
}

/// Makes the node `name` report that its operating system has the private IPs `10.0.0.<host>`.
fn set_machine_addresses(nodes: &mut Nodes, name: &str, hosts: impl IntoIterator<Item = u8>) {
    let addresses = hosts.into_iter().map(|host| IpAddr::from([10, 0, 0, host]));
    nodes.get_mut(&id(name)).unwrap().machine_addresses = addresses.collect();
}

/// Returns the allocation ID, new holder and cause of each planned move. Asserts that each move goes to a free target.
fn describe_moves(snapshot: &Ec2Snapshot, nodes: &Nodes) -> Vec<(String, String, String)> {
    let moves = planner(snapshot, nodes, &TargetHistory::default())
        .moves()
        .into_iter()
        .map(|planned| {
            assert_eq!(planned.to.instance, format!("i-{}", planned.node));
            assert_eq!((planned.to.is_primary, planned.to.public), (false, None));
            (
                planned.address.id,
                planned.node.to_string(),
                planned.cause.to_string(),
            )
        });
    moves.collect()
}

fn all_in_service() -> Nodes {
    ["lb1", "lb2", "lb3"]
        .map(|name| node(name, PublicationState::InService))
        .into()
}

#[test]
fn addresses_leave_drained_and_failed_nodes_but_not_uncertain_ones() {
    let snapshot = snapshot_with(&[Some("lb1"), Some("lb2"), None], 3);
    let expected =
        |id: &str, to: &str, reason: &str| (id.to_owned(), to.to_owned(), reason.to_owned());
    // With all nodes in service, only the unassigned address moves.
    let unassigned_move = expected("c", "lb3", "previously unassigned");
    assert_eq!(
        describe_moves(&snapshot, &all_in_service()),
        std::slice::from_ref(&unassigned_move)
    );
    // Address `a` leaves lb1 if that node is drained or has failed.
    for (status, reason) in [
        (PublicationState::Draining, "lb1 is drained"),
        (
            PublicationState::OutOfService("unreachable"),
            "lb1 is unreachable",
        ),
        (PublicationState::OutOfService("down"), "lb1 cannot serve"),
    ] {
        let mut nodes = all_in_service();
        nodes.extend([node("lb1", status)]);
        let actual = describe_moves(&snapshot, &nodes);
        assert!(
            actual
                .iter()
                .any(|(id, to, cause)| id == "a" && to != "lb1" && cause == reason),
            "{actual:?}"
        );
        assert_eq!(
            stranded(&snapshot, &nodes).len(),
            2,
            "the addresses a and c are on no node in service"
        );
    }
    // The health of lb1 and lb3 is uncertain. lb1 keeps address `a`, but lb3 no longer receives address `c`.
    let mut nodes = all_in_service();
    nodes.extend([
        node("lb1", PublicationState::Uncertain("")),
        node("lb3", PublicationState::Uncertain("")),
    ]);
    assert_eq!(
        describe_moves(&snapshot, &nodes),
        [expected("c", "lb2", "previously unassigned")]
    );
}

#[test]
fn address_falls_back_to_a_drained_node_that_can_serve() {
    let (snapshot, history) = (snapshot_with(&[Some("lb1")], 1), TargetHistory::default());
    let mut nodes = Nodes::from([
        node("lb1", PublicationState::OutOfService("down")),
        node("lb2", PublicationState::Draining),
    ]);
    assert_eq!(destinations(&snapshot, &nodes, &history), ["lb2"]);
    let moved = snapshot_with(&[Some("lb2")], 2);
    assert!(destinations(&moved, &nodes, &history).is_empty());
    nodes.get_mut(&id("lb2")).unwrap().is_leaving = true;
    assert!(destinations(&snapshot, &nodes, &history).is_empty());
}

#[test]
fn moves_use_distinct_free_targets() {
    let with_free_targets = snapshot_with(&[Some("lb1"), Some("lb1"), Some("lb2")], 3);
    let mut nodes = all_in_service();
    nodes.extend([
        node("lb1", PublicationState::Draining),
        node("lb3", PublicationState::Draining),
    ]);
    let moves = planner(&with_free_targets, &nodes, &TargetHistory::default()).moves();
    let targets: BTreeSet<_> = moves.iter().map(|planned| planned.to.address).collect();
    assert_eq!((moves.len(), targets.len()), (2, 2), "{moves:?}");

    let without_free_targets = snapshot_with(&[Some("lb1"), Some("lb2")], 1);
    assert!(
        describe_moves(&without_free_targets, &nodes).is_empty(),
        "lb2 has no free private address"
    );
    assert_eq!(stranded(&without_free_targets, &nodes), ["a"]);
}

#[test]
fn failover_obstacles_are_reported_in_advance() {
    // The Elastic IP `x` does not exist in EC2.
    let allocation_ids: BTreeSet<String> = ["a", "b", "x"].map(str::to_owned).into();
    let mut snapshot = snapshot_with(&[Some("lb1"), None], 3);
    // lb3 has no public IP.
    let targets = snapshot.private_addresses.iter_mut();
    for target in targets.filter(|target| target.instance == "i-lb3") {
        target.public = None;
    }
    // lb2 has no targets.
    snapshot
        .private_addresses
        .retain(|target| target.instance != "i-lb2" || target.is_primary);
    let mut nodes = all_in_service();
    // lb4 reports no EC2 instance.
    let without_instance = Node {
        instance: None,
        ..nodes[&id("lb1")].clone()
    };
    nodes.insert(id("lb4"), without_instance);
    let obstacles =
        planner(&snapshot, &nodes, &TargetHistory::default()).obstacles(&allocation_ids);
    let expected = [
        ("x", "no such Elastic IP"),
        ("lb2", "only 0 of the spec's 3"),
        ("lb3", "lost its own public address"),
        ("lb4", "set `instance`"),
    ];
    assert_eq!(obstacles.len(), expected.len(), "{obstacles:?}");
    for ((subject, reason), (expected_subject, fragment)) in obstacles.iter().zip(expected) {
        assert!(
            subject == expected_subject && reason.contains(fragment),
            "{subject}: {reason}"
        );
    }
}

#[test]
fn failed_rebalancing_move_is_retried_with_a_bounded_backoff() {
    let snapshot = snapshot_with(&[Some("lb1"), Some("lb1")], 2);
    let mut nodes = all_in_service();
    nodes.remove(&id("lb3"));
    let (mut history, mut now) = (TargetHistory::default(), Instant::now());
    for minutes in [1, 2, 4, 8, 16, 30, 30] {
        record_failed_move(&mut history, &snapshot, "lb2", now);
        now += Duration::from_secs(minutes * 60 - 1);
        history.expire(now);
        assert!(
            destinations(&snapshot, &nodes, &history).is_empty(),
            "neither address moves"
        );
        now += Duration::from_secs(1);
        history.expire(now);
        assert_eq!(destinations(&snapshot, &nodes, &history), ["lb2"]);
    }
    // After the backoff ends, the failure is still reported as an obstacle for another 30 minutes.
    let ids = snapshot.addresses.keys().cloned().collect();
    assert_eq!(
        planner(&snapshot, &nodes, &history).obstacles(&ids)[0].0,
        "lb2"
    );
    history.expire(now + Duration::from_secs(1800));
    assert_eq!(planner(&snapshot, &nodes, &history).obstacles(&ids), []);
}

#[test]
fn failed_failover_immediately_tries_the_next_node() {
    let snapshot = snapshot_with(&[Some("lb1")], 1);
    let mut nodes = all_in_service();
    nodes.extend([node("lb1", PublicationState::OutOfService("unreachable"))]);
    let (mut history, mut now) = (TargetHistory::default(), Instant::now());
    for expected in ["lb2", "lb3", "lb2", "lb3"] {
        assert_eq!(destinations(&snapshot, &nodes, &history), [expected]);
        now += Duration::from_secs(1);
        record_failed_move(&mut history, &snapshot, expected, now);
    }
}

#[test]
fn unconfigured_target_is_a_last_resort() {
    let (snapshot, history) = (snapshot_with(&[Some("lb1")], 1), TargetHistory::default());
    let mut nodes = all_in_service();
    nodes.extend([
        node("lb1", PublicationState::Draining),
        node("lb2", PublicationState::OutOfService("down")),
    ]);
    // lb3 is the only node in service, but its target is unconfigured. The address still works on the drained lb1, so
    // it stays there.
    set_machine_addresses(&mut nodes, "lb3", [0]);
    assert!(destinations(&snapshot, &nodes, &history).is_empty());
    let reason = planner(&snapshot, &nodes, &history).stranded_reason(&snapshot.addresses["a"]);
    assert!(
        reason.starts_with("lb3 cannot take it: its operating system"),
        "{reason}"
    );

    // Once lb1 is unreachable, the address no longer works, so it moves to lb3 anyway.
    nodes.extend([node("lb1", PublicationState::OutOfService("unreachable"))]);
    assert_eq!(destinations(&snapshot, &nodes, &history), ["lb3"]);
    // The address is now on lb3's unconfigured target. It is still stranded, but there is no better target.
    let moved = snapshot_with(&[Some("lb3")], 2);
    assert!(destinations(&moved, &nodes, &history).is_empty());
    assert_eq!(stranded(&moved, &nodes), ["a"]);
    // Once lb3's operating system has 10.0.0.2, the address moves to that target.
    set_machine_addresses(&mut nodes, "lb3", [0, 2]);
    let moves = planner(&moved, &nodes, &history).moves();
    assert_eq!(moves[0].to.address, Ipv4Addr::new(10, 0, 0, 2));
}

#[test]
fn target_is_assumed_configured_if_the_reported_ips_may_be_truncated() {
    let target = private_addresses("lb1", 50).remove(50);
    let mut nodes = all_in_service();
    // The target is 10.0.0.50. A node reports only its lowest 20 IPs, so a list of exactly 20 may be truncated.
    for (hosts, is_lacking) in [
        // No report yet.
        (0..0, false),
        // The list is complete, and lacks the target.
        (0..19, true),
        // Truncation may have dropped the target.
        (0..20, false),
        // The list may be truncated, but the target is lower than the listed IPs, so it would have been included.
        (51..71, true),
        // The list contains the target.
        (40..60, false),
    ] {
        set_machine_addresses(&mut nodes, "lb1", hosts.clone());
        assert_eq!(nodes[&id("lb1")].lacks(&target), is_lacking, "{hosts:?}");
    }
}

#[test]
fn address_stays_in_its_network_border_group() {
    // Only lb3 is in this AWS Local Zone. lb3 gets the address only if the zone is in the address's border group.
    const ZONE: &str = "eu-west-1-dub-1a";
    let (mut snapshot, history) = (snapshot_with(&[None], 1), TargetHistory::default());
    let nodes = all_in_service();
    let targets = snapshot.private_addresses.iter_mut();
    for target in targets.filter(|target| target.instance == "i-lb3") {
        target.zone = Some(ZONE.into());
    }
    snapshot.addresses.get_mut("a").unwrap().border_group = Some("eu-west-1-dub-1".into());
    for (group, expected) in [("eu-west-1-dub-1", &["lb3"][..]), ("eu-west-1-dub-2", &[])] {
        snapshot.border_groups = Some(Ok([(ZONE.into(), group.into())].into()));
        assert_eq!(destinations(&snapshot, &nodes, &history), expected);
    }
    // The border groups cannot be read.
    snapshot.border_groups = Some(Err(SourceError::unconfigured("EC2", "denied")));
    assert_eq!(
        destinations(&snapshot, &nodes, &history),
        ["lb3"],
        "the check is skipped"
    );
}

/// Returns the rules that restrict the targets, as derived by a leader whose own IP is 10.0.0.100.
///
/// - `addresses` has the YAML entries of the spec's `addresses`. `A` and `B` stand for the Elastic IPs `a` and `b`.
/// - `bind` is the argument of the only `bind` line in the rendered configuration.
/// - `origin` is the spec field that generated that line.
fn rules(addresses: &str, bind: &str, origin: &str) -> TargetRules {
    let addresses = addresses
        .replace('A', "eipalloc-0000000a")
        .replace('B', "eipalloc-0000000b");
    let text = format!("version: 1\naddresses: [{addresses}]\n");
    // The parser requires realistic allocation IDs. Shorten them afterwards, to match those of `snapshot_with`.
    let mut spec = hafleet_model::spec::load(&text).unwrap().spec.clone();
    for address in &mut spec.addresses {
        address.elastic_ip =
            (address.elastic_ip.as_ref()).map(|id| id.replace("eipalloc-0000000", ""));
    }
    let config = RenderedConfig::from_text(&format!("frontend web\n bind {bind}\n"), origin);
    TargetRules::new(&spec, &config, [10, 0, 0, 100].into())
}

/// Describes the planned moves, such as `a lb1 10.0.0.2`, followed by the obstacles.
fn moves_and_obstacles(snapshot: &Ec2Snapshot, nodes: &Nodes, rules: &TargetRules) -> Vec<String> {
    let history = TargetHistory::default();
    let planner = Planner::new(snapshot, nodes, &history, rules);
    let moves = planner.moves().into_iter();
    let moves = moves.map(
        |Move {
             address, node, to, ..
         }| format!("{} {node} {}", address.id, to.address),
    );
    let obstacles = planner.obstacles(&snapshot.addresses.keys().cloned().collect());
    moves
        .chain(obstacles.into_iter().map(|(_, reason)| reason))
        .collect()
}

#[track_caller]
fn assert_starts_with(actual: &[String], expected: &[&str]) {
    let mut pairs = actual.iter().zip(expected);
    let is_match = pairs.all(|(actual, expected)| actual.starts_with(expected));
    assert!(is_match && actual.len() == expected.len(), "{actual:#?}");
}

#[test]
fn targets_exclude_vips_and_respect_private_ips() {
    let nodes: Nodes = [node("lb1", PublicationState::InService)].into();
    // `private_ips` lists the targets that an address may use.
    let restricted = "{elastic_ip: A, private_ips: [10.0.0.2/31]}";
    for (holders, addresses, expected) in [
        // 10.0.0.1 is a VRRP virtual IP, so it cannot be a target. An address that is already on it moves away.
        (&[None][..], "{ip: 10.0.0.1}", &["a lb1 10.0.0.2"][..]),
        (&[Some("lb1")], "{ip: 10.0.0.1}", &["a lb1 10.0.0.2"]),
        // The same happens if `private_ips` excludes 10.0.0.1.
        (&[None], restricted, &["a lb1 10.0.0.2"]),
        (&[Some("lb1")], restricted, &["a lb1 10.0.0.2"]),
        // If no target is allowed, the address does not move, and an obstacle is reported.
        (
            &[Some("lb1")],
            "{elastic_ip: A, private_ips: [10.0.1.0/24]}",
            &["cannot take 192.0.2.1: none of"],
        ),
        (
            &[None],
            "{elastic_ip: A, private_ips: [10.0.1.0/24]}",
            &["cannot take 192.0.2.1: none of"],
        ),
        // The unrestricted address `a` avoids the only target that `b` may use.
        (
            &[None, None],
            "{elastic_ip: B, private_ips: [10.0.0.1]}",
            &["a lb1 10.0.0.2", "b lb1 10.0.0.1"],
        ),
        (
            &[None, None],
            "{elastic_ip: A, private_ips: [10.0.0.1]}, {elastic_ip: B, private_ips: [10.0.0.1]}",
            &["a lb1 10.0.0.1", "2 Elastic IPs need"],
        ),
    ] {
        let rules = rules(addresses, ":80", "frontends[0]");
        assert_starts_with(
            &moves_and_obstacles(&snapshot_with(holders, 3), &nodes, &rules),
            expected,
        );
    }
}

#[test]
fn address_moves_to_a_target_on_which_haproxy_listens() {
    let mut nodes: Nodes = [node("lb1", PublicationState::InService)].into();
    nodes.get_mut(&id("lb1")).unwrap().data_address = Some([10, 0, 0, 3].into());
    for (bind, origin, expected) in [
        (":80", "frontends[0]", &["a lb1 10.0.0.1"][..]),
        ("10.0.0.2:80", "frontends[0]", &["a lb1 10.0.0.2"]),
        // The leader renders `address: node` as its own IP. On lb1, the same bind listens on lb1's IP, 10.0.0.3.
        ("10.0.0.100:80", "frontends[0]", &["a lb1 10.0.0.3"]),
        // A bind that comes from the spec's `template` does not restrict the targets.
        ("10.0.0.2:80", "template", &["a lb1 10.0.0.1"]),
        // HAProxy listens on no target. The address moves anyway, and an obstacle is reported.
        (
            "127.0.0.1:80",
            "frontends[0]",
            &[
                "a lb1 10.0.0.1",
                "no frontend listens on the private IP 10.0.0.1",
            ],
        ),
    ] {
        let rules = rules("", bind, origin);
        assert_starts_with(
            &moves_and_obstacles(&snapshot_with(&[None], 3), &nodes, &rules),
            expected,
        );
    }
}

#[test]
fn nat_gateway_address_is_reported_and_not_moved() {
    let (mut snapshot, mut history) = (snapshot_with(&[None], 1), TargetHistory::default());
    let nodes: Nodes = [node("lb1", PublicationState::InService)].into();
    // The address is associated, but not with an instance. EC2 denies a dry run of the move.
    snapshot.addresses.get_mut("a").unwrap().association = Some(Association {
        id: "at-gateway".into(),
        instance: None,
    });
    let denial = Err(SourceError::Denied {
        what: "EC2 DisassociateAddress".into(),
        reason: "AuthFailure".into(),
    });
    let (address, target) = (&snapshot.addresses["a"], &snapshot.private_addresses[1]);
    history.record_dry_run(address, target, &denial, Instant::now());
    assert!(destinations(&snapshot, &nodes, &history).is_empty());
    let reason = planner(&snapshot, &nodes, &history).stranded_reason(address);
    assert!(reason.contains("a NAT gateway"), "{reason}");
}
