//! Who may call what: one table for every service that an agent serves.

use hafleet_identity::{Caller, Principal, Role};
use hafleet_model::spec::Standing;

use crate::Failure;

/// Who may call a method.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Needed {
    /// Whoever has a certificate of the fleet.
    Anyone,
    /// People with this role or a higher one. A node may hand on what such a person has asked of it.
    Role(Role),
    /// Nodes in their own name, and no person.
    Node,
    /// Nodes in their own name, and people with this role or a higher one.
    NodeOr(Role),
    /// Nodes of which a person with this role or a higher one has asked it, and no person. It is about the node that calls, so
    /// no other passes it on.
    NodeFor(Role),
}

impl Needed {
    /// The word for it in refusals.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Anyone => "none",
            Self::Role(role) | Self::NodeOr(role) => role.as_str(),
            Self::Node | Self::NodeFor(_) => "node",
        }
    }

    /// Whether it is for those who may change something.
    fn is_audited(self) -> bool {
        match self {
            Self::Role(role) | Self::NodeOr(role) | Self::NodeFor(role) => role > Role::Viewer,
            Self::Anyone | Self::Node => false,
        }
    }

    /// Whether `caller` may, who is there or has asked a node that is.
    fn allows(self, caller: &Principal, is_handed_on: bool) -> bool {
        match (self, caller) {
            (Self::Anyone, _) | (Self::Node | Self::NodeOr(_), Principal::Node(_)) => true,
            (Self::Role(needed) | Self::NodeOr(needed), Principal::Person { role, .. }) => {
                *role >= needed
            }
            (Self::NodeFor(needed), Principal::Person { role, .. }) => {
                is_handed_on && *role >= needed
            }
            (Self::Role(_) | Self::NodeFor(_), Principal::Node(_))
            | (Self::Node, Principal::Person { .. }) => false,
        }
    }
}

const VIEWER: Needed = Needed::Role(Role::Viewer);
const OPERATOR: Needed = Needed::Role(Role::Operator);
const ADMIN: Needed = Needed::Role(Role::Admin);

/// Which agent answers a method.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AnsweredBy {
    /// The one that was asked.
    ThisNode,
    /// The leader; `telling` is the command that tells whether something was done when no answer came.
    Leader {
        /// Such as `hafleet spec history`.
        telling: &'static str,
    },
    /// The node that stands in a field of the message; the one that was asked if it is empty.
    NamedNode {
        /// The field's number, 1 or 2.
        field: u32,
    },
}

const HERE: AnsweredBy = AnsweredBy::ThisNode;
const FIRST: AnsweredBy = AnsweredBy::NamedNode { field: 1 };
const SECOND: AnsweredBy = AnsweredBy::NamedNode { field: 2 };

/// The leader, and the command that tells what it did.
const fn leader(telling: &'static str) -> AnsweredBy {
    AnsweredBy::Leader { telling }
}

const SPECS: AnsweredBy = leader("hafleet spec history");
const CERTIFICATES: AnsweredBy = leader("hafleet certificate list");
const KEYS: AnsweredBy = leader("hafleet elb key list");
const SOURCES: AnsweredBy = leader("hafleet sources");
const OVERRIDES: AnsweredBy = leader("hafleet overrides");
const BLOCKS: AnsweredBy = leader("hafleet blocks");
const ROLLOUT: AnsweredBy = leader("hafleet rollout");
const DNS: AnsweredBy = leader("hafleet dns");

/// The methods of one service: who may call each, and who answers it.
type Methods = &'static [(&'static str, Needed, AnsweredBy)];

/// Who may call each method of each service. A method that is not here may be called by nobody, and a test compares the
/// table with the descriptors of all services.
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

/// What agents say to each other (`proto/hafleet/v1/peer.proto`).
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

/// What callers of lb-agent ask for (`hafleet-gateways`): to change what the whole fleet serves, as `ApplySpec` does.
pub const RELOAD_FLEET: Method = Method {
    name: "POST /reloadHaproxy",
    needed: ADMIN,
    answered_by: HERE,
};
/// To change what this node serves. A node may itself, which is what somebody on its machine is taken for.
pub const RELOAD_NODE: Method = Method {
    name: "POST /reloadHaproxy",
    needed: Needed::NodeOr(Role::Admin),
    answered_by: HERE,
};
/// To see the states of servers.
pub const GET_BACKENDS: Method = Method {
    name: "/getBackends",
    needed: Needed::NodeOr(Role::Viewer),
    answered_by: HERE,
};

/// What programs written for Elastic Load Balancing ask for: to see load balancers.
pub const ELB_DESCRIBE: Method = Method {
    name: "ELB Describe",
    needed: VIEWER,
    answered_by: HERE,
};
/// To change them, as `EditSpec` does.
pub const ELB_CHANGE: Method = Method {
    name: "ELB Change",
    needed: ADMIN,
    answered_by: HERE,
};

/// A method in the table.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Method {
    /// Its name without the service's.
    pub name: &'static str,
    /// Who may call it.
    pub needed: Needed,
    /// Who answers it.
    pub answered_by: AnsweredBy,
}

/// Methods that change nothing, and have HAProxy and templates read what the caller sends.
const READING: [&str; 2] = ["CheckSpec", "PlanSpec"];

/// Methods that evaluate either the stored spec or one that the caller sends.
const OPTIONAL_SPEC: [&str; 2] = ["GetRoute", "RenderSpec"];

impl Method {
    /// Returns whether an allowed call is audited when its handler notes a subject, which is the caller's spec.
    pub fn is_audited_with_subject(self) -> bool {
        OPTIONAL_SPEC.contains(&self.name)
    }

    /// Whether a call goes into the audit log even if it was allowed.
    pub fn is_audited(self) -> bool {
        self.needed.is_audited() || READING.contains(&self.name)
    }
}

/// Finds the method that a request's path, `/package.Service/Method`, names.
pub fn method(path: &str) -> Option<Method> {
    let (service, method) = path.strip_prefix('/')?.split_once('/')?;
    let (_, methods) = SERVICES.iter().find(|(name, _)| *name == service)?;
    let found = methods.iter().find(|(name, ..)| *name == method)?;
    let (name, needed, answered_by) = *found;
    Some(Method {
        name,
        needed,
        answered_by,
    })
}

/// Lets `caller` through to `method`, or says why not.
///
/// # Errors
/// [`Failure::Denied`] with the role that is needed.
pub fn allow(caller: &Caller, method: Method) -> Result<(), Failure> {
    let is_handed_on = caller.via.is_some();
    if method
        .needed
        .allows(&caller.identity.principal, is_handed_on)
    {
        return Ok(());
    }
    Err(Failure::Denied {
        caller: caller.identity.principal.to_string(),
        method: method.name,
        needed: method.needed.as_str(),
    })
}

/// What `caller` may do with the text of a spec that they send.
pub fn standing(caller: &Caller) -> Standing {
    match ADMIN.allows(&caller.identity.principal, caller.via.is_some()) {
        true => Standing::MayApply,
        false => Standing::MayLook,
    }
}

#[cfg(test)]
#[path = "access_tests.rs"]
pub(crate) mod tests;
