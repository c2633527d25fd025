//! SCRAM key derivation and message syntax. As in Kafka, passwords are not normalized.

use std::num::NonZeroU32;
use std::ops::RangeInclusive;

use base64::prelude::{BASE64_STANDARD, Engine};
use ring::{digest, hmac, pbkdf2};
use sq_meta::Credential;

use super::{Mechanism, SaslError, secure_random};

/// The iteration counts that Kafka accepts.
pub const ITERATIONS: RangeInclusive<u32> = 4_096..=16_384;
pub const DEFAULT_ITERATIONS: u32 = 4_096;

/// Also the length of a decoy salt.
pub const SALT_BYTES: usize = digest::SHA256_OUTPUT_LEN;

pub(super) const MALFORMED: SaslError = SaslError::new("malformed SCRAM message");

/// A hash function. The discriminant is Kafka's code for the mechanism.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(i8)]
pub enum ScramHash {
    Sha256 = 1,
    Sha512 = 2,
}

impl ScramHash {
    /// From weakest to strongest.
    pub const ALL: [Self; 2] = [Self::Sha256, Self::Sha512];

    /// The hash of a SCRAM mechanism.
    pub fn of(mechanism: Mechanism) -> Option<Self> {
        match mechanism {
            Mechanism::ScramSha256 => Some(Self::Sha256),
            Mechanism::ScramSha512 => Some(Self::Sha512),
            _ => None,
        }
    }

    fn algorithms(self) -> (hmac::Algorithm, pbkdf2::Algorithm) {
        match self {
            Self::Sha256 => (hmac::HMAC_SHA256, pbkdf2::PBKDF2_HMAC_SHA256),
            Self::Sha512 => (hmac::HMAC_SHA512, pbkdf2::PBKDF2_HMAC_SHA512),
        }
    }

    pub fn output_bytes(self) -> usize {
        self.algorithms().0.digest_algorithm().output_len()
    }

    pub(super) fn digest(self, data: &[u8]) -> Vec<u8> {
        digest::digest(self.algorithms().0.digest_algorithm(), data)
            .as_ref()
            .to_vec()
    }

    pub(crate) fn hmac(self, key: &[u8], data: &str) -> Vec<u8> {
        hmac::sign(&hmac::Key::new(self.algorithms().0, key), data.as_bytes())
            .as_ref()
            .to_vec()
    }

    /// Runs PBKDF2, which takes milliseconds.
    pub fn salted_password(self, password: &str, salt: &[u8], iterations: u32) -> Vec<u8> {
        let iterations = NonZeroU32::new(iterations).unwrap_or(NonZeroU32::MIN);
        let mut salted = vec![0; self.output_bytes()];
        pbkdf2::derive(
            self.algorithms().1,
            iterations,
            salt,
            password.as_bytes(),
            &mut salted,
        );
        salted
    }

    pub(super) fn client_key(self, salted_password: &[u8]) -> Vec<u8> {
        self.hmac(salted_password, "Client Key")
    }

    pub fn credential(self, salted_password: &[u8], salt: &[u8], iterations: u32) -> Credential {
        Credential {
            iterations,
            salt: salt.to_vec(),
            stored_key: self.digest(&self.client_key(salted_password)),
            server_key: self.hmac(salted_password, "Server Key"),
        }
    }

    /// Turns a client key into its proof for `transcript`, and a proof back into the key.
    pub(super) fn mask(self, credential: &Credential, transcript: &str, value: &[u8]) -> Vec<u8> {
        let signature = self.hmac(&credential.stored_key, transcript);
        signature.iter().zip(value).map(|(a, b)| a ^ b).collect()
    }
}

pub fn new_nonce() -> Result<String, SaslError> {
    Ok(format!("{:032x}", u128::from_be_bytes(secure_random()?)))
}

pub(super) fn utf8(message: &[u8]) -> Result<&str, SaslError> {
    str::from_utf8(message).map_err(|_| SaslError::new("the SASL message is not UTF-8"))
}

/// The values of a message's leading attributes, which must have these prefixes.
pub(super) fn attributes<'a, const N: usize>(
    message: &'a str,
    mut prefixes: [&'a str; N],
) -> Result<[&'a str; N], SaslError> {
    let mut parts = message.split(',');
    for slot in &mut prefixes {
        *slot = parts
            .next()
            .and_then(|part| part.strip_prefix(*slot))
            .ok_or(MALFORMED)?;
    }
    Ok(prefixes)
}

pub(super) fn decode_base64(text: &str) -> Result<Vec<u8>, SaslError> {
    BASE64_STANDARD.decode(text).map_err(|_| MALFORMED)
}

pub(super) fn escape(user: &str) -> String {
    user.replace('=', "=3D").replace(',', "=2C")
}
