//! Names of SASL mechanisms, and the error of parsing or using one.

use std::fmt;
use std::str::FromStr;

use super::Mechanism;
use super::value::Choice;

impl fmt::Display for Mechanism {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

impl FromStr for Mechanism {
    type Err = SaslError;

    fn from_str(name: &str) -> Result<Self, SaslError> {
        let name = name.trim().replace('_', "-");
        let found = Self::NAMES
            .iter()
            .find(|(known, _)| known.eq_ignore_ascii_case(&name));
        let expected = "expected PLAIN, SCRAM-SHA-256, SCRAM-SHA-512 or OAUTHBEARER";
        found
            .map(|(_, mechanism)| *mechanism)
            .ok_or(SaslError(expected))
    }
}

/// A failed SASL exchange. The message is static, so it cannot repeat a secret.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct SaslError(&'static str);

impl SaslError {
    pub const fn new(message: &'static str) -> Self {
        Self(message)
    }
}
