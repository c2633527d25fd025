//! The SASL mechanisms PLAIN (RFC 4616) and SCRAM (RFC 5802), without I/O.

mod client;
pub(crate) mod scram;

use std::fmt;
use std::str::FromStr;

use ring::rand::{SecureRandom, SystemRandom};

pub use client::SaslClient;
use scram::ScramHash;

/// A SASL mechanism.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Mechanism {
    /// Sends the password itself, so it needs TLS.
    Plain,
    /// SCRAM with SHA-256.
    ScramSha256,
    /// SCRAM with SHA-512.
    ScramSha512,
}

impl Mechanism {
    /// Every supported mechanism.
    pub const ALL: &[Self] = &[Self::ScramSha512, Self::ScramSha256, Self::Plain];

    /// The name on the wire.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Plain => "PLAIN",
            Self::ScramSha256 => "SCRAM-SHA-256",
            Self::ScramSha512 => "SCRAM-SHA-512",
        }
    }

    pub(crate) fn scram_hash(self) -> Option<ScramHash> {
        match self {
            Self::Plain => None,
            Self::ScramSha256 => Some(ScramHash::Sha256),
            Self::ScramSha512 => Some(ScramHash::Sha512),
        }
    }
}

impl fmt::Display for Mechanism {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

impl FromStr for Mechanism {
    type Err = SaslError;

    fn from_str(name: &str) -> Result<Self, SaslError> {
        let name = name.trim().replace('_', "-");
        let found = Self::ALL
            .iter()
            .find(|m| m.name().eq_ignore_ascii_case(&name));
        found
            .copied()
            .ok_or(SaslError("expected PLAIN, SCRAM-SHA-256 or SCRAM-SHA-512"))
    }
}

/// A failed SASL exchange. The message is static, so it cannot repeat a secret.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct SaslError(pub(crate) &'static str);

/// Nonces, salts and keys must be unpredictable, so they never come from a seeded generator.
pub(crate) fn secure_random<const N: usize>() -> Result<[u8; N], SaslError> {
    let mut bytes = [0; N];
    SystemRandom::new()
        .fill(&mut bytes)
        .map_err(|_| SaslError("the system's random number generator failed"))?;
    Ok(bytes)
}
