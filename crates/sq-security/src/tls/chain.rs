//! Verifies a certificate's path and name with webpki.
//!
//! Java and OpenSSL accept two kinds of leaf that webpki refuses: version 1, which `openssl x509 -req` writes, and one
//! that is marked as a CA, which `openssl req -x509` writes. webpki gets a version 3 copy without that mark, and the
//! issuer's signature is checked over the original. Issuers are never rewritten, so no such leaf gains the right to issue.

use std::sync::Arc;

use tokio_rustls::rustls::client::verify_server_name;
use tokio_rustls::rustls::pki_types::{
    AlgorithmIdentifier, CertificateDer, InvalidSignature, ServerName,
    SignatureVerificationAlgorithm, TrustAnchor, UnixTime,
};
use tokio_rustls::rustls::server::ParsedCertificate;
use tokio_rustls::rustls::{CertificateError, Error, OtherError};
use webpki::{EndEntityCert, KeyUsage, VerifiedPath};
use x509_cert::Version;

use super::certificate::Certificate;
use super::store::ber::{Element, SEQUENCE, encode};

const VERSION_3: &[u8] = &[0xa0, 3, 2, 1, 2];
const BASIC_CONSTRAINTS: &[u8] = &[6, 3, 0x55, 0x1d, 0x13];

/// Where a certificate names its host.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum NamedIn {
    AltName,
    CommonName,
}

pub(super) struct Leaf<'a> {
    /// In a form that webpki parses.
    pub(super) der: CertificateDer<'a>,
    pub(super) parsed: Option<Certificate>,
    original: &'a [u8],
}

impl<'a> Leaf<'a> {
    pub(super) fn new(original: &'a [u8]) -> Self {
        let parsed = Certificate::parse(original);
        let copy = parsed.as_ref().and_then(|parsed| rewrite(original, parsed));
        let der = copy.map_or_else(|| original.into(), CertificateDer::from);
        Self {
            der,
            parsed,
            original,
        }
    }

    pub(super) fn verify_name(&self, name: &ServerName<'_>) -> Result<NamedIn, Error> {
        let verified = verify_server_name(&ParsedCertificate::try_from(&self.der)?, name);
        match (verified, name, &self.parsed) {
            (Err(_), ServerName::DnsName(host), Some(leaf))
                if leaf.has_common_name(host.as_ref()) =>
            {
                Ok(NamedIn::CommonName)
            }
            (verified, ..) => verified.map(|()| NamedIn::AltName),
        }
    }

    /// Returns the index of the CA at which the path ends.
    pub(super) fn verify_path(
        &self,
        intermediates: &[CertificateDer<'_>],
        anchors: &[TrustAnchor<'_>],
        usage: KeyUsage,
        named_in: Option<NamedIn>,
        now: UnixTime,
    ) -> Result<Option<usize>, Error> {
        let (copy, original) = (signed_part(&self.der)?, signed_part(self.original)?);
        let algorithms = super::p521::algorithms().all.iter();
        let algorithms: Vec<_> = algorithms
            .map(|&inner| OverOriginal {
                inner,
                copy,
                original,
            })
            .collect();
        let algorithms: Vec<_> = algorithms
            .iter()
            .map(|a| a as &dyn SignatureVerificationAlgorithm)
            .collect();
        // webpki does not apply name constraints to a common name.
        let check = |path: &VerifiedPath<'_>| match named_in {
            Some(NamedIn::CommonName) if has_name_constraints(path) => {
                Err(webpki::Error::NameConstraintViolation)
            }
            _ => Ok(()),
        };
        let leaf = EndEntityCert::try_from(&self.der).map_err(convert)?;
        let path = leaf.verify_for_usage(
            &algorithms,
            anchors,
            intermediates,
            now,
            usage,
            None,
            Some(&check),
        );
        let path = path.map_err(convert)?;
        Ok(anchors.iter().position(|anchor| anchor == path.anchor()))
    }
}

fn signed_part(certificate: &[u8]) -> Result<&[u8], CertificateError> {
    let part = Element::parse(certificate).and_then(Element::inner);
    Ok(part.map_err(|_| CertificateError::BadEncoding)?.encoded)
}

/// `None` if webpki can take the certificate as it is.
fn rewrite(der: &[u8], parsed: &Certificate) -> Option<Vec<u8>> {
    let [signed, algorithm, signature] = Element::parse(der).ok()?.fields().ok()?;
    let signed =
        if parsed.fields().version() == Version::V1 && parsed.fields().extensions().is_none() {
            encode(SEQUENCE, &[VERSION_3, signed.content])
        } else if parsed.is_ca()? {
            let last = signed.children().ok()?.pop()?;
            let extensions = last.inner().ok()?.children().ok()?;
            let kept = extensions
                .iter()
                .filter(|e| !e.content.starts_with(BASIC_CONSTRAINTS));
            let kept = encode(SEQUENCE, &kept.map(|e| e.encoded).collect::<Vec<_>>());
            encode(
                SEQUENCE,
                &[
                    signed.content.strip_suffix(last.encoded)?,
                    &encode(last.tag, &[&kept]),
                ],
            )
        } else {
            return None;
        };
    Some(encode(
        SEQUENCE,
        &[&signed, algorithm.encoded, signature.encoded],
    ))
}

fn has_name_constraints(path: &VerifiedPath<'_>) -> bool {
    path.anchor().name_constraints.is_some()
        || path.intermediate_certificates().any(|issuer| {
            !webpki::anchor_from_trusted_cert(&issuer.der())
                .is_ok_and(|issuer| issuer.name_constraints.is_none())
        })
}

/// rustls picks the alert by the kind of error.
fn convert(error: webpki::Error) -> CertificateError {
    match error {
        webpki::Error::UnknownIssuer => CertificateError::UnknownIssuer,
        webpki::Error::InvalidSignatureForPublicKey => CertificateError::BadSignature,
        webpki::Error::RequiredEkuNotFoundContext(_) => CertificateError::InvalidPurpose,
        webpki::Error::CertExpired { time, not_after } => {
            CertificateError::ExpiredContext { time, not_after }
        }
        webpki::Error::CertNotValidYet { time, not_before } => {
            CertificateError::NotValidYetContext { time, not_before }
        }
        other => CertificateError::Other(OtherError(Arc::new(other))),
    }
}

/// Verifies a signature on the copy of a leaf against the bytes that its issuer signed.
#[derive(Debug)]
struct OverOriginal<'a> {
    inner: &'a dyn SignatureVerificationAlgorithm,
    copy: &'a [u8],
    original: &'a [u8],
}

impl SignatureVerificationAlgorithm for OverOriginal<'_> {
    fn verify_signature(
        &self,
        key: &[u8],
        message: &[u8],
        signature: &[u8],
    ) -> Result<(), InvalidSignature> {
        let signed = if message == self.copy {
            self.original
        } else {
            message
        };
        self.inner.verify_signature(key, signed, signature)
    }

    fn public_key_alg_id(&self) -> AlgorithmIdentifier {
        self.inner.public_key_alg_id()
    }

    fn signature_alg_id(&self) -> AlgorithmIdentifier {
        self.inner.signature_alg_id()
    }
}
