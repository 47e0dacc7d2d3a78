//! The access table: which callers may use each method, and which node handles it.

use hafleet_identity::{Caller, Principal, Role};
use hafleet_model::spec::Standing;

use crate::Failure;

/// The callers that may use a method.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Needed {
    /// Any holder of a certificate from this fleet.
    Anyone,
    /// Users with at least this role, either directly or through a node that forwards the call.
    Role(Role),
    /// Only nodes acting on their own behalf.
    Node,
    /// Nodes acting on their own behalf, and users with at least this role.
    NodeOr(Role),
    /// Only nodes acting on behalf of a user with at least this role. The call concerns the calling node, so no other
    /// node may relay it.
    NodeFor(Role),
}

impl Needed {
    /// Returns the name of the required role, for error messages.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Anyone => "none",
            Self::Role(role) | Self::NodeOr(role) => role.as_str(),
            Self::Node | Self::NodeFor(_) => "node",
        }
    }

    /// Returns whether the rule requires a role that can make changes.
    fn is_audited(self) -> bool {
        match self {
            Self::Role(role) | Self::NodeOr(role) | Self::NodeFor(role) => role > Role::Viewer,
            Self::Anyone | Self::Node => false,
        }
    }

    /// Returns whether `caller` satisfies the rule. `is_forwarded` means that a node made the call on their behalf.
    fn allows(self, caller: &Principal, is_forwarded: bool) -> bool {
        match (self, caller) {
            (Self::Anyone, _) | (Self::Node | Self::NodeOr(_), Principal::Node(_)) => true,
            (Self::Role(required) | Self::NodeOr(required), Principal::Person { role, .. }) => {
                *role >= required
            }
            (Self::NodeFor(required), Principal::Person { role, .. }) => {
                is_forwarded && *role >= required
            }
            (Self::Role(_) | Self::NodeFor(_), Principal::Node(_))
            | (Self::Node, Principal::Person { .. }) => false,
        }
    }
}

const VIEWER: Needed = Needed::Role(Role::Viewer);
const OPERATOR: Needed = Needed::Role(Role::Operator);
const ADMIN: Needed = Needed::Role(Role::Admin);

/// The node that handles a method.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AnsweredBy {
    /// The node that received the call.
    ThisNode,
    Leader {
        /// The command that shows whether the call took effect if the response is lost, such as `hafleet spec history`.
        telling: &'static str,
    },
    /// The node that the request names, or the receiving node if that field is empty.
    NamedNode {
        /// The protobuf field number of the node ID: 1 or 2.
        field: u32,
    },
}

const HERE: AnsweredBy = AnsweredBy::ThisNode;
const FIRST: AnsweredBy = AnsweredBy::NamedNode { field: 1 };
const SECOND: AnsweredBy = AnsweredBy::NamedNode { field: 2 };

const fn leader(verify_command: &'static str) -> AnsweredBy {
    AnsweredBy::Leader { telling: verify_command }
}

const SPECS: AnsweredBy = leader("hafleet spec history");
const CERTIFICATES: AnsweredBy = leader("hafleet certificate list");
const KEYS: AnsweredBy = leader("hafleet elb key list");
const SOURCES: AnsweredBy = leader("hafleet sources");
const OVERRIDES: AnsweredBy = leader("hafleet overrides");
const BLOCKS: AnsweredBy = leader("hafleet blocks");
const ROLLOUT: AnsweredBy = leader("hafleet rollout");
const DNS: AnsweredBy = leader("hafleet dns");

/// The name, access rule and handling node of each method of a service.
type Methods = &'static [(&'static str, Needed, AnsweredBy)];

/// The access table. Calls to unlisted methods are rejected, and a test compares the table with the service
/// descriptors.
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

const ADMIN_METHODS: Methods = &[
    ("GetStatus", VIEWER, HERE),
    ("WatchStatus", VIEWER, HERE),
    ("GetNode", VIEWER, FIRST),
    ("CheckSpec", VIEWER, HERE),
    ("RenderSpec", VIEWER, SECOND),
    ("GetRoute", VIEWER, SECOND),
    ("PlanSpec", VIEWER, HERE),
    ("ApplySpec", ADMIN, SPECS),
    ("EditSpec", ADMIN, SPECS),
    ("RollbackSpec", ADMIN, SPECS),
    ("StartRollout", ADMIN, ROLLOUT),
    ("GetRollout", VIEWER, ROLLOUT),
    ("PromoteRollout", ADMIN, SPECS),
    ("PauseRollout", OPERATOR, ROLLOUT),
    ("ResumeRollout", ADMIN, ROLLOUT),
    ("AbortRollout", OPERATOR, ROLLOUT),
    ("GetSpec", VIEWER, HERE),
    ("GetSpecFiles", VIEWER, HERE),
    ("ListSpecHistory", VIEWER, HERE),
    ("DiffSpec", VIEWER, HERE),
    ("GetSpecSchema", VIEWER, HERE),
    ("ListCertificates", VIEWER, HERE),
    ("GetCertificate", VIEWER, HERE),
    ("ListCertificateOrders", VIEWER, CERTIFICATES),
    ("OrderCertificate", ADMIN, CERTIFICATES),
    ("ListCertificateIssuers", VIEWER, HERE),
    ("PutCertificateIssuer", ADMIN, CERTIFICATES),
    ("PutCertificate", ADMIN, CERTIFICATES),
    ("RemoveCertificate", ADMIN, CERTIFICATES),
    ("PutAccessKey", ADMIN, KEYS),
    ("RemoveAccessKey", ADMIN, KEYS),
    ("ListAccessKeys", ADMIN, HERE),
    ("ListSources", VIEWER, SOURCES),
    ("RotateSecretsKey", ADMIN, CERTIFICATES),
    ("ConfirmEndpoints", OPERATOR, SOURCES),
    ("ListOverrides", VIEWER, HERE),
    ("DrainNode", OPERATOR, OVERRIDES),
    ("UndrainNode", OPERATOR, OVERRIDES),
    ("SetServerState", OPERATOR, OVERRIDES),
    ("SetServerWeight", OPERATOR, OVERRIDES),
    ("BlockNetworks", OPERATOR, BLOCKS),
    ("UnblockNetworks", OPERATOR, BLOCKS),
    ("ListBlocks", VIEWER, HERE),
    ("ListDns", VIEWER, DNS),
    ("PlanDns", VIEWER, DNS),
    ("AdoptDns", ADMIN, DNS),
    ("ReleaseDns", ADMIN, DNS),
    ("WatchDeparture", VIEWER, HERE),
    ("ForgetNode", ADMIN, OVERRIDES),
    ("LeaveFleet", OPERATOR, FIRST),
    ("FollowFleet", OPERATOR, FIRST),
    ("GetOwnConfiguration", ADMIN, FIRST),
    ("ReloadNode", OPERATOR, FIRST),
    ("DismissConflict", ADMIN, OVERRIDES),
    ("AcceptLeave", Needed::NodeFor(Role::Operator), OVERRIDES),
    ("PublishFound", Needed::Node, HERE),
    ("ShareCounts", Needed::Node, HERE),
    ("GetTrace", VIEWER, HERE),
    ("ListAudit", OPERATOR, HERE),
    ("PublishRevocations", ADMIN, HERE),
    ("GetRevocations", Needed::NodeOr(Role::Viewer), HERE),
    ("CreateJoinToken", ADMIN, HERE),
    ("ListJoinTokens", ADMIN, HERE),
    ("RemoveJoinToken", ADMIN, HERE),
    ("PutIssuer", Needed::NodeOr(Role::Admin), CERTIFICATES),
    ("RenewCertificate", Needed::NodeOr(Role::Viewer), HERE),
    ("CertifyPerson", Needed::NodeOr(Role::Admin), HERE),
    ("RevokePerson", ADMIN, HERE),
    ("ListAdmissions", ADMIN, HERE),
    ("FetchAdmissions", Needed::Node, HERE),
    ("CreateLogin", VIEWER, HERE),
];

const QUERY_METHODS: Methods = &[
    ("Check", VIEWER, HERE),
    ("Evaluate", VIEWER, HERE),
    ("GetPart", Needed::NodeOr(Role::Viewer), HERE),
];

/// The agent-to-agent protocol (`proto/hafleet/v1/peer.proto`).
const PEER_METHODS: Methods = &[
    ("Gossip", Needed::Node, HERE),
    ("GossipBothWays", Needed::Node, HERE),
    ("Heads", Needed::Node, HERE),
    ("WhoLeads", Needed::Node, HERE),
    ("StoreDocument", Needed::Node, HERE),
    ("StoreWhole", Needed::Node, HERE),
    ("FetchDocument", Needed::Node, HERE),
    ("FetchText", Needed::Node, HERE),
    ("Conflicts", Needed::Node, HERE),
    ("ShareKey", Needed::Node, HERE),
];

const HEALTH_METHODS: Methods = &[
    ("Check", Needed::Anyone, HERE),
    ("Watch", Needed::Anyone, HERE),
];

const REFLECTION_METHODS: Methods = &[("ServerReflectionInfo", Needed::Anyone, HERE)];

/// An lb-agent request (see `hafleet-gateways`) that reconfigures the whole fleet, like `ApplySpec`.
pub const RELOAD_FLEET: Method = Method {
    name: "POST /reloadHaproxy",
    needed: ADMIN,
    answered_by: HERE,
};
/// An lb-agent request that reconfigures only this node. Nodes are allowed, because a local caller acts as the node.
pub const RELOAD_NODE: Method = Method {
    name: "POST /reloadHaproxy",
    needed: Needed::NodeOr(Role::Admin),
    answered_by: HERE,
};
/// An lb-agent request for the states of servers.
pub const GET_BACKENDS: Method = Method {
    name: "/getBackends",
    needed: Needed::NodeOr(Role::Viewer),
    answered_by: HERE,
};

/// The read-only actions of the Elastic Load Balancing API.
pub const ELB_DESCRIBE: Method = Method {
    name: "ELB Describe",
    needed: VIEWER,
    answered_by: HERE,
};
/// The Elastic Load Balancing actions that modify load balancers, like `EditSpec`.
pub const ELB_CHANGE: Method = Method {
    name: "ELB Change",
    needed: ADMIN,
    answered_by: HERE,
};

/// An entry of the access table.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Method {
    /// The method name, without the service name.
    pub name: &'static str,
    pub needed: Needed,
    pub answered_by: AnsweredBy,
}

/// Read-only methods that are always audited, because they pass the caller's input to HAProxy and the template engine.
const READING: [&str; 2] = ["CheckSpec", "PlanSpec"];

/// Methods that evaluate either the stored spec or one that the caller sends.
const OPTIONAL_SPEC: [&str; 2] = ["GetRoute", "RenderSpec"];

impl Method {
    /// Returns whether an allowed call is audited if its handler records a subject, which is the caller's spec.
    pub fn is_audited_with_subject(self) -> bool {
        OPTIONAL_SPEC.contains(&self.name)
    }

    /// Returns whether allowed calls are audited. Denied calls always are.
    pub fn is_audited(self) -> bool {
        self.needed.is_audited() || READING.contains(&self.name)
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
        needed: rule,
        answered_by: handled_by,
    })
}

/// Checks that `caller` may call `method`.
///
/// # Errors
/// Returns [`Failure::Denied`], which names the required role.
pub fn allow(caller: &Caller, method: Method) -> Result<(), Failure> {
    let is_forwarded = caller.via.is_some();
    if method
        .needed
        .allows(&caller.identity.principal, is_forwarded)
    {
        return Ok(());
    }
    Err(Failure::Denied {
        caller: caller.identity.principal.to_string(),
        method: method.name,
        needed: method.needed.as_str(),
    })
}

/// Returns whether `caller` may apply a spec that they submit, or only preview it.
pub fn standing(caller: &Caller) -> Standing {
    match ADMIN.allows(&caller.identity.principal, caller.via.is_some()) {
        true => Standing::MayApply,
        false => Standing::MayLook,
    }
}

#[cfg(test)]
#[path = "access_tests.rs"]
pub(crate) mod tests;
