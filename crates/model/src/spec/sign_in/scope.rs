//! Detects sign-in rules that admit more or fewer callers than their author intends.
//!
//! A *shared issuer*, such as GitHub Actions, serves many customers, and each customer can request a token for any
//! audience. Only the spec's rules keep other customers out. In this module, a *claim* is a field of an ID token.

use super::{SignInProvider, SignInRule};
use crate::spec::{Diagnostic, Spec};

pub const GITHUB_ISSUER: &str = "https://token.actions.githubusercontent.com";

/// Claims that do not identify a project, because a CI job in any other project can have the same values.
const GENERIC_CLAIMS: &[&str] = &[
    "aud",
    "base_ref",
    "deployment_tier",
    "environment",
    "environment_protected",
    "event_name",
    "head_ref",
    "iss",
    "pipeline_source",
    "project_visibility",
    "ref",
    "ref_path",
    "ref_protected",
    "ref_type",
    "repository_visibility",
    "runner_environment",
    "workflow",
];
/// Claims that contain the numeric ID of a GitHub or GitLab repository, or of the repository's owner.
const REPOSITORY_CLAIMS: [&str; 4] = [
    "repository_id",
    "repository_owner_id",
    "project_id",
    "namespace_id",
];

/// Returns the claims that identify a customer of a shared issuer, or `None` for any other issuer. For CI jobs, these
/// claims are IDs and never names, because another customer can register a name that its owner has released.
fn customer_claims(provider: &SignInProvider) -> Option<&'static [&'static str]> {
    Some(match provider.issuer.trim_end_matches('/') {
        GITHUB_ISSUER => &["repository_id", "repository_owner_id"],
        "https://gitlab.com" if provider.is_for_users() => &["groups_direct", "email", "sub"],
        "https://gitlab.com" => &["project_id", "namespace_id"],
        "https://accounts.google.com" => &["hd", "email", "sub"],
        "https://agent.buildkite.com" => &["organization_id", "pipeline_id"],
        "https://app.terraform.io" => &["terraform_organization_id", "terraform_workspace_id"],
        _ => return None,
    })
}

/// Returns an error message if `rule` could admit callers from other projects or organizations.
pub(in crate::spec) fn scope_error(provider: &SignInProvider, rule: &SignInRule) -> Option<String> {
    if rule.claims.is_empty() {
        let message = "the rule has no claims, so it would admit every token of the issuer: add a claim, such as `groups`";
        return Some(message.to_owned());
    }
    if let Some(required) = customer_claims(provider)
        && !rule.has_any_claim(required)
    {
        return Some(format!(
            "the rule would admit other customers of {}: add one of the claims {}",
            provider.issuer,
            required.join(", ")
        ));
    }

    let mut names = rule.claims.keys().map(|key| claim_name(key));
    if !provider.is_for_users() && names.all(|name| GENERIC_CLAIMS.contains(&name)) {
        let message = "the rule would admit any project of the issuer: add a claim that identifies yours, such as \
             `repository_id`, `project_id` or `sub`";
        return Some(message.to_owned());
    }

    // Report an ID claim whose value is a name instead of a number. This check is limited to shared issuers, because
    // other issuers may have non-numeric IDs.
    let mut claims = rule.claims.iter();
    let (name, value) = claims.find(|(name, value)| {
        REPOSITORY_CLAIMS.contains(&claim_name(name)) && value.to_string().parse::<u64>().is_err()
    })?;
    let is_shared_issuer = customer_claims(provider).is_some();
    is_shared_issuer.then(|| {
        let value = value.to_string();
        format!("`{name}` is {value:?}: use the numeric ID, not the name")
    })
}

/// Warns about claim values that look like patterns.
pub(in crate::spec) fn wildcard_warnings(spec: &Spec) -> Vec<Diagnostic> {
    let mut warnings = Vec::new();
    for (provider_index, provider) in spec.sign_in.iter().enumerate() {
        for (index, rule) in provider.rules.iter().enumerate() {
            let values = rule
                .claims
                .iter()
                .map(|(name, value)| (name, value.to_string()));
            for (name, value) in values.filter(|(_, value)| value.contains('*')) {
                warnings.push(Diagnostic::new(
                    format!("sign_in[{provider_index}].rules[{index}].claims"),
                    format!("`*` is not a wildcard, so {name:?} must be exactly {value:?}: write one rule for each value"),
                ));
            }
        }
    }
    warnings
}

impl SignInRule {
    pub(super) fn has_any_claim(&self, names: &[&str]) -> bool {
        let mut keys = self.claims.keys();
        keys.any(|key| names.contains(&claim_name(key)))
    }
}

/// Removes the slash from a key that is written as a JSON pointer, because `/ref` is the same claim as `ref`.
pub(super) fn claim_name(key: &str) -> &str {
    key.strip_prefix('/').unwrap_or(key)
}
