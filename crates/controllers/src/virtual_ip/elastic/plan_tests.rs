use hafleet_aws::Association;

use super::*;

const OWN: [u8; 4] = [203, 0, 113, 1];

fn id(node: &str) -> NodeId {
    NodeId::new(node).unwrap()
}

fn node(name: &str, standing: Standing) -> (NodeId, Node) {
    let instance = Ec2Instance {
        region: None,
        id: format!("i-{name}"),
    };
    let is_live = !matches!(standing, Standing::Out("silent") | Standing::Doubtful(_));
    let node = Node {
        standing,
        is_live,
        instance: Some(instance),
    };
    (id(name), node)
}

/// The first private address of a node, and so many more.
fn places(name: &str, spare: u8) -> Vec<PrivateAddress> {
    let places = (0..=spare).map(|number| PrivateAddress {
        region: "eu-west-1".into(),
        instance: format!("i-{name}"),
        interface: format!("eni-{name}"),
        address: [10, 0, 0, number].into(),
        is_primary: number == 0,
        public: (number == 0).then_some(OWN.into()),
    });
    places.collect()
}

/// Addresses `a`, `b` … with who has them, and the places of `lb1` to `lb3`.
fn reading(holders: &[Option<&str>], spare: u8) -> Reading {
    let mut places: Vec<_> = ["lb1", "lb2", "lb3"]
        .into_iter()
        .flat_map(|name| places(name, spare))
        .collect();
    let mut addresses = BTreeMap::new();
    for (number, (holder, id)) in (1..).zip(holders.iter().zip('a'..)) {
        let address = Ipv4Addr::new(192, 0, 2, number);
        let instance = holder.map(|holder| format!("i-{holder}"));
        let mut free = places.iter_mut().filter(|place| place.public.is_none());
        if let Some(place) = free.find(|place| Some(&place.instance) == instance.as_ref()) {
            place.public = Some(address);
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
    Reading { addresses, places }
}

/// Who gets what, and why.
fn moves(reading: &Reading, nodes: &Nodes) -> Vec<(String, String, String)> {
    let moves = reading.moves(nodes).into_iter().map(|one| {
        assert_eq!(one.to.instance, format!("i-{}", one.node));
        assert_eq!((one.to.is_primary, one.to.public), (false, None));
        (one.address.id, one.node.to_string(), one.cause.to_string())
    });
    moves.collect()
}

fn all_serve() -> Nodes {
    ["lb1", "lb2", "lb3"]
        .map(|name| node(name, Standing::InService))
        .into()
}

#[test]
fn addresses_leave_who_is_drained_or_gone_and_stay_with_who_is_in_doubt() {
    let reading = reading(&[Some("lb1"), Some("lb2"), None], 3);
    let expected = |id: &str, to: &str, why: &str| (id.to_owned(), to.to_owned(), why.to_owned());
    let free = expected("c", "lb3", "no node had it");
    assert_eq!(moves(&reading, &all_serve()), std::slice::from_ref(&free));
    for (standing, why) in [
        (Standing::Draining, "lb1 is drained"),
        (Standing::Out("silent"), "lb1 is silent"),
        (Standing::Out("down"), "HAProxy of lb1 does not serve"),
    ] {
        let mut nodes = all_serve();
        nodes.extend([node("lb1", standing)]);
        let found = moves(&reading, &nodes);
        assert!(
            found
                .iter()
                .any(|(id, to, found)| id == "a" && to != "lb1" && found == why),
            "{found:?}"
        );
        assert_eq!(reading.stranded(&nodes).len(), 2, "a and c");
    }
    let mut nodes = all_serve();
    nodes.extend([
        node("lb1", Standing::Doubtful("")),
        node("lb3", Standing::Doubtful("")),
    ]);
    assert_eq!(
        moves(&reading, &nodes),
        [expected("c", "lb2", "no node had it")]
    );
}

#[test]
fn two_addresses_get_two_places_and_none_that_is_taken() {
    let two = reading(&[Some("lb1"), Some("lb1"), Some("lb2")], 3);
    let mut nodes = all_serve();
    nodes.extend([
        node("lb1", Standing::Draining),
        node("lb3", Standing::Draining),
    ]);
    let moves = two.moves(&nodes);
    let to: BTreeSet<_> = moves.iter().map(|one| one.to.address).collect();
    assert_eq!((moves.len(), to.len()), (2, 2), "{moves:?}");

    let narrow = reading(&[Some("lb1"), Some("lb2")], 1);
    assert!(narrow.moves(&nodes).is_empty(), "lb2 has no free private address");
    assert_eq!(
        narrow.stranded(&nodes),
        [("a".to_owned(), Ipv4Addr::new(192, 0, 2, 1))]
    );
}

#[test]
fn what_would_be_in_the_way_is_said_before() {
    let wanted: BTreeSet<String> = ["a", "b", "x"].map(str::to_owned).into();
    let mut reading = reading(&[Some("lb1"), None], 3);
    let lost = reading.places.iter_mut();
    for place in lost.filter(|place| place.instance == "i-lb3") {
        place.public = None;
    }
    reading
        .places
        .retain(|place| place.instance != "i-lb2" || place.is_primary);
    let mut nodes = all_serve();
    let nameless = Node {
        instance: None,
        ..nodes[&id("lb1")].clone()
    };
    nodes.insert(id("lb4"), nameless);
    let found = reading.obstacles(&nodes, &wanted);
    let expected = [
        ("x", "no such Elastic IP"),
        ("lb2", "only 0 of the spec's 3"),
        ("lb3", "lost its own public address"),
        ("lb4", "set `instance`"),
    ];
    assert_eq!(found.len(), expected.len(), "{found:?}");
    for ((about, why), (node, words)) in found.iter().zip(expected) {
        assert!(about == node && why.contains(words), "{about}: {why}");
    }
}
