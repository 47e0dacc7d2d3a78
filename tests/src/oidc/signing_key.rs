//! Builds JWTs for tests, independently of the library that hafleet uses to verify them.

use aws_lc_rs::rsa::{KeyPair, KeySize};
use aws_lc_rs::signature::{KeyPair as _, RSA_PKCS1_SHA256};
use aws_lc_rs::{hmac, rand::SystemRandom};
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use serde_json::{Value, json};

/// An RSA key with its key ID (`kid`).
pub struct SigningKey {
    id: String,
    pair: KeyPair,
}

impl SigningKey {
    pub fn generate(id: &str) -> Self {
        Self {
            id: id.to_owned(),
            pair: KeyPair::generate(KeySize::Rsa2048).unwrap(),
        }
    }

    pub fn jwk(&self) -> Value {
        let public = self.pair.public_key();
        json!({
            "kty": "RSA", "use": "sig", "alg": "RS256", "kid": self.id,
            "n": URL_SAFE_NO_PAD.encode(public.modulus().big_endian_without_leading_zero()),
            "e": URL_SAFE_NO_PAD.encode(public.exponent().big_endian_without_leading_zero()),
        })
    }

    /// Returns a JWT that is signed with RS256.
    pub fn sign(&self, claims: &Value) -> String {
        encode(&json!({"alg": "RS256", "kid": self.id}), claims, |input| {
            let mut signature = vec![0; self.pair.public_modulus_len()];
            let random = SystemRandom::new();
            let signed = (self.pair).sign(&RSA_PKCS1_SHA256, &random, input, &mut signature);
            signed.map(|()| signature).unwrap()
        })
    }

    /// Forges a JWT for an algorithm confusion attack: it is signed with HS256, using the public key as the secret.
    pub fn sign_with_public_key_as_hmac_secret(&self, claims: &Value) -> String {
        let secret = hmac::Key::new(hmac::HMAC_SHA256, self.pair.public_key().as_ref());
        encode(&json!({"alg": "HS256", "kid": self.id}), claims, |input| {
            hmac::sign(&secret, input).as_ref().to_vec()
        })
    }
}

/// Returns a JWT with the algorithm `none`.
pub fn unsigned_jwt(claims: &Value) -> String {
    encode(&json!({"alg": "none"}), claims, |_| Vec::new())
}

fn encode(header: &Value, claims: &Value, sign: impl FnOnce(&[u8]) -> Vec<u8>) -> String {
    let parts = [header, claims].map(|part| URL_SAFE_NO_PAD.encode(part.to_string()));
    let input = parts.join(".");
    let signature = URL_SAFE_NO_PAD.encode(sign(input.as_bytes()));
    format!("{input}.{signature}")
}
