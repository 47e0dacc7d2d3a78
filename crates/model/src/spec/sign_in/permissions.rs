//! Derives a caller's permissions from the claims of a verified token.

use std::collections::BTreeSet;

use serde_json::Value;

use super::{SignInProvider, SignInRole, SignInRule};
use crate::Digest;
use crate::name::MAX_NAME_LEN;

/// The claims that supply the user name if the provider has no `name_claim`, in order of preference.
const DEFAULT_NAME_CLAIMS: [&str; 3] = ["preferred_username", "email", "sub"];
/// The length of the digest suffix that `to_user_name` adds to keep converted names distinct.
const NAME_DIGEST_LEN: usize = 8;

/// The payload of an ID token, a JSON object.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Claims(pub Value);

impl Claims {
    /// Returns the claim `name`, which may be a JSON pointer. A claim that is `null` counts as absent.
    pub fn get(&self, name: &str) -> Option<&Value> {
        let value = match name.starts_with('/') {
            true => self.0.pointer(name),
            false => self.0.get(name),
        };
        value.filter(|value| !value.is_null())
    }

    /// Returns a string, number or boolean claim as text. Returns `None` for an empty string.
    pub fn text(&self, name: &str) -> Option<String> {
        scalar_text(self.get(name)?).filter(|text| !text.is_empty())
    }

    /// Returns whether the claim equals `expected`, or is a list that contains it.
    pub fn contains(&self, name: &str, expected: &str) -> bool {
        let is_expected = |value: &Value| scalar_text(value).is_some_and(|text| text == expected);
        self.get(name).is_some_and(|value| match value {
            Value::Array(items) => items.iter().any(is_expected),
            value => is_expected(value),
        })
    }

    fn has_verified_email(&self) -> bool {
        self.contains("email_verified", "true")
    }
}

fn scalar_text(value: &Value) -> Option<String> {
    match value {
        Value::String(text) => Some(text.clone()),
        Value::Number(_) | Value::Bool(_) => Some(value.to_string()),
        Value::Null | Value::Array(_) | Value::Object(_) => None,
    }
}

/// The user name and permissions that a provider's rules give to the holder of a token.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SignInPermissions {
    /// A valid user name. Permissions must not depend on this name, because many providers let users choose it.
    pub user: String,
    pub role: SignInRole,
    pub teams: BTreeSet<String>,
    /// The indices of the matching rules.
    pub rules: Vec<usize>,
}

/// The reason that a valid token grants no access.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum SignInDenial {
    #[error("no rule of provider {provider} matches the token; {hint}")]
    NoMatchingRule { provider: String, hint: String },
    #[error(
        "the token has no {0:?} claim to use as the user name; ask an admin to change `name_claim` or `scopes`"
    )]
    NoName(String),
}

impl SignInProvider {
    /// Evaluates the provider's rules. `claims` must come from a verified token.
    ///
    /// # Errors
    /// Fails if no rule matches, or the token lacks the claim for the user name.
    pub fn permissions(&self, claims: &Claims) -> Result<SignInPermissions, SignInDenial> {
        let rules = self.rules.iter().enumerate();
        let (indices, rules): (Vec<_>, Vec<&SignInRule>) =
            rules.filter(|(_, rule)| rule.matches(claims)).unzip();
        let Some(role) = rules.iter().map(|rule| rule.role).max() else {
            return Err(SignInDenial::NoMatchingRule {
                provider: self.name.clone(),
                hint: self.mismatch_hint(claims),
            });
        };
        let user = match rules.iter().find_map(|rule| rule.user.clone()) {
            Some(user) => user,
            None => self.user_name(claims)?,
        };
        Ok(SignInPermissions {
            user,
            role,
            teams: rules.iter().flat_map(|rule| rule.teams.clone()).collect(),
            rules: indices,
        })
    }

    fn user_name(&self, claims: &Claims) -> Result<String, SignInDenial> {
        let name_claim = self.name_claim.as_deref();
        let name = match name_claim {
            Some(claim) => claims.text(claim),
            None => DEFAULT_NAME_CLAIMS
                .iter()
                .find_map(|claim| claims.text(claim)),
        };
        let missing = || SignInDenial::NoName(name_claim.unwrap_or("sub").to_owned());
        name.map(|name| to_user_name(&name)).ok_or_else(missing)
    }

    fn mismatch_hint(&self, claims: &Claims) -> String {
        let mut hints = Vec::new();
        let missing = self
            .rules
            .iter()
            .flat_map(|rule| rule.missing_claims(claims));
        let missing: BTreeSet<_> = missing.map(|name| format!("{name:?}")).collect();
        // If a user has too many groups, Microsoft Entra ID omits `groups` and lists that claim under `_claim_names`.
        if claims.get("/_claim_names/groups").is_some() {
            let hint = "the provider omitted `groups`, because the user has too many groups: configure it to send only \
                the groups that are assigned to this application";
            hints.push(hint.to_owned());
        } else if !missing.is_empty() {
            let names = Vec::from_iter(missing).join(", ");
            let remedy = match self.is_for_users() {
                true => "check `scopes`, and which claims the provider puts into ID tokens",
                false => "check which claims the CI system sets for this kind of job",
            };
            hints.push(format!("the token lacks {names}: {remedy}"));
        }
        let has_unverified_email = claims.get("email").is_some() && !claims.has_verified_email();
        if has_unverified_email && self.rules.iter().any(SignInRule::uses_email) {
            hints.push(
                "rules on `email` were skipped, because `email_verified` is not true".to_owned(),
            );
        }
        hints.push(
            "show its claims with `hafleet login --explain`, and ask an admin for access"
                .to_owned(),
        );
        hints.join("; ")
    }
}

impl SignInRule {
    fn matches(&self, claims: &Claims) -> bool {
        let mut required = self.claims.iter();
        required.all(|(name, value)| claims.contains(name, &value.to_string()))
            && (!self.uses_email() || claims.has_verified_email())
    }

    /// Returns the required claims that the token lacks. Returns none if another claim has the wrong value, because
    /// the rule would not match even with them.
    fn missing_claims(&self, claims: &Claims) -> Vec<&str> {
        let required = self.claims.iter();
        let unmet = required.filter(|(name, value)| !claims.contains(name, &value.to_string()));
        let missing = unmet.map(|(name, _)| claims.get(name).is_none().then_some(name.as_str()));
        missing.collect::<Option<_>>().unwrap_or_default()
    }

    fn uses_email(&self) -> bool {
        self.claims.contains_key("email") || self.claims.contains_key("/email")
    }
}

/// Converts `text` to a valid user name by replacing forbidden characters with `_`. If `text` is empty, too long, not
/// ASCII, or starts with punctuation, also appends a digest of `text` to keep different users distinct.
pub(in crate::spec) fn to_user_name(text: &str) -> String {
    let is_forbidden = |c: char| !c.is_ascii_alphanumeric() && !"._-".contains(c);
    let replaced = text.replace(is_forbidden, "_");
    let name = replaced.trim_start_matches(['.', '_', '-']);

    // Equal byte lengths mean that `text` is ASCII and that no leading punctuation was trimmed.
    if name.len() == text.len() && (1..=MAX_NAME_LEN).contains(&name.len()) {
        return name.to_owned();
    }
    let prefix = if name.is_empty() { "user" } else { name };
    let prefix_len = MAX_NAME_LEN - NAME_DIGEST_LEN - 1;
    let digest = Digest::of(text.as_bytes()).to_string();
    format!("{prefix:.prefix_len$}-{digest:.NAME_DIGEST_LEN$}")
}

/// Returns whether two user names differ only in case. Ignores the digest that a converted name ends with, because it
/// changes with the case. Names that differ only in that digest, as for `jörg` and `jürg`, belong to different users.
pub fn is_case_variant(a: &str, b: &str) -> bool {
    let differ_in_case = |a: &str, b: &str| a != b && a.eq_ignore_ascii_case(b);
    differ_in_case(a, b) || differ_in_case(without_digest(a), without_digest(b))
}

fn without_digest(name: &str) -> &str {
    let parts = name.rsplit_once('-').filter(|(_, suffix)| {
        suffix.len() == NAME_DIGEST_LEN && suffix.bytes().all(|byte| byte.is_ascii_hexdigit())
    });
    parts.map_or(name, |(stem, _)| stem)
}
