//! The SASL mechanisms PLAIN (RFC 4616) and SCRAM (RFC 5802), without I/O.

mod client;
#[cfg(any(test, fuzzing))]
pub(crate) mod fuzz;
pub(crate) mod scram;
pub(crate) mod server;
#[cfg(test)]
mod tests;

use std::fmt;
use std::str::FromStr;

use ring::rand::{SecureRandom, SystemRandom};

pub use crate::config::Mechanism;
pub use client::SaslClient;
use scram::ScramHash;

pub(crate) const MAX_PASSWORD_BYTES: usize = 4_096;

impl Mechanism {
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

/// The password in a file, without the byte order mark and line ending that editors add.
pub(crate) fn password_from_file(content: &[u8]) -> Result<&str, SaslError> {
    let text = str::from_utf8(content).map_err(|_| SaslError("the password is not UTF-8"))?;
    let password = text
        .trim_start_matches('\u{feff}')
        .trim_end_matches(['\r', '\n']);
    if !(1..=MAX_PASSWORD_BYTES).contains(&password.len()) || password.contains(['\0', '\n']) {
        return Err(SaslError(
            "the password must be one line of 1 to 4096 bytes",
        ));
    }
    Ok(password)
}
