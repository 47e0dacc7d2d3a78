//! Join tokens, with which a new node requests its first certificate.
//!
//! An existing node, the *creating node*, generates a token as one line of text. The token contains that node's
//! address, the digest of the root CA, and a secret. The new node sends the secret to the creating node, which verifies
//! it. Until it expires, a token is as sensitive as a private key.

use std::fmt;
use std::net::SocketAddr;
use std::str::FromStr;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use hafleet_model::secrets::Confidential;
use hafleet_model::{Digest, FleetName, NodeId};
use jiff::Timestamp;
use serde::{Deserialize, Serialize};

const PREFIX: &str = "hafleet-join-1.";
const MAX_ENCODED_BYTES: usize = 4096;
const ID_BYTES: usize = 6;
const SECRET_BYTES: usize = 32;

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum TokenError {
    /// The message omits the input, which may contain part of a secret.
    #[error(
        "not a join token; expected one line that starts with {PREFIX}, as printed by `hafleet pki token create`"
    )]
    Malformed,
    #[error("the system random number generator failed")]
    NoRandomness,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct JoinToken {
    /// The public ID under which the creating node stores the token.
    pub id: String,
    /// The credential that authorises the new node's certificate request.
    pub secret: Confidential,
    pub fleet: FleetName,
    /// The node that may join. `None` allows any node that the fleet does not know yet.
    pub node: Option<NodeId>,
    /// The SHA-256 digest of the root CA certificate (DER). The new node uses it to authenticate the creating node.
    pub root_ca_digest: Digest,
    /// The address at which the creating node accepts join requests.
    pub join_address: SocketAddr,
    pub expires_at: Timestamp,
}

/// The JSON inside a token. `authority` is the root CA digest, and `issuer` is the join address. These keys cannot be
/// renamed, because the format has been released.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct TokenPayload {
    id: String,
    secret: String,
    fleet: FleetName,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    node: Option<NodeId>,
    authority: String,
    issuer: SocketAddr,
    expires_at: i64,
}

impl JoinToken {
    /// Generates a random token ID and secret.
    ///
    /// # Errors
    /// Fails if the system random number generator fails.
    pub fn generate_secret() -> Result<(String, Confidential), TokenError> {
        let random = |length| {
            let mut bytes = vec![0; length];
            aws_lc_rs::rand::fill(&mut bytes).map_err(|_| TokenError::NoRandomness)?;
            Ok(URL_SAFE_NO_PAD.encode(bytes))
        };
        // Replace the two symbols of URL-safe base64, so that the ID is alphanumeric.
        let id = random(ID_BYTES)?.replace(['-', '_'], "x");
        Ok((id, Confidential::new(random(SECRET_BYTES)?)))
    }

    /// Encodes the token, including its secret.
    pub fn to_text(&self) -> Confidential {
        let payload = TokenPayload {
            id: self.id.clone(),
            secret: self.secret.expose().to_owned(),
            fleet: self.fleet.clone(),
            node: self.node.clone(),
            authority: self.root_ca_digest.to_string(),
            issuer: self.join_address,
            expires_at: self.expires_at.as_second(),
        };
        // Serialising the payload cannot fail, so the default is never used.
        let json = serde_json::to_vec(&payload).unwrap_or_default();
        Confidential::new(format!("{PREFIX}{}", URL_SAFE_NO_PAD.encode(json)))
    }
}

impl FromStr for JoinToken {
    type Err = TokenError;

    fn from_str(text: &str) -> Result<Self, TokenError> {
        let text = text.trim();
        let body = text
            .strip_prefix(PREFIX)
            .filter(|_| text.len() <= MAX_ENCODED_BYTES)
            .ok_or(TokenError::Malformed)?;
        let json = URL_SAFE_NO_PAD
            .decode(body)
            .map_err(|_| TokenError::Malformed)?;
        let payload: TokenPayload =
            serde_json::from_slice(&json).map_err(|_| TokenError::Malformed)?;
        Ok(Self {
            id: payload.id,
            secret: Confidential::new(payload.secret),
            fleet: payload.fleet,
            node: payload.node,
            root_ca_digest: payload
                .authority
                .parse()
                .map_err(|_| TokenError::Malformed)?,
            join_address: payload.issuer,
            expires_at: Timestamp::from_second(payload.expires_at)
                .map_err(|_| TokenError::Malformed)?,
        })
    }
}

impl fmt::Display for JoinToken {
    /// Omits the secret.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let node = self.node.as_ref().map_or("any new node", NodeId::as_str);
        write!(f, "token {} for {node} of fleet {}", self.id, self.fleet)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn token() -> JoinToken {
        let (id, secret) = JoinToken::generate_secret().unwrap();
        JoinToken {
            id,
            secret,
            fleet: FleetName::new("shop").unwrap(),
            node: Some(NodeId::new("lb9").unwrap()),
            root_ca_digest: Digest::of(b"root CA"),
            join_address: "10.0.0.1:7441".parse().unwrap(),
            expires_at: Timestamp::from_second(1_800_000_000).unwrap(),
        }
    }

    #[test]
    fn token_round_trips_and_has_no_whitespace() {
        let token = token();
        let text = token.to_text();
        assert!(!text.expose().contains(char::is_whitespace));
        let parsed: JoinToken = format!("  {}\n", text.expose()).parse().unwrap();
        assert_eq!(parsed, token);
        let for_any_node = JoinToken {
            node: None,
            ..token
        };
        assert_eq!(
            for_any_node.to_text().expose().parse::<JoinToken>(),
            Ok(for_any_node)
        );
    }

    #[test]
    fn display_and_debug_omit_the_secret() {
        let token = token();
        for output in [
            token.to_string(),
            format!("{token:?}"),
            format!("{:?}", token.to_text()),
        ] {
            assert!(!output.contains(token.secret.expose()), "{output}");
            assert!(!output.contains(PREFIX), "{output}");
        }
    }

    #[test]
    fn malformed_tokens_are_rejected() {
        let valid = token().to_text();
        let valid = valid.expose();
        for text in [
            "",
            PREFIX,
            "x",
            &valid[1..],
            &valid[..valid.len() - 3],
            &format!("{valid}.x"),
        ] {
            let error = text.parse::<JoinToken>().unwrap_err();
            assert_eq!(error, TokenError::Malformed, "{text}");
        }
        let long = format!("{PREFIX}{}", "A".repeat(MAX_ENCODED_BYTES));
        assert_eq!(long.parse::<JoinToken>(), Err(TokenError::Malformed));
    }
}
