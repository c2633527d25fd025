//! What sq reads from a certificate itself. Signatures and paths are checked in `chain`.

use tokio_rustls::rustls::pki_types::CertificateDer;
use x509_cert::TbsCertificate;
use x509_cert::der::oid::db::rfc4519::CN;
use x509_cert::der::oid::{AssociatedOid, ObjectIdentifier};
use x509_cert::der::{Decode, Encode};
use x509_cert::ext::pkix::name::GeneralName;
use x509_cert::ext::pkix::{BasicConstraints, ExtendedKeyUsage, KeyUsage, SubjectAltName};

use super::subject;

/// Longer than any path that webpki or Java accepts.
const MAX_PATH_LEN: usize = 12;

#[derive(Debug)]
pub(super) struct Certificate(x509_cert::Certificate);

impl Certificate {
    pub(super) fn parse(der: &[u8]) -> Option<Self> {
        x509_cert::Certificate::from_der(der).ok().map(Self)
    }

    pub(super) fn fields(&self) -> &TbsCertificate {
        self.0.tbs_certificate()
    }

    fn extension<'a, T: Decode<'a> + AssociatedOid>(&'a self) -> Option<T> {
        Some(self.fields().get_extension().ok()??.1)
    }

    pub(super) fn subject(&self) -> String {
        subject::format(self.fields().subject())
            .unwrap_or_default()
            .replace(char::is_control, "?")
    }

    pub(super) fn is_self_issued(&self) -> bool {
        self.fields().subject() == self.fields().issuer()
    }

    pub(super) fn is_version_1_root(&self) -> bool {
        self.fields().version() == x509_cert::Version::V1 && self.is_self_issued()
    }

    pub(super) fn is_issued_by(&self, name: &[u8]) -> bool {
        self.fields()
            .issuer()
            .to_der()
            .is_ok_and(|issuer| issuer == name)
    }

    /// `None` if it does not say.
    pub(super) fn is_ca(&self) -> Option<bool> {
        Some(self.extension::<BasicConstraints>()?.ca)
    }

    pub(super) fn allows(&self, purpose: ObjectIdentifier) -> bool {
        self.extension::<ExtendedKeyUsage>()
            .is_none_or(|usage| usage.0.contains(&purpose))
    }

    pub(super) fn allows_signatures(&self) -> bool {
        self.extension::<KeyUsage>()
            .is_none_or(|usage| usage.digital_signature())
    }

    /// In seconds since the Unix epoch.
    pub(super) fn not_after(&self) -> u64 {
        self.fields()
            .validity()
            .not_after
            .to_unix_duration()
            .as_secs()
    }

    pub(super) fn check_validity(&self, now_ms: u64) -> Result<(), String> {
        let validity = self.fields().validity();
        let (start, end) = (validity.not_before, validity.not_after);
        if now_ms / 1000 < start.to_unix_duration().as_secs() {
            Err(format!(
                "the certificate is not valid before {start}; check the clock"
            ))
        } else if now_ms / 1000 > self.not_after() {
            Err(format!("the certificate expired at {end}; renew it"))
        } else {
            Ok(())
        }
    }

    /// As in Java and OpenSSL, the common name counts only if `subjectAltName` has no DNS name.
    pub(super) fn has_common_name(&self, host: &str) -> bool {
        let is_dns = |name: &GeneralName| matches!(name, GeneralName::DnsName(_));
        match self.fields().get_extension::<SubjectAltName>() {
            Ok(None) => {}
            Ok(Some((_, names))) if !names.0.iter().any(is_dns) => {}
            _ => return false,
        }
        let most_specific = self
            .fields()
            .subject()
            .iter()
            .filter(|part| part.oid == CN)
            .last();
        let Some(name) = most_specific.and_then(|part| subject::text(&part.value)) else {
            return false;
        };
        match (name.strip_prefix("*."), host.split_once('.')) {
            (Some(domain), Some((_, rest))) => {
                domain.contains('.') && domain.eq_ignore_ascii_case(rest)
            }
            _ => name.eq_ignore_ascii_case(host),
        }
    }
}

/// `leaf`, and its issuers in `pool` by name. A CA that was renewed may appear twice.
pub(super) fn path_from<'a>(
    leaf: &CertificateDer<'a>,
    pool: &[CertificateDer<'a>],
) -> Vec<CertificateDer<'a>> {
    let pool: Vec<_> = pool
        .iter()
        .filter_map(|der| Some((der, Certificate::parse(der)?)))
        .collect();
    let mut path = vec![leaf.clone()];
    for index in 0..MAX_PATH_LEN {
        let child = path.get(index).and_then(|der| Certificate::parse(der));
        let Some(child) = child.filter(|child| !child.is_self_issued()) else {
            continue;
        };
        for (der, parent) in &pool {
            if parent.fields().subject() == child.fields().issuer() && !path.contains(der) {
                path.push((*der).clone());
            }
        }
    }
    path
}
