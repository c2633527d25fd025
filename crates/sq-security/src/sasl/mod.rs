//! The SASL mechanisms PLAIN (RFC 4616), SCRAM (RFC 5802) and OAUTHBEARER (RFC 7628), without I/O.

pub mod bearer;
mod client;
#[cfg(any(test, fuzzing))]
pub mod fuzz;
pub mod scram;
pub mod server;
#[cfg(test)]
mod tests;

use std::io;

use ring::rand::{SecureRandom, SystemRandom};
use sq_util::text::{self, Comments};

pub use client::SaslClient;
pub use sq_config::{Mechanism, SaslError};

pub const MAX_PASSWORD_BYTES: usize = 4_096;

/// Nonces, salts and keys must be unpredictable, so they never come from a seeded generator.
pub fn secure_random<const N: usize>() -> Result<[u8; N], SaslError> {
    let mut bytes = [0; N];
    SystemRandom::new()
        .fill(&mut bytes)
        .map_err(|_| SaslError::new("the system's random number generator failed"))?;
    Ok(bytes)
}

/// The password in a file, without the byte order mark and line ending that editors add.
pub fn password_from_file(content: &[u8]) -> io::Result<String> {
    let text = text::decode(content, Comments::None).map_err(io::Error::other)?;
    let password = text.trim_end_matches(['\r', '\n']);
    if !(1..=MAX_PASSWORD_BYTES).contains(&password.len()) || password.contains('\n') {
        return Err(io::Error::other(
            "the password must be one line of 1 to 4096 bytes",
        ));
    }
    Ok(password.to_owned())
}
