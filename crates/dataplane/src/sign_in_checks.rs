//! Validates the `sign_in` section of a proposed spec, which lists the OIDC providers.
//!
//! This module has only the checks that need the fleet's secrets or the spec's files. No check contacts a provider.

use hafleet_identity::ExternalTrust;
use hafleet_identity::oidc::KeySet;
use hafleet_model::Spec;
use hafleet_model::spec::Diagnostic;
use hafleet_state::Fleet;

/// Returns the errors in `spec` that would prevent users from signing in. `current` is the spec that it would replace.
pub(crate) fn errors(spec: &Spec, current: Option<&Spec>, fleet: &Fleet) -> Vec<Diagnostic> {
    let mut errors = Vec::new();
    let enables_sign_in =
        !spec.sign_in.is_empty() && current.is_none_or(|current| current.sign_in.is_empty());
    let lacks_ca = || {
        let secrets = fleet.secrets.decrypt_newest();
        secrets.is_ok_and(|secrets| secrets.intermediate_ca().is_none())
    };
    if enables_sign_in && lacks_ca() {
        let message = "the fleet has no intermediate CA to issue certificates: create one with `hafleet pki intermediate`";
        errors.push(Diagnostic::new("sign_in", message));
    }
    for (index, provider) in spec.sign_in.iter().enumerate() {
        if let Some(pem) = spec.file_text(provider.ca.as_deref())
            && ExternalTrust::from_pem(&pem, "").is_err()
        {
            let message =
                "the file has no valid certificate: use the CA certificates in PEM format";
            errors.push(Diagnostic::new(format!("sign_in[{index}].ca"), message));
        }
        if let Some(json) = spec.file_text(provider.keys.as_deref())
            && let Err(error) = KeySet::parse(json.as_bytes())
        {
            let message = format!("{error}; use the document at the provider's `jwks_uri`");
            errors.push(Diagnostic::new(format!("sign_in[{index}].keys"), message));
        }
    }
    errors
}
