//! When the certificates in use expire.

use super::certificate::Certificate;
use super::identity::Identity;
use super::trust::Trust;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Expiry {
    /// `own`, `chain` or `ca`.
    pub role: &'static str,
    pub subject: String,
    /// In hexadecimal, as `openssl x509 -serial` prints it.
    pub serial: String,
    pub unix_seconds: u64,
}

impl Expiry {
    pub(super) fn new(role: &'static str, certificate: &Certificate) -> Self {
        let serial = certificate.fields().serial_number().to_string();
        Self {
            role,
            subject: certificate.subject(),
            serial: serial.trim_start_matches("00:").replace(':', ""),
            unix_seconds: certificate.not_after(),
        }
    }

    pub(super) fn list(identities: &[Identity], trust: Option<&Trust>) -> Vec<Self> {
        let mut all = Vec::new();
        for identity in identities {
            all.push(Self::new("own", &identity.leaf));
            all.extend(
                identity
                    .issuers
                    .iter()
                    .map(|issuer| Self::new("chain", issuer)),
            );
        }
        all.extend(trust.into_iter().flat_map(Trust::expiries));
        all
    }
}
