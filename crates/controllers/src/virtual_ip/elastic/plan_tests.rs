//! Tests the planned moves of Elastic IPs and the obstacles to a failover.
use hafleet_aws::Association;

use super::*;

const INSTANCE_PUBLIC_IP: [u8; 4] = [203, 0, 113, 1];

fn id(node: &str) -> NodeId {
    NodeId::new(node).unwrap()
}

/// Returns a node, whose agent is not live if `status` is `Uncertain` or `OutOfService("unreachable")`.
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
        instance: Some(instance),
    };
    (id(name), node)
}

/// Returns a node's primary private address and `secondary_count` secondary ones, the *targets* for Elastic IPs.
fn private_addresses(name: &str, secondary_count: u8) -> Vec<PrivateAddress> {
    let addresses = (0..=secondary_count).map(|number| PrivateAddress {
        region: "eu-west-1".into(),
        instance: format!("i-{name}"),
        interface: format!("eni-{name}"),
        address: [10, 0, 0, number].into(),
        is_primary: number == 0,
        public: (number == 0).then_some(INSTANCE_PUBLIC_IP.into()),
    });
    addresses.collect()
}

/// Builds a snapshot of `lb1` to `lb3`. `holders` lists the node, if any, that holds Elastic IP `a`, `b` and so on.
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
            address,
            association,
        };
        addresses.insert(id.to_string(), address);
    }
    Ec2Snapshot {
        addresses,
        private_addresses: targets,
    }
}

/// Returns the allocation ID, target node and cause of each planned move.
fn moves(snapshot: &Ec2Snapshot, nodes: &Nodes) -> Vec<(String, String, String)> {
    let moves = snapshot.moves(nodes).into_iter().map(|planned| {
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
    let unassigned_move = expected("c", "lb3", "previously unassigned");
    assert_eq!(
        moves(&snapshot, &all_in_service()),
        std::slice::from_ref(&unassigned_move)
    );
    for (status, reason) in [
        (PublicationState::Draining, "lb1 is drained"),
        (
            PublicationState::OutOfService("unreachable"),
            "lb1 is unreachable",
        ),
        (
            PublicationState::OutOfService("down"),
            "HAProxy on lb1 is not serving",
        ),
    ] {
        let mut nodes = all_in_service();
        nodes.extend([node("lb1", status)]);
        let actual = moves(&snapshot, &nodes);
        assert!(
            actual
                .iter()
                .any(|(id, to, cause)| id == "a" && to != "lb1" && cause == reason),
            "{actual:?}"
        );
        assert_eq!(
            snapshot.stranded(&nodes).len(),
            2,
            "the addresses a and c are on no node in service"
        );
    }
    let mut nodes = all_in_service();
    nodes.extend([
        node("lb1", PublicationState::Uncertain("")),
        node("lb3", PublicationState::Uncertain("")),
    ]);
    assert_eq!(
        moves(&snapshot, &nodes),
        [expected("c", "lb2", "previously unassigned")]
    );
}

#[test]
fn moves_use_distinct_free_targets() {
    let with_free_targets = snapshot_with(&[Some("lb1"), Some("lb1"), Some("lb2")], 3);
    let mut nodes = all_in_service();
    nodes.extend([
        node("lb1", PublicationState::Draining),
        node("lb3", PublicationState::Draining),
    ]);
    let moves = with_free_targets.moves(&nodes);
    let targets: BTreeSet<_> = moves.iter().map(|planned| planned.to.address).collect();
    assert_eq!((moves.len(), targets.len()), (2, 2), "{moves:?}");

    let without_free_targets = snapshot_with(&[Some("lb1"), Some("lb2")], 1);
    assert!(
        without_free_targets.moves(&nodes).is_empty(),
        "lb2 has no free private address"
    );
    assert_eq!(
        without_free_targets.stranded(&nodes),
        [("a".to_owned(), Ipv4Addr::new(192, 0, 2, 1))]
    );
}

#[test]
fn failover_obstacles_are_reported_in_advance() {
    let allocation_ids: BTreeSet<String> = ["a", "b", "x"].map(str::to_owned).into();
    let mut snapshot = snapshot_with(&[Some("lb1"), None], 3);
    let targets = snapshot.private_addresses.iter_mut();
    for target in targets.filter(|target| target.instance == "i-lb3") {
        target.public = None;
    }
    snapshot
        .private_addresses
        .retain(|target| target.instance != "i-lb2" || target.is_primary);
    let mut nodes = all_in_service();
    let without_instance = Node {
        instance: None,
        ..nodes[&id("lb1")].clone()
    };
    nodes.insert(id("lb4"), without_instance);
    let obstacles = snapshot.obstacles(&nodes, &allocation_ids);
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
