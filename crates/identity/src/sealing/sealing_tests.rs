//! Tests of *sealing*, which is envelope encryption. A *fleet key* encrypts the text. The *recipients* are the nodes
//! that may read the text. Each recipient gets a copy of the fleet key, encrypted to that recipient's *node key*.
use std::fs;
use std::os::unix::fs::PermissionsExt as _;

use hafleet_model::{FleetName, NodeId};

use super::*;

const TEXT: &str = "a confidential plaintext";

fn fleet() -> FleetName {
    FleetName::new("shop").unwrap()
}

fn node(name: &str) -> NodeId {
    NodeId::new(name).unwrap()
}

fn recipients(keys: &[(&str, &NodeKey)]) -> Recipients {
    let entry = |(name, key): &(&str, &NodeKey)| (node(name), key.recipient());
    keys.iter().map(entry).collect()
}

fn open_keyring(directory: &std::path::Path) -> Keyring {
    let node_key = NodeKey::load_or_create(&directory.join("node.key")).unwrap();
    Keyring::open(node_key, fleet(), directory.join("fleet-keys.json")).unwrap()
}

#[test]
fn only_recipients_can_decrypt() {
    let [lb1_key, lb2_key, outsider_key] = [(); 3].map(|()| NodeKey::generate().unwrap());
    let original_key = FleetKey::generate().unwrap();
    let public_keys = recipients(&[("lb1", &lb1_key), ("lb2", &lb2_key)]);
    let sealed = SealedText::seal(TEXT, &original_key, &public_keys, &fleet()).unwrap();
    let body = sealed.to_json();
    assert!(!body.contains("confidential"), "{body}");
    assert!(SealedText::is_sealed(&body));
    let parsed = SealedText::parse(&body).unwrap();
    assert_eq!(parsed, sealed);
    assert_eq!(parsed.nodes().collect::<Vec<_>>(), ["lb1", "lb2"]);
    for node_key in [&lb1_key, &lb2_key] {
        let fleet_key = parsed.key_for(node_key, &fleet()).unwrap().unwrap();
        assert_eq!(fleet_key.id(), original_key.id());
        assert_eq!(parsed.open(&fleet_key, &fleet()).unwrap().as_str(), TEXT);
    }

    // Decryption fails with another node key, fleet name or fleet key.
    assert!(parsed.key_for(&outsider_key, &fleet()).unwrap().is_none());
    let other_fleet = FleetName::new("other").unwrap();
    assert!(parsed.key_for(&lb1_key, &other_fleet).is_err());
    assert!(parsed.open(&original_key, &other_fleet).is_err());
    assert!(
        parsed
            .open(&FleetKey::generate().unwrap(), &fleet())
            .is_err()
    );
}

#[test]
fn tampering_is_detected() {
    let node_key = NodeKey::generate().unwrap();
    let key = FleetKey::generate().unwrap();
    let sealed =
        SealedText::seal(TEXT, &key, &recipients(&[("lb1", &node_key)]), &fleet()).unwrap();
    let body = sealed.to_json();
    let mut undetected_changes = 0;
    // Corrupt each byte in turn by flipping one bit. A `continue` means that the corruption was detected.
    for index in 0..body.len() {
        let mut bytes = body.clone().into_bytes();
        bytes[index] ^= 1;
        let Ok(changed) = String::from_utf8(bytes) else {
            continue;
        };
        let Ok(changed) = SealedText::parse(&changed) else {
            continue;
        };
        let Ok(Some(fleet_key)) = changed.key_for(&node_key, &fleet()) else {
            continue;
        };
        // Decryption does not use the node name, so corrupting any of the three bytes of "lb1" may go undetected.
        if let Ok(text) = changed.open(&fleet_key, &fleet()) {
            assert_eq!(text.as_str(), TEXT);
            undetected_changes += 1;
        }
    }
    assert!(
        undetected_changes <= "lb1".len(),
        "{undetected_changes} changes went unnoticed"
    );
}

#[test]
fn encryption_is_randomised() {
    let node_key = NodeKey::generate().unwrap();
    let key = FleetKey::generate().unwrap();
    let seal = || SealedText::seal(TEXT, &key, &recipients(&[("lb1", &node_key)]), &fleet());
    assert_ne!(seal().unwrap().to_json(), seal().unwrap().to_json());
}

#[test]
fn keyring_persists_across_restarts() {
    let directory = tempfile::tempdir().unwrap();
    let key = FleetKey::generate().unwrap();
    let mut keyring = open_keyring(directory.path());
    assert!(keyring.insert(key.clone()).unwrap());
    assert!(!keyring.insert(key.clone()).unwrap());
    let reopened = open_keyring(directory.path());
    assert_eq!(reopened.recipient(), keyring.recipient());
    assert_eq!(reopened.get(&key.id()).unwrap().id(), key.id());
    for file in ["node.key", "fleet-keys.json"] {
        let mode = fs::metadata(directory.path().join(file)).unwrap();
        assert_eq!(mode.permissions().mode() & 0o777, 0o600, "{file}");
    }

    // A new node key cannot decrypt the stored fleet keys. The keyring then opens empty instead of failing.
    fs::remove_file(directory.path().join("node.key")).unwrap();
    let rekeyed = open_keyring(directory.path());
    assert!(rekeyed.get(&key.id()).is_none());
}

#[test]
fn fleet_key_can_be_shared_with_a_new_node() {
    let (first, second) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let (mut first, mut second) = (open_keyring(first.path()), open_keyring(second.path()));
    let key = FleetKey::generate().unwrap();
    first.insert(key.clone()).unwrap();
    let sealed_key = first.share(&key.id(), &second.recipient()).unwrap();
    // The text has no recipients, so the second node can get the fleet key only from the first node.
    let sealed_text = SealedText::seal(TEXT, &key, &Recipients::new(), &fleet()).unwrap();
    assert!(matches!(
        second.decrypt(&sealed_text),
        Err(SealingError::UnknownKey { .. })
    ));
    // The shared key is accepted only if it has the expected key ID.
    let other_key_id = FleetKey::generate().unwrap().id();
    assert!(!second.insert_sealed(&sealed_key, &other_key_id).unwrap());
    assert!(second.insert_sealed(&sealed_key, &key.id()).unwrap());
    assert_eq!(second.decrypt(&sealed_text).unwrap().as_str(), TEXT);
    let error = first.share(&other_key_id, &second.recipient()).unwrap_err();
    assert!(matches!(error, SealingError::UnknownKey { .. }));
}

#[test]
fn invalid_key_files_are_rejected_with_a_remedy() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("node.key");
    for text in ["", "x", "hafleet-node-key-1 ", "hafleet-node-key-1 AAAA\n"] {
        fs::write(&path, text).unwrap();
        fs::set_permissions(&path, fs::Permissions::from_mode(0o600)).unwrap();
        let error = NodeKey::load_or_create(&path).unwrap_err().to_string();
        assert!(
            error.contains("node.key") && error.contains("move it away"),
            "{error}"
        );
    }
    fs::set_permissions(&path, fs::Permissions::from_mode(0o640)).unwrap();
    let error = NodeKey::load_or_create(&path).unwrap_err();
    assert!(
        matches!(error, SealingError::Exposed { mode: 0o640, .. }),
        "{error}"
    );
    for text in [
        "",
        "[]",
        "{}",
        r#"{"version":9,"keys":[]}"#,
        r#"{"version":1,"keys":[1]}"#,
    ] {
        let path = directory.path().join("keys");
        fs::write(&path, text).unwrap();
        let node_key = NodeKey::generate().unwrap();
        assert!(Keyring::open(node_key, fleet(), path).is_err(), "{text}");
    }
}

#[test]
fn debug_output_omits_keys() {
    let node_key = NodeKey::generate().unwrap();
    let key = FleetKey::generate().unwrap();
    let output = format!("{node_key:?} {key:?}");
    assert!(output.contains(&key.id().to_string()), "{output}");
    // Output that contained the key bytes would exceed this length.
    assert!(output.len() < 250, "{output}");
}

#[test]
fn malformed_input_is_rejected() {
    for text in ["", "{}", r#"{"version":2}"#, r#"{"version":2,"sealed":{}}"#] {
        assert!(SealedText::parse(text).is_err(), "{text}");
    }
    assert!(!SealedText::is_sealed(r#"{"version":1,"certificates":{}}"#));
    for text in ["", "AAAA", "?"] {
        assert!(text.parse::<Recipient>().is_err(), "{text}");
        assert!(text.parse::<KeyId>().is_err(), "{text}");
    }
}
