//! Certificate holders, whose certificates can be revoked together by name.

use std::fmt;

use hafleet_model::NodeId;

use crate::principal::{Principal, UserName};

/// The owner of a certificate, independent of the role and addresses in it.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Holder {
    Node(NodeId),
    /// A node's per-node [`crate::IntermediateCa`]. Revoking it also revokes every node that it certified.
    IntermediateCa(NodeId),
    /// A user, in any role.
    User(UserName),
}

impl From<&Principal> for Holder {
    fn from(principal: &Principal) -> Self {
        match principal {
            Principal::Node(id) => Self::Node(id.clone()),
            Principal::User { name, .. } => Self::User(name.clone()),
        }
    }
}

/// Formats as `node lb3`, `the issuer of lb3` or `person eve`. The JSON output of `hafleet pki revoke` contains these
/// forms, so they keep the released words `issuer` (intermediate CA) and `person` (user).
impl fmt::Display for Holder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Node(id) => write!(f, "node {id}"),
            Self::IntermediateCa(id) => write!(f, "the issuer of {id}"),
            Self::User(name) => write!(f, "person {name}"),
        }
    }
}

impl Holder {
    /// Returns the encoding used in CRLs: `node/lb3`, `issuer/lb3` or `person/eve`.
    pub fn to_path(&self) -> String {
        match self {
            Self::Node(id) => format!("node/{id}"),
            Self::IntermediateCa(id) => format!("issuer/{id}"),
            Self::User(name) => format!("person/{name}"),
        }
    }

    /// Parses the output of [`Holder::to_path`].
    pub fn from_path(path: &str) -> Option<Self> {
        let (kind, name) = path.split_once('/')?;
        match kind {
            "node" => NodeId::new(name).ok().map(Self::Node),
            "issuer" => NodeId::new(name).ok().map(Self::IntermediateCa),
            "person" => UserName::new(name).ok().map(Self::User),
            _ => None,
        }
    }
}
