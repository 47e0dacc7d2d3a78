//! Fuzzes OIDC ID tokens, key sets, and the sign-in rules that evaluate claims. Raw input must never be accepted as a
//! token. Input that is signed as a token's claims may be accepted, but must then yield a valid user name or an error.

#![no_main]

use std::sync::LazyLock;

use aws_lc_rs::rand::SystemRandom;
use aws_lc_rs::signature::{ECDSA_P256_SHA256_FIXED_SIGNING, EcdsaKeyPair};
use hafleet_identity::UserName;
use hafleet_identity::oidc::{IdToken, KeySet};
use hafleet_model::spec::{Claims, SignInProvider, SignInRole};
use jiff::Timestamp;
use jsonwebtoken::jwk::Jwk;
use jsonwebtoken::{Algorithm, EncodingKey, Header};
use libfuzzer_sys::fuzz_target;
use serde_json::{Value, json};

fuzz_target!(|bytes: &[u8]| {
    static ISSUER: LazyLock<TestIssuer> = LazyLock::new(TestIssuer::new);
    // Treat the input as a token.
    if let Ok(token) = std::str::from_utf8(bytes) {
        let claims = ISSUER.verify(token, &ISSUER.keys);
        assert_eq!(
            claims, None,
            "accepted a token that the issuer did not sign"
        );
    }
    // Treat the input as a key set. That set cannot contain the issuer's key, so it must not verify the issuer's token.
    if let Ok(keys) = KeySet::parse(bytes) {
        let token = ISSUER.sign(&json!({
            "iss": ISSUER.provider.issuer, "sub": "ada", "aud": "hafleet", "iat": 0, "exp": 60,
        }));
        assert!(
            ISSUER.verify(&token, &ISSUER.keys).is_some(),
            "rejected a valid token"
        );
        assert_eq!(ISSUER.verify(&token, &keys), None);
    }
    // Treat the input as claims that the issuer signs.
    if let Ok(payload) = serde_json::from_slice(bytes) {
        ISSUER.check_signed_claims(&payload);
    }
});

/// An identity provider. Its key is generated at startup, so no fuzz input can carry its signature.
struct TestIssuer {
    provider: SignInProvider,
    signing_key: EncodingKey,
    keys: KeySet,
}

impl TestIssuer {
    fn new() -> Self {
        let pkcs8 =
            EcdsaKeyPair::generate_pkcs8(&ECDSA_P256_SHA256_FIXED_SIGNING, &SystemRandom::new());
        let signing_key =
            EncodingKey::from_ec_der(pkcs8.expect("failed to generate a key").as_ref());
        let jwk = Jwk::from_encoding_key(&signing_key, Algorithm::ES256).expect("invalid key");
        let keys = KeySet::parse(json!({"keys": [jwk]}).to_string().as_bytes());
        let provider = json!({
            "name": "company", "issuer": "https://id.test", "client_id": "hafleet", "device": true,
            "rules": [
                {"claims": {"groups": "shop"}},
                {"claims": {"/realm/roles": "ops"}, "role": "operator"},
                {"claims": {"email": "ada@id.test"}, "role": "admin"},
            ],
        });
        Self {
            provider: serde_json::from_value(provider).expect("invalid provider"),
            signing_key,
            keys: keys.expect("invalid key set"),
        }
    }

    fn sign(&self, payload: &Value) -> String {
        let header = Header::new(Algorithm::ES256);
        jsonwebtoken::encode(&header, payload, &self.signing_key).expect("failed to sign")
    }

    fn verify(&self, token: &str, keys: &KeySet) -> Option<Claims> {
        let token = IdToken::parse(token, &self.provider).ok()?;
        let (claims, _) = token.verify(keys, b"", Timestamp::UNIX_EPOCH).ok()?;
        Some(claims)
    }

    fn check_signed_claims(&self, payload: &Value) {
        let Some(claims) = self.verify(&self.sign(payload), &self.keys) else {
            return;
        };
        assert_eq!(payload["iss"], self.provider.issuer);
        assert!(payload["aud"].to_string().contains("\"hafleet\""));
        if let Ok(permissions) = self.provider.permissions(&claims) {
            UserName::new(permissions.user).expect("invalid user name");
            // Only the `email` rule grants the admin role, and it requires a verified address.
            if permissions.role == SignInRole::Admin {
                assert!(payload["email_verified"].to_string().contains("true"));
            }
        }
    }
}
