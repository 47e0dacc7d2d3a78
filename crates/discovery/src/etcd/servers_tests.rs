use proptest::prelude::*;

use super::*;

const PREFIX: &str = "/hafleet/prod/backends/web/";

fn parse_value(value: &str) -> Result<DiscoveredServer, String> {
    let keys = Keys::from_iter([(format!("{PREFIX}a"), value)]);
    let mut response = parse_keys(PREFIX, &keys);
    match (response.servers.pop(), response.skipped.pop()) {
        (Some(server), None) => Ok(server),
        (None, Some(skipped)) => {
            assert_eq!(skipped.name, format!("{PREFIX}a"));
            Err(skipped.reason)
        }
        unexpected => panic!("{unexpected:?}"),
    }
}

fn address_of(value: &str) -> (String, Option<u16>) {
    let server = parse_value(value).unwrap();
    (server.addresses[0].ip.to_string(), server.port)
}

#[test]
fn port_is_optional() {
    assert_eq!(address_of("192.0.2.7:80"), ("192.0.2.7".into(), Some(80)));
    assert_eq!(address_of(" 192.0.2.7\n"), ("192.0.2.7".into(), None));
    assert_eq!(
        address_of("[2001:db8::7]:80"),
        ("2001:db8::7".into(), Some(80))
    );
    assert_eq!(address_of("2001:db8::7"), ("2001:db8::7".into(), None));
    assert_eq!(address_of("[2001:db8::7]"), ("2001:db8::7".into(), None));
}

#[test]
fn json_sets_all_server_fields() {
    let value = r#"{"address":"192.0.2.7","port":80,"weight":0,"zone":"a","owner":"x"}"#;
    let server = parse_value(value).unwrap();
    assert_eq!((server.port, server.weight), (Some(80), Some(0)));
    assert_eq!(server.zone.as_deref(), Some("a"));
    let (_, port) = address_of(r#"{"address":"192.0.2.7:81"}"#);
    assert_eq!(port, Some(81));
}

#[test]
fn invalid_values_are_skipped_with_a_reason() {
    for (value, expected_in_reason) in [
        ("", "not an IP address"),
        ("db.internal:80", "not an IP address"),
        ("192.0.2.7:0", "invalid port 0"),
        ("192.0.2.7:70000", "not an IP address"),
        ("{", "JSON"),
        ("{}", "address"),
        (r#"{"address":"192.0.2.7","port":"80"}"#, "JSON"),
        (r#"{"address":"192.0.2.7","weight":257}"#, "weight 257"),
        (r#"{"address":"192.0.2.7","zone":"a b"}"#, "invalid zone"),
    ] {
        let reason = parse_value(value).unwrap_err();
        assert!(reason.contains(expected_in_reason), "{value}: {reason}");
    }
}

#[test]
fn invalid_keys_do_not_affect_valid_keys() {
    let valid = (
        format!("{PREFIX}good").into_bytes(),
        b"192.0.2.7:80".to_vec(),
    );
    let invalid_utf8 = (format!("{PREFIX}bad").into_bytes(), vec![0xff]);
    let nested_key = (
        format!("{PREFIX}x/y").into_bytes(),
        b"192.0.2.8:80".to_vec(),
    );
    let outside_prefix = (
        b"/hafleet/prod/backends/webs/z".to_vec(),
        b"192.0.2.9:80".to_vec(),
    );
    let response = parse_keys(
        PREFIX,
        &Keys::from_iter([valid, invalid_utf8, nested_key, outside_prefix]),
    );
    assert_eq!(response.servers.len(), 1);
    assert_eq!(response.servers[0].id, "good");
    assert_eq!(response.skipped.len(), 2);
}

proptest! {
    #[test]
    fn arbitrary_keys_are_parsed_or_skipped(
        pairs in prop::collection::btree_map(
            prop::collection::vec(any::<u8>(), 0..12), prop::collection::vec(any::<u8>(), 0..40), 0..8)
    ) {
        let keys: Keys = pairs
            .iter()
            .map(|(key, value)| ([PREFIX.as_bytes(), key].concat(), value.clone()))
            .collect();
        let response = parse_keys(PREFIX, &keys);
        prop_assert_eq!(response.servers.len() + response.skipped.len(), pairs.len());
    }

    #[test]
    fn malformed_json_does_not_panic(value in r#"\{("address"|"port"|:|,|"1\.2\.3\.4"|[0-9]{1,6}|\}|"){0,12}"#) {
        let _ = parse_value(&value);
    }
}
