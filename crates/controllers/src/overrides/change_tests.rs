//! Tests how requests change the overrides document.
//!
//! Two requests remove a node from the fleet: an admin *forgets* a dead node, or a node *leaves* on its own request.
//! An admin *dismisses* a conflict so that `hafleet status` no longer shows it.
use hafleet_model::{Digest, RevisionId, Term};

use super::*;
use crate::overrides::targets::KnownNode;

const NOW_MS: i64 = 1_000_000;

fn server(name: &str) -> ServerPath {
    name.parse().unwrap()
}

fn request(change: OverrideChange, comment: &str) -> OverrideWrite {
    OverrideWrite {
        change,
        intent: WriteIntent {
            watch: None,
            author: "ada".into(),
            comment: comment.into(),
            force: false,
            preparation_time: std::time::Duration::ZERO,
        },
    }
}

/// Returns a request to set the state of a server, with the comment "disk swap".
fn state_request(name: &str, state: AdminState, ttl_secs: Option<u64>) -> OverrideWrite {
    let change = OverrideChange::State {
        server: server(name),
        state,
        duration: ttl_secs.map(Duration::from_secs),
    };
    request(change, "disk swap")
}

fn weight_request(name: &str, weight: Option<u16>, ttl_secs: Option<u64>) -> OverrideWrite {
    let change = OverrideChange::Weight {
        server: server(name),
        weight,
        duration: ttl_secs.map(Duration::from_secs),
    };
    request(change, "")
}

/// Applies `write` to the overrides `active`, with [`targets`]. Returns `Ok(None)` if nothing changes.
fn apply(active: &Overrides, write: &OverrideWrite) -> Result<Option<OverridesUpdate>, Failure> {
    rewrite(active.clone(), write, &targets(), NOW_MS)
}

fn id(name: &str) -> NodeId {
    NodeId::new(name).unwrap()
}

/// Returns the objects that a request may name: the live node n1, the dead node n2, and one conflict, which is spec
/// revision 3.7. There are no known servers.
fn targets() -> OverrideTargets {
    let node = |(id, is_live)| KnownNode {
        id: NodeId::new(id).unwrap(),
        generation: 5,
        is_live,
    };
    OverrideTargets {
        nodes: [("n1", true), ("n2", false)].map(node).into(),
        servers: KnownServers::default(),
        conflicts: vec![(DocumentKind::Spec, conflict_id())],
        disabled_before_adoption: None,
    }
}

fn conflict_id() -> RevisionId {
    RevisionId {
        revision: Revision::new(Term(3), 7),
        digest: Digest::of(b"lost"),
    }
}

#[test]
fn forget_requires_dead_node_and_is_idempotent() {
    let forget = |name: &str| {
        let node = NodeId::new(name).unwrap();
        request(OverrideChange::Forget { node }, "disk failure")
    };
    let update = apply(&Overrides::default(), &forget("n2"))
        .unwrap()
        .unwrap();
    assert_eq!(update.comment, "forget n2: disk failure");
    let removal = &update.overrides.removed[&id("n2")];
    assert_eq!(
        (removal.generation, removal.reason),
        (5, RemovalReason::Forgotten)
    );
    assert_eq!(removal.provenance.author, "ada");
    assert!(apply(&update.overrides, &forget("n2")).unwrap().is_none());
    // A live node and an unknown node are rejected.
    let live = apply(&Overrides::default(), &forget("n1")).unwrap_err();
    assert!(matches!(live, Failure::NodeLive(_)), "{live}");
    let unknown = apply(&Overrides::default(), &forget("n3")).unwrap_err();
    assert!(
        unknown.to_string().contains("known nodes: n2, n1")
            || unknown.to_string().contains("known nodes: n1, n2"),
        "{unknown}"
    );
}

#[test]
fn last_live_node_cannot_leave() {
    let leave = |name: &str| {
        let node = NodeId::new(name).unwrap();
        request(
            OverrideChange::Leave {
                node,
                generation: 9,
            },
            "",
        )
    };
    let update = apply(&Overrides::default(), &leave("n2")).unwrap().unwrap();
    assert_eq!(update.comment, "n2 leaves");
    assert_eq!(update.overrides.removed[&id("n2")].generation, 9);
    let last = apply(&update.overrides, &leave("n1")).unwrap_err();
    assert!(matches!(last, Failure::LastNode(_)), "{last}");
}

#[test]
fn dismissing_all_conflicts_affects_one_document() {
    let dismiss_all = |kind| {
        let revision = None;
        let write = request(OverrideChange::Dismiss { kind, revision }, "");
        apply(&Overrides::default(), &write).unwrap()
    };
    let overrides = dismiss_all(DocumentKind::Spec).unwrap().overrides;
    let dismissal = overrides.dismissal(DocumentKind::Spec, conflict_id());
    assert!(dismissal.is_some());
    assert!(dismiss_all(DocumentKind::Blocks).is_none());
}

#[test]
fn dismiss_requires_conflict_and_is_idempotent() {
    let dismiss = |sequence| {
        let revision = Some(Revision::new(Term(3), sequence));
        let kind = DocumentKind::Spec;
        request(OverrideChange::Dismiss { kind, revision }, "not needed")
    };
    let update = apply(&Overrides::default(), &dismiss(7)).unwrap().unwrap();
    assert_eq!(update.comment, "dismiss the conflict spec 3.7: not needed");
    let dismissal = update
        .overrides
        .dismissal(DocumentKind::Spec, conflict_id());
    assert_eq!(dismissal.unwrap().provenance.comment, "not needed");
    assert!(apply(&update.overrides, &dismiss(7)).unwrap().is_none());
    let error = apply(&Overrides::default(), &dismiss(8)).unwrap_err();
    assert!(
        error.to_string().contains("known conflicts: 3.7"),
        "{error}"
    );
}

/// Returns overrides in which bob drains the server `name` until `until_ms`, with the comment "disk swap".
fn draining(name: &str, until_ms: Option<i64>) -> Overrides {
    let drain = ServerOverride {
        state: Some(AdminState::Drain),
        weight: None,
        provenance: Provenance {
            author: "bob".into(),
            comment: "disk swap".into(),
            since_ms: 1,
            until_ms,
        },
    };
    Overrides {
        servers: [(server(name), drain)].into(),
        ..Overrides::default()
    }
}

#[test]
fn undrain_reverts_drain_and_is_idempotent() {
    let node = NodeId::new("n2").unwrap();
    let drain = OverrideChange::Drain {
        node: node.clone(),
        duration: Some(Duration::from_secs(60)),
    };
    let drained = apply(&Overrides::default(), &request(drain, "disk swap"));
    let drained = drained.unwrap().unwrap();
    assert_eq!(drained.comment, "drain n2: disk swap");
    let provenance = &drained.overrides.nodes[&node].provenance;
    assert_eq!(provenance.until_ms, Some(NOW_MS + 60_000));
    let undrain = request(OverrideChange::Undrain { node }, "");
    let undrained = apply(&drained.overrides, &undrain).unwrap().unwrap();
    assert_eq!(undrained.overrides, Overrides::default());
    assert!(apply(&undrained.overrides, &undrain).unwrap().is_none());
}

#[test]
fn unknown_target_is_rejected_unless_it_has_an_override() {
    let drain = OverrideChange::Drain {
        node: NodeId::new("n3").unwrap(),
        duration: None,
    };
    let error = apply(&Overrides::default(), &request(drain, "")).unwrap_err();
    assert!(error.to_string().contains("known nodes: n1, n2"), "{error}");
    let ready = state_request("app/s1", AdminState::Ready, None);
    // `app/s1` is an unknown server. Setting it to `ready` succeeds only if the server has an override to clear.
    assert!(apply(&Overrides::default(), &ready).is_err());
    let cleared = apply(&draining("app/s1", None), &ready).unwrap().unwrap();
    assert_eq!(cleared.overrides, Overrides::default());
}

#[test]
fn state_and_weight_share_one_expiry() {
    let (path, until_ms) = (server("app/s1"), Some(NOW_MS + 5));
    let drained = draining("app/s1", until_ms);
    // The drain already has an expiry time, so a weight request with its own TTL is rejected. A weight request without
    // a TTL inherits the drain's expiry time and comment.
    assert!(apply(&drained, &weight_request("app/s1", Some(3), Some(9))).is_err());
    let both = apply(&drained, &weight_request("app/s1", Some(3), None));
    let both = both.unwrap().unwrap().overrides;
    let entry = &both.servers[&path];
    assert_eq!(entry.state, Some(AdminState::Drain));
    assert_eq!(
        (entry.weight, entry.provenance.until_ms),
        (Some(3), until_ms)
    );
    assert_eq!(entry.provenance.comment, "disk swap");

    // Clearing the state keeps the weight and its expiry time. Clearing both removes the entry.
    let weight_only = apply(&both, &state_request("app/s1", AdminState::Ready, None));
    let weight_only = weight_only.unwrap().unwrap().overrides;
    let entry = &weight_only.servers[&path];
    assert_eq!((entry.state, entry.weight), (None, Some(3)));
    assert_eq!(entry.provenance.until_ms, until_ms);
    let cleared = apply(&weight_only, &weight_request("app/s1", None, None));
    assert_eq!(cleared.unwrap().unwrap().overrides, Overrides::default());
}

#[test]
fn enabling_an_externally_disabled_server_stores_a_ready_override() {
    let ready = state_request("app/s1", AdminState::Ready, None);
    let servers = KnownServers::from_names("app", &["s1"]);
    let targets_with = |disabled: Option<&str>| OverrideTargets {
        servers: servers.clone(),
        disabled_before_adoption: disabled.map(server),
        ..targets()
    };
    let set_ready = |active: &Overrides, disabled| {
        rewrite(active.clone(), &ready, &targets_with(disabled), NOW_MS).unwrap()
    };
    // Nothing is stored for a server that was not disabled.
    assert!(set_ready(&Overrides::default(), None).is_none());
    // A server that was disabled before the agent took over HAProxy gets a temporary `ready` override.
    let overrides = set_ready(&Overrides::default(), Some("app/s1"))
        .unwrap()
        .overrides;
    let entry = &overrides.servers[&server("app/s1")];
    assert_eq!(entry.state, Some(AdminState::Ready));
    assert!(entry.provenance.until_ms.is_some());
    // If that server has a drain override, `ready` only clears the drain.
    let cleared = set_ready(&draining("app/s1", None), Some("app/s1")).unwrap();
    assert_eq!(cleared.overrides, Overrides::default());
}

#[test]
fn new_state_replaces_the_expiry_time() {
    let drained = draining("app/s1", Some(NOW_MS + 5));
    let replaced = state_request("app/s1", AdminState::Maint, Some(60));
    let replaced = apply(&drained, &replaced).unwrap().unwrap().overrides;
    let entry = &replaced.servers[&server("app/s1")];
    assert_eq!(entry.state, Some(AdminState::Maint));
    assert_eq!(entry.provenance.until_ms, Some(NOW_MS + 60_000));
    // Clearing a weight that is not set changes nothing.
    assert!(
        apply(&replaced, &weight_request("app/s1", None, None))
            .unwrap()
            .is_none()
    );
}
