//! Certificate *holders*. A certificate revocation list (CRL) can name a holder to revoke all of its certificates.

use std::fmt;

use hafleet_model::NodeId;

use crate::principal::{Principal, UserName};

/// The node, CA or user to which a certificate was issued. The certificate's role and IP addresses are irrelevant.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Holder {
    Node(NodeId),
    /// The [`crate::IntermediateCa`] of one node. Revoking this CA also revokes every node that the CA certified.
    IntermediateCa(NodeId),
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

/// Formats as `node lb3`, `the issuer of lb3` or `person eve`. `issuer` means intermediate CA, and `person` means user.
/// These old terms remain for compatibility, because they appear in the JSON output of `hafleet pki revoke`.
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
