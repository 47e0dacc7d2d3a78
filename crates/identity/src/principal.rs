//! Node and user identities, and their encoding in certificates.
//!
//! An identity is encoded as a SPIFFE ID (the SPIFFE-ID standard, section 2): `spiffe://<fleet>/node/<id>` for a node,
//! and `spiffe://<fleet>/person/<role>/<name>` for a user. Parsing is strict: it rejects a port, user info, a query,
//! and empty or extra segments.
//!
//! A user who signs in gets a *temporary* certificate, which must never be renewed. Its SPIFFE ID has the marker
//! `temporary` in place of `person`. Agents before 0.4.0 cannot parse that ID, so they reject the certificate. An X.509
//! extension would not work as the marker, because those agents would ignore it and renew the certificate.

use std::fmt;
use std::str::FromStr;

use hafleet_model::name::MAX_NAME_LEN;
use hafleet_model::spec::SignInRole;
use hafleet_model::{FleetName, NodeId};

/// The first path segment of the SPIFFE ID in a temporary certificate.
const TEMPORARY: &str = "temporary";

const MAX_CHARS_IN_ERROR: usize = 160;

/// A user's role, ordered from least to most privileged.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Role {
    /// Has read-only access.
    Viewer,
    /// Can also make operational changes, such as server states and drains.
    Operator,
    /// Has full access.
    Admin,
}

impl Role {
    pub const ALL: [Self; 3] = [Self::Viewer, Self::Operator, Self::Admin];

    pub fn as_str(self) -> &'static str {
        match self {
            Self::Viewer => "viewer",
            Self::Operator => "operator",
            Self::Admin => "admin",
        }
    }
}

impl From<SignInRole> for Role {
    fn from(role: SignInRole) -> Self {
        match role {
            SignInRole::Viewer => Self::Viewer,
            SignInRole::Operator => Self::Operator,
            SignInRole::Admin => Self::Admin,
        }
    }
}

impl fmt::Display for Role {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.as_str())
    }
}

impl FromStr for Role {
    type Err = IdentityError;

    fn from_str(text: &str) -> Result<Self, IdentityError> {
        let role = Self::ALL.into_iter().find(|role| role.as_str() == text);
        role.ok_or_else(|| IdentityError::UnknownRole {
            found: truncate_for_error(text),
        })
    }
}

/// The name of a human user or a service account. It has 1 to 63 characters from A-Z, a-z, 0-9, '.', '_' and '-', and
/// starts with a letter or digit.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct UserName(String);

impl UserName {
    /// # Errors
    /// Fails if `text` is empty or too long, or contains a character that is not allowed in a SPIFFE path segment.
    pub fn new(text: impl Into<String>) -> Result<Self, IdentityError> {
        let text = text.into();
        let has_valid_start = text
            .chars()
            .next()
            .is_some_and(|c| c.is_ascii_alphanumeric());
        let is_allowed = |c: char| c.is_ascii_alphanumeric() || "._-".contains(c);
        if has_valid_start && text.len() <= MAX_NAME_LEN && text.chars().all(is_allowed) {
            return Ok(Self(text));
        }
        Err(IdentityError::BadUserName {
            found: truncate_for_error(&text),
        })
    }

    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl FromStr for UserName {
    type Err = IdentityError;

    fn from_str(text: &str) -> Result<Self, IdentityError> {
        Self::new(text)
    }
}

impl fmt::Display for UserName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(&self.0)
    }
}

/// A node or user. It is displayed as `node lb1` or `ada (admin)`, for example as the author of a change.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Principal {
    Node(NodeId),
    User { name: UserName, role: Role },
}

impl fmt::Display for Principal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Node(id) => write!(f, "node {id}"),
            Self::User { name, role } => write!(f, "{name} ({role})"),
        }
    }
}

/// A node or user of a specific fleet.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Identity {
    pub fleet: FleetName,
    pub principal: Principal,
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum IdentityError {
    #[error(
        "{found:?} is not an identity; expected spiffe://FLEET/node/ID or spiffe://FLEET/person/ROLE/NAME"
    )]
    Malformed { found: String },
    /// The fleet name or node ID is invalid.
    #[error(transparent)]
    BadName(#[from] hafleet_model::NameError),
    #[error("unknown role {found:?}; expected viewer, operator or admin")]
    UnknownRole { found: String },
    #[error(
        "invalid user name {found:?}; use 1 to {MAX_NAME_LEN} characters from A-Z, a-z, 0-9, '.', \
         '_' and '-', starting with a letter or digit"
    )]
    BadUserName { found: String },
}

impl Identity {
    pub fn node(fleet: FleetName, id: NodeId) -> Self {
        Self {
            fleet,
            principal: Principal::Node(id),
        }
    }

    pub fn node_id(&self) -> Option<&NodeId> {
        match &self.principal {
            Principal::Node(id) => Some(id),
            Principal::User { .. } => None,
        }
    }

    /// Returns the SPIFFE ID for a regular certificate.
    pub fn to_uri(&self) -> String {
        match &self.principal {
            Principal::Node(id) => format!("spiffe://{}/node/{id}", self.fleet),
            Principal::User { name, role } => {
                format!("spiffe://{}/person/{role}/{name}", self.fleet)
            }
        }
    }

    /// Returns the SPIFFE ID for a temporary certificate, or `None` for a node.
    pub(crate) fn to_temporary_uri(&self) -> Option<String> {
        let Principal::User { name, role } = &self.principal else {
            return None;
        };
        Some(format!("spiffe://{}/{TEMPORARY}/{role}/{name}", self.fleet))
    }

    /// Returns whether `uri` marks a temporary certificate. `uri` must be a valid SPIFFE ID.
    pub(crate) fn is_temporary_uri(uri: &str) -> bool {
        // Splitting `spiffe://shop/temporary/…` gives `spiffe:`, an empty string, the fleet and then the marker.
        uri.split('/').nth(3) == Some(TEMPORARY)
    }

    /// Parses a SPIFFE ID.
    ///
    /// # Errors
    /// Fails if `uri` has an unknown form or an invalid segment.
    pub fn from_uri(uri: &str) -> Result<Self, IdentityError> {
        let malformed = || IdentityError::Malformed {
            found: truncate_for_error(uri),
        };
        let rest = uri.strip_prefix("spiffe://").ok_or_else(malformed)?;
        let mut parts = rest.split('/');
        let fleet = FleetName::new(parts.next().ok_or_else(malformed)?)?;
        // A valid path has at most three segments. Read a fourth, to reject extra segments.
        let principal = match (parts.next(), parts.next(), parts.next(), parts.next()) {
            (Some("node"), Some(id), None, None) => Principal::Node(NodeId::new(id)?),
            (Some("person" | TEMPORARY), Some(role), Some(name), None) => Principal::User {
                role: role.parse()?,
                name: UserName::new(name)?,
            },
            _ => return Err(malformed()),
        };
        Ok(Self { fleet, principal })
    }
}

impl fmt::Display for Identity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} of fleet {}", self.principal, self.fleet)
    }
}

fn truncate_for_error(text: &str) -> String {
    text.chars().take(MAX_CHARS_IN_ERROR).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn spiffe_ids_round_trip() {
        for uri in [
            "spiffe://shop/node/i-0123",
            "spiffe://shop-eu.1/person/admin/ada",
            "spiffe://a/person/viewer/ci.bot",
        ] {
            assert_eq!(Identity::from_uri(uri).unwrap().to_uri(), uri);
        }
    }

    #[test]
    fn malformed_spiffe_ids_are_rejected() {
        let malformed = [
            "",
            "shop/node/a",
            "http://shop/node/a",
            "SPIFFE://shop/node/a",
            "spiffe://shop",
            "spiffe://shop/",
            "spiffe://shop/node",
            "spiffe://shop/node/",
            "spiffe://shop/node/a/",
            "spiffe://shop/node/a/b",
            "spiffe://shop/node/a?x=1",
            "spiffe://shop/node/a#x",
            "spiffe://shop:80/node/a",
            "spiffe://u@shop/node/a",
            "spiffe://Shop/node/a",
            "spiffe:///node/a",
            "spiffe://shop/Node/a",
            "spiffe://shop/person/admin",
            "spiffe://shop/person/root/ada",
            "spiffe://shop/person/admin/ada/x",
            "spiffe://shop/person/admin/a%20b",
            "spiffe://shop/person/admin/..",
        ];
        for uri in malformed {
            assert!(Identity::from_uri(uri).is_err(), "{uri}");
        }
    }

    #[test]
    fn roles_are_ordered_by_privilege() {
        assert!(Role::Viewer < Role::Operator && Role::Operator < Role::Admin);
    }

    #[test]
    fn principals_display_their_name() {
        let ada = Identity::from_uri("spiffe://shop/person/admin/ada").unwrap();
        assert_eq!(ada.principal.to_string(), "ada (admin)");
        let node = Identity::from_uri("spiffe://shop/node/lb1").unwrap();
        assert_eq!(node.principal.to_string(), "node lb1");
    }
}
