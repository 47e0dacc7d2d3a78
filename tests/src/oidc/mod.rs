//! OpenID Connect providers for sign-in tests: a real one, and a fake one that signs any claims.

mod fake_issuer;
mod fleet;
mod glewlwyd;
mod signing_key;

pub use fake_issuer::{FakeIssuer, IssuerState};
pub use glewlwyd::Glewlwyd;
pub use signing_key::{SigningKey, unsigned_jwt};

/// The OAuth client ID of hafleet at both providers.
pub const CLIENT_ID: &str = "hafleet";

/// The key under which a spec's `files` section contains the provider's CA certificate.
pub const CA_FILE: &str = "provider-ca.pem";

/// Returns the JSON object `base` with the fields of `overrides`. A null value removes the field.
pub fn merge(mut base: serde_json::Value, overrides: serde_json::Value) -> serde_json::Value {
    let (Some(fields), serde_json::Value::Object(overrides)) = (base.as_object_mut(), overrides)
    else {
        panic!("only objects can be merged")
    };
    fields.extend(overrides);
    fields.retain(|_, value| !value.is_null());
    base
}
