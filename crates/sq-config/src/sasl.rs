//! Names of SASL mechanisms, and the error of parsing or using one.

use std::fmt;
use std::str::FromStr;

use super::Mechanism;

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
pub struct SaslError(&'static str);

impl SaslError {
    #[doc(hidden)]
    pub const fn new(message: &'static str) -> Self {
        Self(message)
    }
}
