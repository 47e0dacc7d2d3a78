//! Verification of ID tokens (OpenID Connect Core 1.0, section 3.1.3.7).
//!
//! `jsonwebtoken` parses the token and verifies its signature. This module checks the claims itself, because
//! `jsonwebtoken` always uses the system clock, and its errors do not include the rejected values.

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use hafleet_model::spec::{Claims, SignInProvider};
use jiff::{SignedDuration, Timestamp};
use jsonwebtoken::{Algorithm, AlgorithmFamily, DecodingKeyKind, Header, Validation};
use serde_json::Value;

use super::{KeySet, excerpt, nonce};

/// The size limit of a token. A token that lists 200 groups has about 12 KiB.
pub const MAX_TOKEN_BYTES: usize = 32 * 1024;
/// The tolerated difference between the provider's clock and this node's.
const LEEWAY: SignedDuration = SignedDuration::from_secs(60);
/// The maximum age of an interactive user's token. Nodes do not track used tokens, so this limit bounds the replay
/// window. The limit does not apply to CI jobs, which may get their token long before they sign in.
const MAX_USER_TOKEN_AGE: SignedDuration = SignedDuration::from_mins(5);
/// The size of the shortest RSA modulus that the crypto library accepts.
const MIN_RSA_BYTES: usize = 2048 / 8;

/// The reason for rejecting a token. No message contains the token.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum IdTokenError {
    #[error(
        "the token is too large: {0} bytes exceeds the limit of {MAX_TOKEN_BYTES}; configure the provider to send fewer claims"
    )]
    TooLarge(usize),
    #[error("the token is not a signed JWT; use an ID token, not an access token")]
    Malformed,
    #[error(
        "the token's signature algorithm {0} is not supported; configure the provider to sign with RS256 or ES256"
    )]
    UnsupportedAlgorithm(String),
    #[error(
        "the provider's RSA key is too short; configure the provider to use at least 2048 bits"
    )]
    ShortKey,
    #[error(
        "the token is signed with an unknown key; if the provider has just rotated its keys, retry in a minute, or update the spec's `keys` file"
    )]
    UnknownKey,
    #[error("the token's signature is invalid; request a new token")]
    BadSignature,
    #[error(
        "cannot fetch the keys of provider {provider}: {reason}; retry in a minute, or on another node"
    )]
    KeysUnavailable { provider: String, reason: String },
    #[error("the token has no {0:?} claim, or it is malformed; use an ID token")]
    MissingClaim(&'static str),
    #[error("the token's issuer is {found}, not {expected:?}; choose the matching --provider")]
    WrongIssuer { found: String, expected: String },
    #[error("the token's audience is {found}; request a token for {expected:?}")]
    WrongAudience { found: String, expected: String },
    #[error("the token was issued to client {0}; sign in with `hafleet login`")]
    WrongClient(String),
    #[error("the token expired at {0}; request a new token")]
    Expired(Timestamp),
    #[error("the token is not valid before {0}; check the clocks of this node and the provider")]
    NotYetValid(Timestamp),
    #[error("the token is too old: it was issued at {0}, more than 5 minutes ago; sign in again")]
    TooOld(Timestamp),
    #[error("the token's nonce does not match the key of this request; sign in again")]
    WrongNonce,
    #[error(
        "the token has no nonce, which only the device flow may omit; use the browser flow, or ask an admin to set `device: true`"
    )]
    NoNonce,
}

/// A well-formed but unverified token that claims to be from `provider`. The type does not implement `Debug`, because
/// the token is a credential.
pub struct IdToken<'a> {
    text: &'a str,
    header: Header,
    provider: &'a SignInProvider,
}

impl<'a> IdToken<'a> {
    /// Parses a token and performs the checks that need no signing key. The caller thus avoids fetching the provider's
    /// keys for a token that is obviously invalid.
    ///
    /// # Errors
    /// Fails if `text` is not a JWT, has the wrong issuer, or uses an unsupported signature algorithm.
    pub fn parse(text: &'a str, provider: &'a SignInProvider) -> Result<Self, IdTokenError> {
        if text.len() > MAX_TOKEN_BYTES {
            return Err(IdTokenError::TooLarge(text.len()));
        }
        check_algorithm(text)?;
        let unverified = jsonwebtoken::dangerous::insecure_decode::<Value>(text);
        let unverified = unverified.map_err(|_| IdTokenError::Malformed)?;
        let header = unverified.header;
        // `crit` lists mandatory header extensions (RFC 7515, section 4.1.11). hafleet supports no extensions.
        if header.crit.is_some() {
            return Err(IdTokenError::Malformed);
        }
        let issuer = required_text(&Claims(unverified.claims), "iss")?;
        if issuer != provider.issuer {
            return Err(IdTokenError::WrongIssuer {
                found: excerpt(&issuer),
                expected: provider.issuer.clone(),
            });
        }
        Ok(Self {
            text,
            header,
            provider,
        })
    }

    /// Verifies the signature and the claims. Returns the claims and the token's issue time (`iat`). `csr` is the
    /// certificate signing request (CSR) that accompanies the token.
    ///
    /// # Errors
    /// Fails if no key in `keys` signed the token, or the token has the wrong audience, validity period or nonce.
    pub fn verify(
        &self,
        keys: &KeySet,
        csr: &[u8],
        now: Timestamp,
    ) -> Result<(Claims, Timestamp), IdTokenError> {
        let claims = self.verify_signature(keys)?;
        required_text(&claims, "sub")?;
        check_audience(&claims, self.provider.expected_audience())?;
        let issued_at = check_validity(&claims, now)?;
        if self.provider.is_for_users() {
            if now.duration_since(issued_at) > MAX_USER_TOKEN_AGE + LEEWAY {
                return Err(IdTokenError::TooOld(issued_at));
            }
            self.check_client(&claims, csr)?;
        }
        Ok((claims, issued_at))
    }

    fn verify_signature(&self, keys: &KeySet) -> Result<Claims, IdTokenError> {
        let mut signature_only = Validation::new(self.header.alg);
        signature_only.required_spec_claims.clear();
        signature_only.validate_exp = false;
        signature_only.validate_aud = false;

        let mut error = IdTokenError::UnknownKey;
        for key in keys.candidates(&self.header) {
            let is_short = matches!(key.kind(), DecodingKeyKind::RsaModulusExponent { n, .. } if n.len() < MIN_RSA_BYTES);
            match jsonwebtoken::decode(self.text, key, &signature_only) {
                Ok(token) => return Ok(Claims(token.claims)),
                Err(_) if is_short => error = IdTokenError::ShortKey,
                Err(_) => error = IdTokenError::BadSignature,
            }
        }
        Err(error)
    }

    /// Checks that `hafleet login` requested this token, and that the token is bound to `csr`. Only for interactive
    /// users.
    fn check_client(&self, claims: &Claims, csr: &[u8]) -> Result<(), IdTokenError> {
        // `azp`, the authorized party, is the OAuth client to which the token was issued.
        if let Some(client) = claims.text("azp")
            && client != self.provider.expected_audience()
        {
            return Err(IdTokenError::WrongClient(excerpt(&client)));
        }
        // `hafleet login` uses the digest of its CSR as the nonce. A thief therefore cannot use the token with another
        // CSR. The OAuth device flow has no nonce, so the nonce may be absent if the spec enables that flow.
        match claims.text("nonce") {
            Some(found) if found != nonce(csr) => Err(IdTokenError::WrongNonce),
            None if !self.provider.device => Err(IdTokenError::NoNonce),
            _ => Ok(()),
        }
    }
}

/// Accepts only known asymmetric algorithms. Decodes the header itself, because `jsonwebtoken` reports an unknown
/// algorithm as a syntax error.
fn check_algorithm(token: &str) -> Result<(), IdTokenError> {
    let header = URL_SAFE_NO_PAD.decode(token.split('.').next().unwrap_or_default());
    let header: Value = serde_json::from_slice(&header.unwrap_or_default()).unwrap_or_default();
    let name = header["alg"].as_str().filter(|name| *name != "none");
    let name = name.ok_or(IdTokenError::Malformed)?;
    match name.parse::<Algorithm>() {
        Ok(algorithm) if algorithm.family() != AlgorithmFamily::Hmac => Ok(()),
        _ => Err(IdTokenError::UnsupportedAlgorithm(excerpt(name))),
    }
}

fn check_audience(claims: &Claims, expected: &str) -> Result<(), IdTokenError> {
    let audience = claims.get("aud").ok_or(IdTokenError::MissingClaim("aud"))?;
    if claims.contains("aud", expected) {
        return Ok(());
    }
    Err(IdTokenError::WrongAudience {
        found: excerpt(&claims.text("aud").unwrap_or_else(|| audience.to_string())),
        expected: expected.to_owned(),
    })
}

/// Checks that the token is valid at `now`, and returns its time of issue.
fn check_validity(claims: &Claims, now: Timestamp) -> Result<Timestamp, IdTokenError> {
    let (issued_at, expires_at) = (required_time(claims, "iat")?, required_time(claims, "exp")?);
    let not_before = match claims.get("nbf") {
        Some(_) => required_time(claims, "nbf")?.max(issued_at),
        None => issued_at,
    };
    if now.duration_since(expires_at) > LEEWAY {
        return Err(IdTokenError::Expired(expires_at));
    }
    if not_before.duration_since(now) > LEEWAY {
        return Err(IdTokenError::NotYetValid(not_before));
    }
    Ok(issued_at)
}

fn required_text(claims: &Claims, name: &'static str) -> Result<String, IdTokenError> {
    claims.text(name).ok_or(IdTokenError::MissingClaim(name))
}

/// Parses a claim that holds a Unix time. Fractions of a second are dropped.
fn required_time(claims: &Claims, name: &'static str) -> Result<Timestamp, IdTokenError> {
    let seconds = claims.get(name).and_then(Value::as_f64);
    let time = seconds.and_then(|seconds| Timestamp::from_second(seconds as i64).ok());
    time.ok_or(IdTokenError::MissingClaim(name))
}
