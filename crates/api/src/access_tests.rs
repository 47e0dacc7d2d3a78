//! Tests of the access table, including its consistency with the service descriptors.

use std::collections::BTreeMap;

use hafleet_identity::UserName;
use hafleet_model::NodeId;
use prost::Message as _;

use super::*;

/// Returns the sorted method names of each service, according to the descriptors compiled from the proto files.
pub(crate) fn served_methods() -> BTreeMap<String, Vec<String>> {
    let descriptors = [
        crate::v1::DESCRIPTORS,
        include_bytes!(concat!(env!("OUT_DIR"), "/peer.descriptors")),
        tonic_health::pb::FILE_DESCRIPTOR_SET,
        tonic_reflection::pb::v1::FILE_DESCRIPTOR_SET,
        tonic_reflection::pb::v1alpha::FILE_DESCRIPTOR_SET,
    ];
    let mut served = BTreeMap::new();
    for encoded in descriptors {
        let set = prost_types::FileDescriptorSet::decode(encoded).unwrap();
        for file in set.file {
            for service in &file.service {
                let name = format!("{}.{}", file.package(), service.name());
                let methods = service.method.iter();
                let mut methods: Vec<_> = methods.map(|method| method.name().to_owned()).collect();
                methods.sort();
                served.insert(name, methods);
            }
        }
    }
    served
}

/// Returns a node, followed by one user for each role.
pub(crate) fn all_principals() -> Vec<Principal> {
    let user = |role| Principal::User {
        name: UserName::new("ada").unwrap(),
        role,
    };
    let mut principals = vec![Principal::Node(NodeId::new("lb1").unwrap())];
    principals.extend(Role::ALL.map(user));
    principals
}

#[test]
fn table_matches_service_descriptors() {
    let mut table = BTreeMap::new();
    for (service, methods) in SERVICES {
        let mut methods: Vec<_> = methods
            .iter()
            .map(|(name, ..)| (*name).to_owned())
            .collect();
        methods.sort();
        table.insert(service.to_owned(), methods);
    }
    assert_eq!(table, served_methods());
}

#[test]
fn lookup_requires_exact_path() {
    for (service, methods) in served_methods() {
        for name in methods {
            assert_eq!(method(&format!("/{service}/{name}")).unwrap().name, name);
        }
    }
    for path in [
        "",
        "/",
        "/hafleet.v1.Admin",
        "/hafleet.v1.Admin/",
        "/hafleet.v1.Admin/getstatus",
        "/hafleet.v1.Admin/GetStatus/",
        "//hafleet.v1.Admin/GetStatus",
        "hafleet.v1.Admin/GetStatus",
        "/hafleet.v1.Admin/Heads",
        "/hafleet.v1.Peer/GetStatus",
    ] {
        assert_eq!(method(path), None, "{path}");
    }
}

#[test]
fn representative_methods_allow_the_expected_callers() {
    let direct_callers = |path: &str| {
        let rule = method(path).unwrap().rule;
        let allowed = all_principals()
            .into_iter()
            .filter(|principal| rule.allows(principal, false));
        allowed
            .map(|principal| principal.to_string())
            .collect::<Vec<_>>()
    };
    let [node, viewer, operator, admin] =
        ["node lb1", "ada (viewer)", "ada (operator)", "ada (admin)"];
    assert_eq!(
        direct_callers("/hafleet.v1.Admin/GetStatus"),
        [viewer, operator, admin]
    );
    assert_eq!(
        direct_callers("/hafleet.v1.Admin/DrainNode"),
        [operator, admin]
    );
    assert_eq!(
        direct_callers("/hafleet.v1.Admin/ListAudit"),
        [operator, admin]
    );
    assert_eq!(direct_callers("/hafleet.v1.Admin/ApplySpec"), [admin]);
    assert_eq!(direct_callers("/hafleet.v1.Admin/PublishFound"), [node]);
    assert_eq!(direct_callers("/hafleet.v1.Admin/ShareCounts"), [node]);
    // No direct caller may use `AcceptLeave`. A node must call it on behalf of a user.
    assert!(direct_callers("/hafleet.v1.Admin/AcceptLeave").is_empty());
    assert_eq!(direct_callers("/hafleet.v1.Peer/StoreDocument"), [node]);
    assert_eq!(
        direct_callers("/grpc.health.v1.Health/Check"),
        [node, viewer, operator, admin]
    );
}

#[test]
fn always_audited_viewer_methods_evaluate_a_spec() {
    let audited = ADMIN_METHODS.iter().filter(|(name, ..)| {
        let method = method(&format!("/hafleet.v1.Admin/{name}"));
        method.is_some_and(Method::is_audited)
    });
    let audited_for_viewers: Vec<_> = audited
        .filter(|(_, rule, _)| *rule == VIEWER)
        .map(|(name, ..)| *name)
        .collect();
    assert_eq!(
        audited_for_viewers,
        ["CheckSpec", "PlanSpec", "PlanPart", "PlanParts"]
    );
}

/// `Gate` admits every user to a `RoleOrTeam` method, so the handler must complete the authorization. All of these
/// methods run on the leader, except the `Watch` methods, which only read.
#[test]
fn only_known_methods_leave_authorization_to_their_handlers() {
    let deferred = ADMIN_METHODS.iter();
    let deferred = deferred.filter(|(_, rule, _)| matches!(rule, AccessRule::RoleOrTeam(_)));
    let names = deferred.map(|(name, _, handled_by)| {
        let is_on_leader = matches!(handled_by, HandledBy::Leader { .. });
        let is_read = name.starts_with("Watch") || name.starts_with("List");
        assert_eq!(is_on_leader, !is_read, "{name}");
        *name
    });
    assert_eq!(
        names.collect::<Vec<_>>(),
        [
            "ApplyPart",
            "ApplyParts",
            "RemovePart",
            "RollbackPart",
            "SetServerState",
            "SetServerWeight",
            "SetMaintenance",
            "WatchTraffic",
            "WatchNodeTraffic",
            "ListFailedRequests",
            "ListNodeFailedRequests"
        ]
    );
}

/// A method is privileged if its access rule is audited. `PutIssuer` stores the intermediate CA, and `CertifyPerson`
/// issues a user certificate. Neither gives a node new access, because every node holds the intermediate CA's key.
#[test]
fn nodes_may_call_only_two_privileged_methods() {
    let node = &all_principals()[0];
    let mutating = ADMIN_METHODS.iter();
    let mutating = mutating.filter(|(_, rule, _)| rule.is_audited() && rule.allows(node, false));
    let names: Vec<_> = mutating.map(|(name, ..)| *name).collect();
    assert_eq!(names, ["PutIssuer", "CertifyPerson"]);
}
