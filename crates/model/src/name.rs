//! Fleet names and node IDs, restricted to characters that are safe in file names, certificates and logs.

use std::fmt;
use std::str::FromStr;
use std::sync::Arc;

use schemars::JsonSchema;

/// The maximum length of a fleet name or node ID, in bytes (that of a DNS label, RFC 1035 section 2.3.4).
pub const MAX_NAME_LEN: usize = 63;

const MAX_CHARS_IN_ERROR: usize = 80;

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error(
    "{kind} {found:?} is not allowed: use 1 to {MAX_NAME_LEN} characters from {allowed}, starting \
     with a letter or digit"
)]
pub struct NameError {
    kind: &'static str,
    allowed: &'static str,
    found: String,
}

fn validate_name(
    kind: &'static str,
    allowed: &'static str,
    text: &str,
    is_allowed: fn(char) -> bool,
) -> Result<(), NameError> {
    let starts_alphanumeric = text
        .chars()
        .next()
        .is_some_and(|c| c.is_ascii_alphanumeric());
    if starts_alphanumeric && text.len() <= MAX_NAME_LEN && text.chars().all(is_allowed) {
        return Ok(());
    }
    Err(NameError {
        kind,
        allowed,
        found: text.chars().take(MAX_CHARS_IN_ERROR).collect(),
    })
}

macro_rules! name {
    ($(#[$doc:meta])* $type:ident, $kind:literal, $allowed:literal, $is_allowed:expr) => {
        $(#[$doc])*
        ///
        /// Cloning is cheap, because node names are copied frequently.
        #[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, JsonSchema)]
        #[schemars(with = "String")]
        pub struct $type(Arc<str>);

        impl $type {
            /// # Errors
            /// Fails if `text` is empty, is too long, or contains an invalid character.
            pub fn new(text: impl Into<String>) -> Result<Self, NameError> {
                let text = text.into();
                validate_name($kind, $allowed, &text, $is_allowed)?;
                Ok(Self(text.into()))
            }

            pub fn as_str(&self) -> &str {
                &self.0
            }
        }

        impl fmt::Display for $type {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.pad(&self.0)
            }
        }

        crate::serde_as_text!($type);

        impl FromStr for $type {
            type Err = NameError;
            fn from_str(text: &str) -> Result<Self, NameError> {
                Self::new(text)
            }
        }
    };
}

name!(
    /// The name of a fleet, a group of load balancers that share one root CA. The name is lowercase because it is also
    /// the trust domain of the SPIFFE IDs in the fleet's certificates.
    FleetName,
    "fleet name",
    "a-z, 0-9, '.', '_' and '-'",
    |c| c.is_ascii_lowercase() || c.is_ascii_digit() || "._-".contains(c)
);

name!(
    /// The stable identifier of an agent and its HAProxy, such as an instance ID or a hostname.
    NodeId,
    "node ID",
    "A-Z, a-z, 0-9, '.', '_' and '-'",
    |c| c.is_ascii_alphanumeric() || "._-".contains(c)
);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn instance_ids_and_hostnames_are_valid_node_ids() {
        for text in ["i-0123456789abcdef0", "lb1.example.com", "LB_1", "1"] {
            assert_eq!(NodeId::new(text).unwrap().as_str(), text);
        }
    }

    #[test]
    fn error_lists_allowed_characters() {
        for text in ["", "-lb", "a b", "a/b", "ü", "a\nb", &"x".repeat(64)] {
            let error = NodeId::new(text).unwrap_err().to_string();
            assert!(
                error.contains("node ID") && error.contains("A-Z"),
                "{error}"
            );
        }
        assert!(FleetName::new("Shop").is_err());
    }
}
