//! The access table: which callers may use each gRPC method or HTTP gateway request, and which node handles the call.

use hafleet_identity::{Caller, Principal, Role};
use hafleet_model::spec::{Spec, SpecPermission};

use crate::Failure;

/// The callers that may use a method.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AccessRule {
    /// Any holder of a certificate from this fleet.
    Anyone,
    /// Users with at least this role, either directly or through a node that forwards the call.
    Role(Role),
    /// Users with at least this role, and members of the team that owns the call's target (such as a part or a server).
    /// `Gate` cannot check membership, because only the leader is sure to have the newest spec. `Gate` therefore admits
    /// every user, and the handler must complete the check. Handlers of writes use [`authorize_for_team`].
    RoleOrTeam(Role),
    /// Only nodes acting on their own behalf.
    Node,
    /// Nodes acting on their own behalf, and users with at least this role.
    NodeOrRole(Role),
    /// Only nodes acting on behalf of a user with at least this role. Such a call is about the calling node itself, for
    /// example to announce that this node is leaving the fleet. The call must therefore not pass through a third node.
    NodeOnBehalfOf(Role),
}

impl AccessRule {
    /// Returns the name of the required role, for error messages.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Anyone => "none",
            Self::Role(role) | Self::RoleOrTeam(role) | Self::NodeOrRole(role) => role.as_str(),
            Self::Node | Self::NodeOnBehalfOf(_) => "node",
        }
    }

    /// Calls are audited if their rule requires a role above viewer, or team membership.
    fn is_audited(self) -> bool {
        match self {
            Self::Role(role) | Self::NodeOrRole(role) | Self::NodeOnBehalfOf(role) => {
                role > Role::Viewer
            }
            Self::RoleOrTeam(_) => true,
            Self::Anyone | Self::Node => false,
        }
    }

    /// `is_forwarded` means that a node made the call on behalf of `caller`.
    fn allows(self, caller: &Principal, is_forwarded: bool) -> bool {
        match (self, caller) {
            (Self::Anyone, _)
            | (Self::Node | Self::NodeOrRole(_), Principal::Node(_))
            | (Self::RoleOrTeam(_), Principal::User { .. }) => true,
            (Self::Role(required) | Self::NodeOrRole(required), Principal::User { role, .. }) => {
                *role >= required
            }
            (Self::NodeOnBehalfOf(required), Principal::User { role, .. }) => {
                is_forwarded && *role >= required
            }
            (Self::Role(_) | Self::RoleOrTeam(_) | Self::NodeOnBehalfOf(_), Principal::Node(_))
            | (Self::Node, Principal::User { .. }) => false,
        }
    }
}

const VIEWER: AccessRule = AccessRule::Role(Role::Viewer);
const OPERATOR: AccessRule = AccessRule::Role(Role::Operator);
const ADMIN: AccessRule = AccessRule::Role(Role::Admin);
const OPERATOR_OR_TEAM: AccessRule = AccessRule::RoleOrTeam(Role::Operator);
const ADMIN_OR_TEAM: AccessRule = AccessRule::RoleOrTeam(Role::Admin);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum HandledBy {
    /// The node that received the call.
    ThisNode,
    Leader {
        /// The command to suggest if the leader's response is lost, such as `hafleet spec history`. Its output shows
        /// whether the call took effect.
        verify_command: &'static str,
    },
    /// The node whose ID is in the request. If the ID is empty, the receiving node handles the call.
    NamedNode {
        /// The protobuf field number of the node ID: 1 or 2.
        field: u32,
    },
}

const LOCAL: HandledBy = HandledBy::ThisNode;
const NODE_IN_FIELD_1: HandledBy = HandledBy::NamedNode { field: 1 };
const NODE_IN_FIELD_2: HandledBy = HandledBy::NamedNode { field: 2 };

const fn leader(verify_command: &'static str) -> HandledBy {
    HandledBy::Leader { verify_command }
}

// Each `LEADER_*` constant means "handled by the leader". They differ only in their `verify_command`.
const LEADER_SPECS: HandledBy = leader("hafleet spec history");
const LEADER_PARTS: HandledBy = leader("hafleet part list");
const LEADER_CERTIFICATES: HandledBy = leader("hafleet certificate list");
const LEADER_KEYS: HandledBy = leader("hafleet compat elb key list");
const LEADER_SOURCES: HandledBy = leader("hafleet source list");
const LEADER_OVERRIDES: HandledBy = leader("hafleet overrides");
const LEADER_BLOCKS: HandledBy = leader("hafleet block list");
const LEADER_ROLLOUT: HandledBy = leader("hafleet rollout");
const LEADER_DNS: HandledBy = leader("hafleet dns");

type Methods = &'static [(&'static str, AccessRule, HandledBy)];

/// The access table, by service. Unlisted methods are rejected. A test checks the table against the proto files.
pub const SERVICES: [(&str, Methods); 6] = [
    ("hafleet.v1.Admin", ADMIN_METHODS),
    ("hafleet.v1.Query", QUERY_METHODS),
    ("hafleet.v1.Peer", PEER_METHODS),
    ("grpc.health.v1.Health", HEALTH_METHODS),
    ("grpc.reflection.v1.ServerReflection", REFLECTION_METHODS),
    (
        "grpc.reflection.v1alpha.ServerReflection",
        REFLECTION_METHODS,
    ),
];

/// The methods of the `Admin` service. Despite its name, many of them need less than the admin role.
const ADMIN_METHODS: Methods = &[
    ("GetStatus", VIEWER, LOCAL),
    ("WatchStatus", VIEWER, LOCAL),
    ("GetNode", VIEWER, NODE_IN_FIELD_1),
    ("CheckSpec", VIEWER, LOCAL),
    ("RenderSpec", VIEWER, NODE_IN_FIELD_2),
    ("GetRoute", VIEWER, NODE_IN_FIELD_2),
    ("PlanSpec", VIEWER, LOCAL),
    ("ApplySpec", ADMIN, LEADER_SPECS),
    ("EditSpec", ADMIN, LEADER_SPECS),
    ("RollbackSpec", ADMIN, LEADER_SPECS),
    ("PlanPart", VIEWER, LOCAL),
    ("ApplyPart", ADMIN_OR_TEAM, LEADER_PARTS),
    ("PlanParts", VIEWER, LOCAL),
    ("ApplyParts", ADMIN_OR_TEAM, LEADER_PARTS),
    ("RemovePart", ADMIN_OR_TEAM, LEADER_PARTS),
    ("RollbackPart", ADMIN_OR_TEAM, LEADER_PARTS),
    ("ListParts", VIEWER, LOCAL),
    ("StartRollout", ADMIN, LEADER_ROLLOUT),
    ("GetRollout", VIEWER, LEADER_ROLLOUT),
    ("GetChangeOutcome", VIEWER, LEADER_ROLLOUT),
    ("PromoteRollout", ADMIN, LEADER_SPECS),
    ("PauseRollout", OPERATOR, LEADER_ROLLOUT),
    ("ResumeRollout", ADMIN, LEADER_ROLLOUT),
    ("AbortRollout", OPERATOR, LEADER_ROLLOUT),
    ("GetSpec", VIEWER, LOCAL),
    ("GetSpecFiles", VIEWER, LOCAL),
    ("ListSpecHistory", VIEWER, LOCAL),
    ("ConfirmRevisions", VIEWER, LEADER_SPECS),
    ("DiffSpec", VIEWER, LOCAL),
    ("GetSpecSchema", VIEWER, LOCAL),
    ("ListCertificates", VIEWER, LOCAL),
    ("GetCertificate", VIEWER, LOCAL),
    ("ListCertificateOrders", VIEWER, LEADER_CERTIFICATES),
    ("OrderCertificate", ADMIN, LEADER_CERTIFICATES),
    ("ListCertificateIssuers", VIEWER, LOCAL),
    ("PutCertificateIssuer", ADMIN, LEADER_CERTIFICATES),
    ("PutCertificate", ADMIN, LEADER_CERTIFICATES),
    ("RemoveCertificate", ADMIN, LEADER_CERTIFICATES),
    ("PutAccessKey", ADMIN, LEADER_KEYS),
    ("RemoveAccessKey", ADMIN, LEADER_KEYS),
    ("ListAccessKeys", ADMIN, LOCAL),
    ("ListSources", VIEWER, LEADER_SOURCES),
    ("RotateSecretsKey", ADMIN, LEADER_CERTIFICATES),
    ("CreateBackup", ADMIN, LOCAL),
    ("RestoreBackup", ADMIN, LEADER_SPECS),
    ("TakeOver", ADMIN, leader("hafleet status")),
    ("ConfirmEndpoints", OPERATOR, LEADER_SOURCES),
    ("ListOverrides", VIEWER, LOCAL),
    ("DrainNode", OPERATOR, LEADER_OVERRIDES),
    ("UndrainNode", OPERATOR, LEADER_OVERRIDES),
    ("SetServerState", OPERATOR_OR_TEAM, LEADER_OVERRIDES),
    ("SetServerWeight", OPERATOR_OR_TEAM, LEADER_OVERRIDES),
    ("SetMaintenance", OPERATOR_OR_TEAM, LEADER_OVERRIDES),
    ("BlockUserAgent", OPERATOR, LEADER_BLOCKS),
    ("UnblockUserAgent", OPERATOR, LEADER_BLOCKS),
    ("BlockNetworks", OPERATOR, LEADER_BLOCKS),
    ("UnblockNetworks", OPERATOR, LEADER_BLOCKS),
    ("ListBlocks", VIEWER, LOCAL),
    // A node that is shutting down polls `ListDns` until its address has been removed from DNS.
    ("ListDns", AccessRule::NodeOrRole(Role::Viewer), LEADER_DNS),
    ("PlanDns", VIEWER, LEADER_DNS),
    ("AdoptDns", ADMIN, LEADER_DNS),
    ("ReleaseDns", ADMIN, LEADER_DNS),
    ("WatchDeparture", VIEWER, LOCAL),
    ("ForgetNode", ADMIN, LEADER_OVERRIDES),
    ("LeaveFleet", OPERATOR, NODE_IN_FIELD_1),
    // A node can run a local configuration instead of the spec. `FollowFleet` removes that configuration, and
    // `GetOwnConfiguration` reads it.
    ("FollowFleet", OPERATOR, NODE_IN_FIELD_1),
    ("GetOwnConfiguration", ADMIN, NODE_IN_FIELD_1),
    ("ReloadNode", OPERATOR, NODE_IN_FIELD_1),
    ("DismissConflict", ADMIN, LEADER_OVERRIDES),
    (
        "AcceptLeave",
        AccessRule::NodeOnBehalfOf(Role::Operator),
        LEADER_OVERRIDES,
    ),
    // With the next two methods, a node sends the leader its discovered Docker servers and its rate-limit counters.
    // They are `LOCAL` because the node calls the leader directly.
    ("PublishFound", AccessRule::Node, LOCAL),
    ("ShareCounts", AccessRule::Node, LOCAL),
    // For the next four methods, a node checks team grants against its own copy of the spec, so they need no leader.
    ("WatchTraffic", OPERATOR_OR_TEAM, LOCAL),
    ("WatchNodeTraffic", OPERATOR_OR_TEAM, NODE_IN_FIELD_1),
    ("ListFailedRequests", OPERATOR_OR_TEAM, LOCAL),
    ("ListNodeFailedRequests", OPERATOR_OR_TEAM, NODE_IN_FIELD_1),
    ("GetTrace", VIEWER, LOCAL),
    ("ListAudit", OPERATOR, LOCAL),
    ("ListEvents", VIEWER, LOCAL),
    ("PublishRevocations", ADMIN, LOCAL),
    (
        "GetRevocations",
        AccessRule::NodeOrRole(Role::Viewer),
        LOCAL,
    ),
    ("CreateJoinToken", ADMIN, LOCAL),
    ("ListJoinTokens", ADMIN, LOCAL),
    ("RemoveJoinToken", ADMIN, LOCAL),
    (
        "PutIssuer",
        AccessRule::NodeOrRole(Role::Admin),
        LEADER_CERTIFICATES,
    ),
    (
        "RenewCertificate",
        AccessRule::NodeOrRole(Role::Viewer),
        LOCAL,
    ),
    ("CertifyPerson", AccessRule::NodeOrRole(Role::Admin), LOCAL),
    ("RevokePerson", ADMIN, LOCAL),
    ("ListAdmissions", ADMIN, LOCAL),
    ("FetchAdmissions", AccessRule::Node, LOCAL),
    ("CreateLogin", VIEWER, LOCAL),
];

const QUERY_METHODS: Methods = &[
    ("Check", VIEWER, LOCAL),
    ("Evaluate", VIEWER, LOCAL),
    // `GetPart` returns one node's partial result of a check or query.
    ("GetPart", AccessRule::NodeOrRole(Role::Viewer), LOCAL),
];

/// The agent-to-agent protocol (`proto/hafleet/v1/peer.proto`).
const PEER_METHODS: Methods = &[
    ("Gossip", AccessRule::Node, LOCAL),
    ("GossipBothWays", AccessRule::Node, LOCAL),
    ("Heads", AccessRule::Node, LOCAL),
    ("WhoLeads", AccessRule::Node, LOCAL),
    ("StoreDocument", AccessRule::Node, LOCAL),
    ("StoreWhole", AccessRule::Node, LOCAL),
    ("FetchDocument", AccessRule::Node, LOCAL),
    ("FetchText", AccessRule::Node, LOCAL),
    ("Conflicts", AccessRule::Node, LOCAL),
    ("ShareKey", AccessRule::Node, LOCAL),
];

const HEALTH_METHODS: Methods = &[
    ("Check", AccessRule::Anyone, LOCAL),
    ("Watch", AccessRule::Anyone, LOCAL),
];

const REFLECTION_METHODS: Methods = &[("ServerReflectionInfo", AccessRule::Anyone, LOCAL)];

// The HTTP requests of the tools that `hafleet-gateways` emulates: lb-agent and the AWS ELB API.

/// The lb-agent request to reconfigure the whole fleet, like `ApplySpec`.
pub const RELOAD_FLEET: Method = Method {
    name: "POST /reloadHaproxy",
    rule: ADMIN,
    handled_by: LOCAL,
};
/// The lb-agent request to reconfigure only this node. The rule admits nodes, because a client on the same machine is
/// given the node's identity.
pub const RELOAD_NODE: Method = Method {
    name: "POST /reloadHaproxy",
    rule: AccessRule::NodeOrRole(Role::Admin),
    handled_by: LOCAL,
};
/// An lb-agent request for the states of servers.
pub const GET_BACKENDS: Method = Method {
    name: "/getBackends",
    rule: AccessRule::NodeOrRole(Role::Viewer),
    handled_by: LOCAL,
};

/// The read-only actions of the Elastic Load Balancing API.
pub const ELB_DESCRIBE: Method = Method {
    name: "ELB Describe",
    rule: VIEWER,
    handled_by: LOCAL,
};
/// The Elastic Load Balancing actions that modify load balancers, like `EditSpec`.
pub const ELB_CHANGE: Method = Method {
    name: "ELB Change",
    rule: ADMIN,
    handled_by: LOCAL,
};

/// An entry of the access table: a gRPC method or a gateway request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Method {
    /// The method name, without the service name.
    pub name: &'static str,
    pub rule: AccessRule,
    pub handled_by: HandledBy,
}

/// Read-only methods that are always audited, because they pass the caller's input to HAProxy and the template engine.
const SPEC_EVALUATING_METHODS: [&str; 4] = ["CheckSpec", "PlanSpec", "PlanPart", "PlanParts"];

/// Methods that evaluate either the stored spec or one that the caller sends.
const OPTIONAL_SPEC_METHODS: [&str; 2] = ["GetRoute", "RenderSpec"];

impl Method {
    /// Returns whether the handler decides if a call is audited. The handler requests an audit record by setting the
    /// record's `subject`, and does so only if the caller sent a spec.
    pub fn is_audited_if_subject_set(self) -> bool {
        OPTIONAL_SPEC_METHODS.contains(&self.name)
    }

    /// Returns whether allowed calls are audited. Denied calls always are.
    pub fn is_audited(self) -> bool {
        self.rule.is_audited() || SPEC_EVALUATING_METHODS.contains(&self.name)
    }
}

/// Looks up a method by its request path, `/package.Service/Method`.
pub fn method(path: &str) -> Option<Method> {
    let (service, method) = path.strip_prefix('/')?.split_once('/')?;
    let (_, methods) = SERVICES.iter().find(|(name, _)| *name == service)?;
    let entry = methods.iter().find(|(name, ..)| *name == method)?;
    let (name, rule, handled_by) = *entry;
    Some(Method {
        name,
        rule,
        handled_by,
    })
}

/// Checks that `caller` may call `method`.
///
/// # Errors
/// Returns [`Failure::Denied`], which names the required role.
pub fn authorize(caller: &Caller, method: Method) -> Result<(), Failure> {
    let is_forwarded = caller.via.is_some();
    if method.rule.allows(&caller.identity.principal, is_forwarded) {
        return Ok(());
    }
    Err(Failure::Denied {
        caller: caller.identity.principal.to_string(),
        method: method.name,
        needed: method.rule.as_str(),
    })
}

/// Completes the check for the rule [`AccessRule::RoleOrTeam`]. `name` is a method of the `Admin` service.
///
/// `team` is the team that owns the call's target, if any. `spec` must be the leader's newest spec.
///
/// # Errors
/// Fails unless `caller` has the method's role, or is a member of `team`.
pub fn authorize_for_team(
    caller: &Caller,
    name: &'static str,
    spec: Option<&Spec>,
    team: Option<&str>,
) -> Result<(), Failure> {
    let principal = &caller.identity.principal;
    let entry = ADMIN_METHODS.iter().find(|(method, ..)| *method == name);
    let required = match entry {
        Some((_, AccessRule::RoleOrTeam(role), _)) => *role,
        // The method has no team rule, which is a mistake in the handler. Fail safe by requiring the highest role.
        _ => Role::Admin,
    };
    match (principal, team) {
        (Principal::User { role, .. }, _) if *role >= required => Ok(()),
        (Principal::User { .. }, Some(team)) => {
            let grant = spec.and_then(|spec| spec.team(team));
            match grant.is_some_and(|grant| caller.is_member_of(grant)) {
                true => Ok(()),
                false => Err(Failure::NotMember {
                    caller: principal.to_string(),
                    team: team.to_owned(),
                }),
            }
        }
        _ => Err(Failure::Denied {
            caller: principal.to_string(),
            method: name,
            needed: required.as_str(),
        }),
    }
}

pub fn spec_permission(caller: &Caller) -> SpecPermission {
    match ADMIN.allows(&caller.identity.principal, caller.via.is_some()) {
        true => SpecPermission::Apply,
        false => SpecPermission::Preview,
    }
}

#[cfg(test)]
#[path = "access_tests.rs"]
pub(crate) mod tests;
