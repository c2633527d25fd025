//! Signs tokens for tests.

#![expect(
    clippy::unwrap_used,
    clippy::missing_panics_doc,
    reason = "only tests use this module"
)]

use base64::prelude::{BASE64_URL_SAFE_NO_PAD as BASE64, Engine};
use ring::signature::{Ed25519KeyPair, KeyPair};
use serde_json::{Value, json};

/// An Ed25519 key whose id is its number.
#[derive(Debug)]
pub struct SigningKey(u8, Ed25519KeyPair);

impl SigningKey {
    pub fn new(number: u8) -> Self {
        let pair = Ed25519KeyPair::from_seed_unchecked(&[number; 32]);
        Self(number, pair.unwrap())
    }

    pub fn jwk(&self) -> Value {
        let x = BASE64.encode(self.1.public_key());
        json!({ "kty": "OKP", "crv": "Ed25519", "kid": self.0.to_string(), "x": x })
    }

    pub fn sign(&self, claims: &Value) -> String {
        self.sign_with(
            &json!({ "alg": "EdDSA", "kid": self.0.to_string() }),
            claims,
        )
    }

    pub fn sign_with(&self, header: &Value, claims: &Value) -> String {
        token(header, claims, |message| {
            self.1.sign(message).as_ref().into()
        })
    }
}

pub fn token(header: &Value, claims: &Value, sign: impl FnOnce(&[u8]) -> Vec<u8>) -> String {
    let message = [header, claims].map(|part| BASE64.encode(part.to_string()));
    let message = message.join(".");
    format!("{message}.{}", BASE64.encode(sign(message.as_bytes())))
}
