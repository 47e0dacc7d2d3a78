//! Holders of certificates, by whom certificates are revoked.

use std::fmt;

use hafleet_model::NodeId;

use crate::principal::{PersonName, Principal};

/// A holder of certificates, whatever role and addresses these give.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Holder {
    /// An agent.
    Node(NodeId),
    /// An agent's issuer ([`crate::Issuer`]): with it, all whom it has certified.
    Issuer(NodeId),
    /// A person, or a program that acts for people, in any role.
    Person(PersonName),
}

impl From<&Principal> for Holder {
    fn from(principal: &Principal) -> Self {
        match principal {
            Principal::Node(id) => Self::Node(id.clone()),
            Principal::Person { name, .. } => Self::Person(name.clone()),
        }
    }
}

/// As people are told of them: `node lb3`, `the issuer of lb3`, `person eve`.
impl fmt::Display for Holder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Node(id) => write!(f, "node {id}"),
            Self::Issuer(id) => write!(f, "the issuer of {id}"),
            Self::Person(name) => write!(f, "person {name}"),
        }
    }
}

impl Holder {
    /// As lists have it: `node/lb3`, `issuer/lb3`, `person/eve`.
    pub fn to_path(&self) -> String {
        match self {
            Self::Node(id) => format!("node/{id}"),
            Self::Issuer(id) => format!("issuer/{id}"),
            Self::Person(name) => format!("person/{name}"),
        }
    }

    /// Reads what [`Holder::to_path`] writes.
    pub fn from_path(path: &str) -> Option<Self> {
        let (kind, name) = path.split_once('/')?;
        match kind {
            "node" => NodeId::new(name).ok().map(Self::Node),
            "issuer" => NodeId::new(name).ok().map(Self::Issuer),
            "person" => PersonName::new(name).ok().map(Self::Person),
            _ => None,
        }
    }
}
