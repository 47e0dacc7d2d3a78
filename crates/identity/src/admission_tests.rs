//! Tests of a listener's limits on handshakes and connections. Each admitted connection holds a permit, which counts
//! against the limits until it is dropped.

use hafleet_model::{FleetName, NodeId};

use super::*;

fn admission(limits: ConnectionLimits) -> Arc<Admission> {
    Arc::new(Admission::new(limits))
}

/// Returns the default limits with an effectively unlimited handshake rate.
fn unlimited_rate() -> ConnectionLimits {
    ConnectionLimits {
        handshakes_per_second: NonZeroU32::new(100_000).unwrap(),
        ..ConnectionLimits::default()
    }
}

fn address(last_octet: u8) -> IpAddr {
    IpAddr::from([192, 0, 2, last_octet])
}

fn node_identity(name: &str) -> Identity {
    Identity::node(FleetName::new("shop").unwrap(), NodeId::new(name).unwrap())
}

#[test]
fn handshake_rate_is_limited_per_address() {
    let admission = admission(ConnectionLimits {
        handshakes_per_second: NonZeroU32::new(5).unwrap(),
        ..ConnectionLimits::default()
    });
    let admitted = (0..1_000).filter(|_| admission.admit(address(1)).is_ok());
    let admitted = admitted.count();
    // The burst size is 10, twice the rate. On a slow machine, the limiter refills during the loop and admits more.
    assert!((10..50).contains(&admitted), "{admitted}");
    assert_eq!(
        admission.admit(address(1)).unwrap_err(),
        ConnectionLimitError::Rate
    );
    assert!(admission.admit(address(2)).is_ok());
    assert!(admission.rejected_count() > 900);
}

#[test]
fn handshake_capacity_is_reserved_for_known_addresses() {
    let admission = admission(ConnectionLimits {
        handshakes: 8,
        handshakes_per_address: 2,
        ..unlimited_rate()
    });
    // Authenticating once makes address 1 known.
    let permit = admission.admit(address(1)).unwrap();
    drop(permit.authenticate(&node_identity("lb1")).unwrap());

    // Unknown addresses start as many handshakes as they can.
    let mut permits = Vec::new();
    for last_octet in 10..30 {
        permits.extend(admission.admit(address(last_octet)));
        permits.extend(admission.admit(address(last_octet)));
    }
    assert_eq!(
        permits.len(),
        6,
        "unknown addresses get three quarters of the capacity"
    );
    let error = admission.admit(address(99)).unwrap_err();
    assert_eq!(error, ConnectionLimitError::Handshakes);

    // The known address can still use the reserved capacity, up to its own limit.
    let first = admission.admit(address(1)).unwrap();
    let _second = admission.admit(address(1)).unwrap();
    let third = admission.admit(address(1)).unwrap_err();
    assert_eq!(third, ConnectionLimitError::AddressHandshakes);
    // A completed handshake frees capacity.
    let _open = first.authenticate(&node_identity("lb1")).unwrap();
    assert!(admission.admit(address(1)).is_ok());
    // An abandoned handshake also frees capacity.
    permits.pop();
    assert!(admission.admit(address(99)).is_ok());
}

#[test]
fn connections_are_limited_per_address_per_identity_and_in_total() {
    let admission = admission(ConnectionLimits {
        connections: 5,
        connections_per_address: 3,
        connections_per_identity: 2,
        ..unlimited_rate()
    });
    let open = |last_octet, node_name: &str| {
        let permit = admission.admit(address(last_octet))?;
        permit.authenticate(&node_identity(node_name))
    };
    let mut permits = vec![open(1, "a").unwrap(), open(1, "a").unwrap()];
    let third = open(1, "a").unwrap_err();
    assert_eq!(third, ConnectionLimitError::IdentityConnections);
    permits.push(open(1, "b").unwrap());
    let fourth = open(1, "c").unwrap_err();
    assert_eq!(fourth, ConnectionLimitError::AddressConnections);
    permits.push(open(2, "b").unwrap());
    permits.push(open(3, "c").unwrap());
    assert_eq!(open(4, "d").unwrap_err(), ConnectionLimitError::Connections);

    permits.clear();
    assert!(open(4, "d").is_ok());
    let state = admission.state.lock();
    let counts = (
        state.connections,
        state.handshakes,
        state.unknown_handshakes,
    );
    assert_eq!(counts, (0, 0, 0), "dropped permits release everything");
    assert!(state.by_source.is_empty() && state.by_identity.is_empty());
}

#[test]
fn ipv6_subnet_counts_as_one_address() {
    let admission = admission(ConnectionLimits {
        handshakes_per_address: 1,
        ..unlimited_rate()
    });
    let address = |text: &str| text.parse::<IpAddr>().unwrap();
    let _permit = admission.admit(address("2001:db8::1")).unwrap();
    assert!(admission.admit(address("2001:db8::2")).is_err());
    assert!(admission.admit(address("2001:db8:0:1::1")).is_ok());
    let _ipv4_mapped = admission.admit(address("::ffff:192.0.2.7")).unwrap();
    assert!(admission.admit(address("192.0.2.7")).is_err());
}
