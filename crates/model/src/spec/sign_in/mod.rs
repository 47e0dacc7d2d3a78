//! Single sign-on: the OpenID Connect providers whose tokens can be exchanged for short-lived user certificates.
//!
//! - [`permissions`] maps the OIDC claims of a verified token to a user name, a role and teams.
//! - [`scope`] detects rules that admit more or fewer callers than intended. It is unrelated to OAuth scopes.
//! - [`ci_warnings`] warns about rules that give write access to unreviewed CI jobs.
//! - [`changes`] describes how the sign-in settings of two specs differ, for review.

mod changes;
pub(super) mod ci_warnings;
mod permissions;
pub(super) mod scope;

use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

pub use changes::sign_in_changes;
pub(super) use permissions::to_user_name;
pub use permissions::{Claims, SignInDenial, SignInPermissions, is_case_variant};
pub use scope::GITHUB_ISSUER;

use super::{Spec, SpecFile, TimeSpan};

/// An OpenID Connect provider. Set `client_id` for users, or `audience` for CI jobs.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct SignInProvider {
    /// The name for `hafleet login --provider`.
    pub name: String,
    /// The issuer's HTTPS URL, exactly as in the `iss` claim of its tokens.
    pub issuer: String,
    /// The ID of the public OAuth client with which users sign in.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub client_id: Option<String>,
    /// The `aud` claim that the tokens of CI jobs must have. Use a different value for each fleet.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub audience: Option<String>,
    /// The scopes to request in addition to `openid`. Defaults to `profile` and `email`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub scopes: Option<Vec<String>>,
    /// The `prompt` parameter of the authorization request: `none`, or any of `login`, `consent` and `select_account`,
    /// separated by spaces.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub prompt: Option<String>,
    /// The authentication context classes to request, in order of preference and separated by spaces. Only a rule on
    /// the `acr` or `amr` claim enforces them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub acr_values: Option<String>,
    /// The time after which the provider should authenticate the user again. hafleet does not enforce it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub max_age: Option<TimeSpan>,
    /// Whether users may sign in with the OAuth device flow. Unlike browser sign-in, this flow does not bind the ID
    /// token to the key of the requested certificate.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub device: bool,
    /// The loopback URL that the provider redirects the browser to. Defaults to `http://127.0.0.1/callback`. If the URL
    /// has no port, any free port is used.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub redirect_uri: Option<String>,
    /// The client secret, for providers that require a secret even from public clients. Anyone who can reach the join
    /// port can read this value.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub public_client_secret: Option<String>,
    /// The claim that contains the user name. By default, `preferred_username`, `email` and `sub` are tried in order.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub name_claim: Option<String>,
    /// The lifetime of certificates, at most 24h. Defaults to 8h for users and 1h for CI jobs.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub valid_for: Option<TimeSpan>,
    /// The entry of `files` that contains the CA certificates for HTTPS to the provider. Defaults to the system's CAs.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ca: Option<String>,
    /// The entry of `files` that contains the provider's JSON Web Key Set. By default, agents fetch the keys from the issuer.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub keys: Option<String>,
    /// The rules that admit callers. If several rules match, the caller gets the highest role among those rules, and
    /// the teams of all of them.
    pub rules: Vec<SignInRule>,
}

/// The permissions of callers whose token has certain claims.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct SignInRule {
    /// The required claims and their exact values. If a claim in the token is a list, the list must contain the value.
    /// A claim name that starts with `/` is a JSON pointer.
    pub claims: BTreeMap<String, ClaimValue>,
    /// A fixed user name, which takes precedence over `name_claim`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub user: Option<String>,
    /// The caller's role. Defaults to `viewer`.
    #[serde(default)]
    pub role: SignInRole,
    /// The teams of which the caller becomes a member.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub teams: Vec<String>,
}

/// The required value of a claim. Values are compared as text, so `42` matches `"42"`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(
    untagged,
    expecting = "expected a string, an integer or a boolean; to accept several values, write one rule for each"
)]
pub enum ClaimValue {
    Text(String),
    Integer(i64),
    Boolean(bool),
}

impl fmt::Display for ClaimValue {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Text(text) => text.fmt(f),
            Self::Integer(number) => number.fmt(f),
            Self::Boolean(flag) => flag.fmt(f),
        }
    }
}

/// A user's role, ordered from least to most privileged.
#[derive(
    Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema,
)]
#[serde(rename_all = "snake_case")]
pub enum SignInRole {
    #[default]
    Viewer,
    Operator,
    Admin,
}

impl SignInRole {
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Viewer => "viewer",
            Self::Operator => "operator",
            Self::Admin => "admin",
        }
    }
}

impl SignInProvider {
    pub const MAX_VALID_FOR: TimeSpan = TimeSpan::from_secs(24 * 3600);

    /// Returns whether the provider signs in users, as opposed to CI jobs.
    pub fn is_for_users(&self) -> bool {
        self.client_id.is_some()
    }

    /// Returns the value that a token's `aud` claim must contain.
    pub fn expected_audience(&self) -> &str {
        let audience = self.client_id.as_ref().or(self.audience.as_ref());
        audience.map_or("", String::as_str)
    }

    pub fn requested_scopes(&self) -> Vec<String> {
        let default = || vec!["profile".to_owned(), "email".to_owned()];
        let mut scopes = self.scopes.clone().unwrap_or_else(default);
        scopes.retain(|scope| scope != "openid");
        scopes.insert(0, "openid".to_owned());
        scopes
    }

    pub fn effective_redirect_uri(&self) -> &str {
        let configured = self.redirect_uri.as_deref();
        configured.unwrap_or("http://127.0.0.1/callback")
    }

    pub fn certificate_lifetime(&self) -> Duration {
        let default = Duration::from_hours(if self.is_for_users() { 8 } else { 1 });
        self.valid_for.map_or(default, TimeSpan::duration)
    }
}

impl Spec {
    /// Returns the entries of `files` that contain the CAs and keys of sign-in providers.
    pub fn sign_in_files(&self) -> BTreeMap<String, SpecFile> {
        let providers = self.sign_in.iter();
        let names = providers.flat_map(|provider| provider.ca.iter().chain(&provider.keys));
        names
            .filter_map(|name| Some((name.clone(), self.files.get(name)?.clone())))
            .collect()
    }

    /// Returns a copy of `sign_in` with the teams removed from every rule.
    pub(super) fn sign_in_without_teams(&self) -> Vec<SignInProvider> {
        let mut providers = self.sign_in.clone();
        let rules = providers
            .iter_mut()
            .flat_map(|provider| &mut provider.rules);
        rules.for_each(|rule| rule.teams.clear());
        providers
    }
}

#[cfg(test)]
mod tests;
