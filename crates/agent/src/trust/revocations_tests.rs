//! Tests of storing certificate revocation lists (CRLs), and of choosing the peers to fetch them from.

use std::time::SystemTime;

use hafleet_identity::{Holder, IdentityFiles, IssueRequest, Principal, RevokeRequest, RootCa};
use hafleet_model::FleetName;

use super::*;
use crate::trust::fixture::view_of_peers;

/// Returns new credentials for node lb1, without any CRLs.
fn credentials(root_ca: &RootCa) -> Arc<Credentials> {
    let node = Principal::Node(NodeId::new("lb1").unwrap());
    let issued = root_ca.issue(&IssueRequest::new(node)).unwrap();
    let pem = [
        root_ca.certificate_pem(),
        &issued.certificate_pem,
        &issued.key_pem,
    ];
    let files = IdentityFiles::from_directory("test".as_ref());
    let credentials = Credentials::from_pem(pem.map(str::as_bytes), &files, SystemTime::now());
    Arc::new(credentials.unwrap())
}

/// Opens a CRL store in `directory`. At startup, a store imports CRLs from a PEM *bundle* file. Here that file does not
/// exist, so nothing is imported.
fn open_in(credentials: &Arc<Credentials>, directory: &Path) -> RevocationStore {
    let missing_bundle = directory.join("missing.pem");
    RevocationStore::open(
        Arc::clone(credentials),
        directory.to_owned(),
        &missing_bundle,
    )
    .unwrap()
}

/// Adds `crl` to the store, and returns whether it took effect.
fn add_crl(store: &RevocationStore, crl: &str) -> bool {
    let (_, was_applied) = store.add(crl.as_bytes()).unwrap();
    was_applied
}

/// Returns a CRL that revokes only the node `holder`. It includes no revocations from earlier CRLs.
fn crl_revoking(root_ca: &RootCa, holder: &str) -> String {
    let request = RevokeRequest {
        holders: vec![Holder::Node(NodeId::new(holder).unwrap())],
        ..RevokeRequest::default()
    };
    root_ca.revoke(None, &request, SystemTime::now()).unwrap()
}

#[test]
fn crl_survives_restart_and_is_not_replaced_by_an_older_one() {
    let root_ca = RootCa::create(FleetName::new("shop").unwrap()).unwrap();
    let directory = tempfile::tempdir().unwrap();
    let store_directory = directory.path().join("revocations");
    let open = || {
        let credentials = credentials(&root_ca);
        (open_in(&credentials, &store_directory), credentials)
    };
    let (store, original_credentials) = open();
    let certificate = original_credentials.certificate_details().revocation_key();
    // The first CRL is empty. The second builds on it, and revokes this node's certificate.
    let empty_request = RevokeRequest::default();
    let first = root_ca
        .revoke(None, &empty_request, SystemTime::now())
        .unwrap();
    let (parsed, was_applied) = store.add(first.as_bytes()).unwrap();
    assert!(was_applied);
    let second = root_ca
        .revoke(
            Some(&parsed),
            &vec![original_credentials.certificate_details().serial].into(),
            SystemTime::now(),
        )
        .unwrap();
    assert!(add_crl(&store, &second));
    assert!(!add_crl(&store, &first));

    // Reopening the store simulates a restart of the agent.
    let (store, reloaded_credentials) = open();
    assert!(reloaded_credentials.revocations().is_revoked(&certificate));
    assert!(!add_crl(&store, &first));
    let authority_id = parsed.signer().as_str();
    let lists = store.lists(authority_id);
    assert_eq!(lists.len(), 1);
    assert_eq!(
        reloaded_credentials.verify_crl(&lists[0]).unwrap().number(),
        2
    );
    // No CA has the ID "0".
    assert!(store.lists("0").is_empty());
}

#[test]
fn crl_is_not_applied_if_the_write_fails() {
    let root_ca = RootCa::create(FleetName::new("shop").unwrap()).unwrap();
    let directory = tempfile::tempdir().unwrap();
    let node_credentials = credentials(&root_ca);
    let store_directory = directory.path().join("revocations");
    let store = open_in(&node_credentials, &store_directory);
    // Without its directory, the store cannot write.
    std::fs::remove_dir(&store_directory).unwrap();
    let list = root_ca
        .revoke(
            None,
            &vec![node_credentials.certificate_details().serial].into(),
            SystemTime::now(),
        )
        .unwrap();
    assert!(matches!(
        store.add(list.as_bytes()),
        Err(AddCrlError::Write { .. })
    ));
    assert!(
        !node_credentials
            .revocations()
            .is_revoked(&node_credentials.certificate_details().revocation_key())
    );
}

#[test]
fn corrupt_crl_file_is_ignored() {
    let root_ca = RootCa::create(FleetName::new("shop").unwrap()).unwrap();
    let directory = tempfile::tempdir().unwrap();
    std::fs::write(directory.path().join("0.crl"), b"flipped bits").unwrap();
    let store = open_in(&credentials(&root_ca), directory.path());
    assert!(store.numbers().is_empty());
}

#[test]
fn separately_issued_crls_are_kept_until_a_combined_crl_replaces_them() {
    let root_ca = RootCa::create(FleetName::new("shop").unwrap()).unwrap();
    let directory = tempfile::tempdir().unwrap();
    let original = credentials(&root_ca);
    let store = open_in(&original, directory.path());
    for holder in ["lb3", "lb4"] {
        assert!(add_crl(&store, &crl_revoking(&root_ca, holder)));
    }
    let file_count = || std::fs::read_dir(directory.path()).unwrap().count();
    assert_eq!(file_count(), 2);

    // Both CRLs survive a restart.
    let reloaded = credentials(&root_ca);
    let store = open_in(&reloaded, directory.path());
    for holder in ["lb3", "lb4"] {
        let holder = Holder::Node(NodeId::new(holder).unwrap());
        assert!(reloaded.revocations().revoked_before(&holder).is_some());
    }
    let stored_crls: Vec<_> = reloaded.revocations().lists().cloned().collect();
    let both = stored_crls.iter().map(|list| &**list);
    let empty_request = RevokeRequest::default();
    let combined = root_ca
        .revoke(both, &empty_request, SystemTime::now())
        .unwrap();
    assert!(add_crl(&store, &combined));
    assert_eq!(file_count(), 1);
}

#[test]
fn crls_in_the_bundle_file_are_loaded_at_startup() {
    let root_ca = RootCa::create(FleetName::new("shop").unwrap()).unwrap();
    let directory = tempfile::tempdir().unwrap();
    let bundle_path = directory.path().join("revocations.pem");
    let lists = [crl_revoking(&root_ca, "lb3"), crl_revoking(&root_ca, "lb4")];
    std::fs::write(&bundle_path, lists.concat()).unwrap();
    let node_credentials = credentials(&root_ca);
    let store_directory = directory.path().join("revocations");
    let store = RevocationStore::open(Arc::clone(&node_credentials), store_directory, &bundle_path)
        .unwrap();
    // Both CRLs are loaded. `numbers` returns one CRL number per CA, and both CRLs are from the same CA.
    assert_eq!(node_credentials.revocations().lists().count(), 2);
    assert_eq!(store.numbers().len(), 1);
}

#[derive(Clone, Copy)]
enum PeerReports {
    NumbersOnly,
    NumbersAndDigests,
}

/// Returns a view with a single peer that advertises `revocations`.
fn view_with_peer(revocations: &Revocations, reports: PeerReports) -> View {
    view_of_peers(1, |_, report| {
        report.revocations = revocations.numbers();
        if matches!(reports, PeerReports::NumbersAndDigests) {
            report.revocation_digests = revocations.digests();
        }
    })
}

#[tokio::test(flavor = "multi_thread")]
async fn new_crl_is_fetched_from_one_of_500_peers_that_responds() {
    let root_ca = RootCa::create(FleetName::new("shop").unwrap()).unwrap();
    let (list, peer) = (crl_revoking(&root_ca, "lb3"), credentials(&root_ca));
    peer.add_crl(list.as_bytes()).unwrap();
    let view = view_of_peers(500, |_, report| {
        report.revocations = peer.revocations().numbers();
        report.revocation_digests = peer.revocations().digests();
    });
    let directory = tempfile::tempdir().unwrap();
    let store = open_in(&credentials(&root_ca), directory.path());

    let mut fetches = 0;
    let fetch = |_, _| {
        fetches += 1;
        std::future::ready(match fetches {
            1 => Err("timed out".to_owned()),
            _ => store
                .add(list.as_bytes())
                .map(drop)
                .map_err(|error| error.to_string()),
        })
    };
    let result = catch_up(&store, &view, &mut BTreeSet::new(), fetch).await;
    assert!(result.unwrap_err().contains("timed out"));
    assert_eq!((fetches, store.numbers().len()), (2, 1));
}

#[test]
fn peer_with_higher_crl_number_or_new_digest_is_queried() {
    let root_ca = RootCa::create(FleetName::new("shop").unwrap()).unwrap();
    // Each variable holds one CRL for each node that it is named after. `both` revokes lb3 and lb4.
    let [none, lb3, lb4, both] = [&[][..], &["lb3"], &["lb4"], &["lb3", "lb4"]].map(|holders| {
        let local = credentials(&root_ca);
        for holder in holders {
            local
                .add_crl(crl_revoking(&root_ca, holder).as_bytes())
                .unwrap();
        }
        local.revocations()
    });
    let mut merged_digests = BTreeSet::new();
    let queried_peer_count =
        |local: &Revocations, peer: &Revocations, merged: &BTreeSet<Digest>| {
            crl_sources(
                &view_with_peer(peer, PeerReports::NumbersAndDigests),
                local,
                merged,
            )
            .len()
        };
    assert_eq!(queried_peer_count(&none, &lb3, &merged_digests), 1);
    assert_eq!(queried_peer_count(&lb3, &none, &merged_digests), 0);
    assert_eq!(queried_peer_count(&lb3, &lb3, &merged_digests), 0);
    // Independently issued CRLs have the same CRL number, so only the digests show that the peer has a different set.
    assert_eq!(queried_peer_count(&lb3, &lb4, &merged_digests), 1);
    assert_eq!(queried_peer_count(&lb3, &both, &merged_digests), 1);
    // This node has already merged the peer's CRLs. It does not fetch them again, even though the digests differ.
    merged_digests.extend(lb3.digests().into_values());
    assert_eq!(queried_peer_count(&both, &lb3, &merged_digests), 0);
    // A peer that reports no digests is queried only if its CRL number is higher than the local one.
    assert_eq!(
        crl_sources(
            &view_with_peer(&lb3, PeerReports::NumbersOnly),
            &none,
            &merged_digests
        )
        .len(),
        1
    );
    assert_eq!(
        crl_sources(
            &view_with_peer(&lb4, PeerReports::NumbersOnly),
            &lb3,
            &merged_digests
        )
        .len(),
        0
    );
}
