//! Tests of sealing (encrypting the secrets with a key that all nodes share), key sharing and key rotation.
//!
//! The sealed document includes the shared key, encrypted separately to the public key of each *recipient* node.
//! `Vault::recipient` returns a node's public key. A node that is not a recipient must get the shared key from a peer.

use std::collections::BTreeMap;

use hafleet_cluster::machines::blank_report;
use hafleet_cluster::{LeadershipStatus, Liveness, Member, Role};
use hafleet_model::report::NodeReport;
use hafleet_model::secrets::{CertificateName, Confidential};
use hafleet_model::{Digest, DocumentKind, Header, Revision, RevisionId, Term};
use tempfile::TempDir;

use super::*;

const PLAINTEXT: &str = "plaintext private key";

/// One vault per node, with their key files in `directory`.
struct Fixture {
    directory: TempDir,
    vaults: Vec<(NodeId, Vault)>,
}

impl Fixture {
    fn new(names: &[&str]) -> Self {
        let directory = tempfile::tempdir().unwrap();
        let open = |name: &&str| {
            let node = NodeId::new(*name).unwrap();
            let path = |suffix| directory.path().join(format!("{name}-{suffix}"));
            let vault = Vault::open(
                node.clone(),
                FleetName::new("shop").unwrap(),
                &path("key"),
                path("keys"),
            );
            (node, vault.unwrap())
        };
        Self {
            vaults: names.iter().map(open).collect(),
            directory,
        }
    }

    fn vault(&self, name: &str) -> &Vault {
        let mut vaults = self.vaults.iter();
        &vaults.find(|(id, _)| id.as_str() == name).unwrap().1
    }

    /// Returns the first node's cluster view.
    fn view(&self) -> View {
        let member = |(id, vault): &(NodeId, Vault)| Member {
            report: NodeReport {
                sealing_key: Some(vault.recipient().to_string()),
                ..blank_report(id.clone(), 1, ([127, 0, 0, 1], 1).into())
            }
            .into(),
            liveness: Liveness::Live,
            last_seen_ms: 0,
            is_self: *id == self.vaults[0].0,
            is_counted: true,
            link: (*id != self.vaults[0].0).then_some(LinkState::Connected),
            conflict_digests: BTreeMap::new(),
        };
        View {
            members: self.vaults.iter().map(member).collect(),
            unreached_seeds: Vec::new(),
            seed_shortfall: None,
            founding_seeds: Vec::new(),
            voting: hafleet_cluster::Voting::default(),
            foreign_nodes: Vec::new(),
            leadership: LeadershipStatus {
                role: Role::Leader(Term(1)),
                leader: Some(self.vaults[0].0.clone()),
                term: Term(1),
            },
        }
    }
}

fn secrets() -> Secrets {
    let mut secrets = Secrets::default();
    let name = CertificateName::new("a.pem").unwrap();
    secrets.put(name, Confidential::new(PLAINTEXT)).unwrap();
    secrets
}

fn document(body: &str) -> Document {
    let header = Header {
        kind: DocumentKind::Secrets,
        id: RevisionId {
            revision: Revision::new(Term(1), 1),
            digest: Digest::of(body.as_bytes()),
        },
        parent: None,
        author: String::new(),
        comment: String::new(),
        written_at_ms: 0,
        fleet_id: None,
        attachments: Vec::new(),
    };
    Document::new(header, body).unwrap()
}

#[test]
fn all_nodes_can_decrypt_and_no_plaintext_is_stored() {
    let fixture = Fixture::new(&["n1", "n2", "n3"]);
    let view = fixture.view();
    let sealed = fixture
        .vault("n1")
        .seal(&secrets(), None, KeyChoice::Current, &view);
    let sealed = sealed.unwrap();
    assert!(!sealed.text.contains(PLAINTEXT));
    let document = document(&sealed.text);
    for (_, vault) in &fixture.vaults {
        assert_eq!(vault.read(Some(&document)).unwrap(), secrets());
    }
    for entry in std::fs::read_dir(fixture.directory.path()).unwrap() {
        let bytes = std::fs::read(entry.unwrap().path()).unwrap();
        assert!(!String::from_utf8_lossy(&bytes).contains(PLAINTEXT));
    }
}

#[test]
fn plaintext_from_an_old_store_is_read_and_then_sealed() {
    let fixture = Fixture::new(&["n1", "n2"]);
    let (vault, plaintext) = (fixture.vault("n1"), document(&secrets().body()));
    assert_eq!(vault.read(Some(&plaintext)).unwrap(), secrets());
    let sealed = vault.seal(
        &secrets(),
        Some(&plaintext),
        KeyChoice::Current,
        &fixture.view(),
    );
    assert!(!sealed.unwrap().text.contains(PLAINTEXT));
}

#[test]
fn joining_node_gets_the_key_from_a_peer() {
    let fixture = Fixture::new(&["n1", "n2"]);
    let (existing, joining) = (fixture.vault("n1"), fixture.vault("n2"));
    let mut view = fixture.view();
    // Seal before `n2` has joined.
    view.members.truncate(1);
    let sealed = existing
        .seal(&secrets(), None, KeyChoice::Current, &view)
        .unwrap();
    let (document, key) = (document(&sealed.text), sealed.key);
    let error = joining.read(Some(&document)).unwrap_err();
    assert!(error.is_missing_key(), "{error}");

    // A peer shares nothing if the key ID is unknown or the recipient's public key is malformed.
    let unknown_key = "0000000000000000";
    assert_eq!(
        existing.share(unknown_key, &joining.recipient().to_string()),
        None
    );
    let invalid_recipient = "?";
    assert_eq!(existing.share(&key.to_string(), invalid_recipient), None);

    // A node can share only the keys that it has stored. Reading the document makes `existing` store the shared key.
    existing.read(Some(&document)).unwrap();
    let share = existing.share(&key.to_string(), &joining.recipient().to_string());
    let keys_received = joining.watch_keys();
    assert!(!joining.import_key(&key, "malformed key"));
    assert!(joining.import_key(&key, &share.unwrap()));
    assert!(keys_received.has_changed().unwrap());
    assert_eq!(joining.read(Some(&document)).unwrap(), secrets());
}

#[test]
fn removed_node_cannot_decrypt_after_key_rotation() {
    let fixture = Fixture::new(&["n1", "removed"]);
    let vault = fixture.vault("n1");
    let mut view = fixture.view();
    let sealed = vault
        .seal(&secrets(), None, KeyChoice::Current, &view)
        .unwrap();
    let current = document(&sealed.text);
    view.members.truncate(1);
    let rotated = vault.seal(&secrets(), Some(&current), KeyChoice::New, &view);
    let rotated = rotated.unwrap();
    assert_ne!(rotated.key, sealed.key);
    let document = document(&rotated.text);
    assert_eq!(vault.read(Some(&document)).unwrap(), secrets());
    assert!(
        fixture
            .vault("removed")
            .read(Some(&document))
            .unwrap_err()
            .is_missing_key()
    );
}

#[test]
fn disconnected_node_is_not_a_recipient() {
    let fixture = Fixture::new(&["n1", "n2", "revoked"]);
    let vault = fixture.vault("n1");
    let mut view = fixture.view();
    // The revoked node is disconnected but still live in gossip, because some peers do not know of the revocation yet.
    view.members[2].link = Some(LinkState::Unreachable {
        since: std::time::Instant::now(),
        reason: "its certificate is revoked".to_owned(),
        rejected_by: None,
    });
    for choice in [KeyChoice::Current, KeyChoice::New] {
        let sealed = vault.seal(&secrets(), None, choice, &view).unwrap();
        let names: Vec<_> = sealed.recipients.iter().map(NodeId::as_str).collect();
        assert_eq!(names, ["n1", "n2"]);
        let document = document(&sealed.text);
        let error = fixture.vault("revoked").read(Some(&document)).unwrap_err();
        assert!(error.is_missing_key(), "{error}");
    }
}
