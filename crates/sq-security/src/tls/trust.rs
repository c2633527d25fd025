//! Verifies the other side's certificate against the CA file.
//!
//! A certificate is trusted if a listed CA issued it, or if it is itself listed, as in Java and OpenSSL. rustls alone
//! rejects the usual self-signed certificate, because `openssl req -x509` marks it as a CA. Either way the certificate
//! must be valid now, and the handshake proves that its sender has the key.

use std::io;
use std::sync::Arc;

use tokio_rustls::rustls::client::danger::{
    HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier,
};
use tokio_rustls::rustls::client::{verify_server_cert_signed_by_trust_anchor, verify_server_name};
use tokio_rustls::rustls::crypto::{self, WebPkiSupportedAlgorithms};
use tokio_rustls::rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use tokio_rustls::rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use tokio_rustls::rustls::server::{ParsedCertificate, WebPkiClientVerifier};
use tokio_rustls::rustls::{
    CertificateError, DigitallySignedStruct, DistinguishedName, Error, RootCertStore,
    SignatureScheme,
};
use x509_cert::Certificate;
use x509_cert::der::Decode;
use x509_cert::ext::pkix::BasicConstraints;

use super::PemFiles;
use super::pem::check_validity;

#[derive(Debug)]
pub(super) struct Trust {
    listed: Vec<CertificateDer<'static>>,
    /// The subjects of `listed`, by which a client chooses its certificate.
    subjects: Vec<DistinguishedName>,
    /// Those of `listed` that may issue certificates.
    issuers: Arc<RootCertStore>,
    /// `None` if there are no issuers.
    client_chains: Option<Arc<dyn ClientCertVerifier>>,
    is_client_certificate_required: bool,
    algorithms: WebPkiSupportedAlgorithms,
}

impl Trust {
    pub(super) fn new(pem: &PemFiles) -> io::Result<Self> {
        let (provider, (all, listed)) = (super::provider(), pem.roots()?);
        let mut issuers = RootCertStore::empty();
        issuers.add_parsable_certificates(listed.iter().filter(|c| may_issue(c)).cloned());
        let issuers = Arc::new(issuers);
        let algorithms = provider.signature_verification_algorithms;
        let chains = WebPkiClientVerifier::builder_with_provider(Arc::clone(&issuers), provider);
        let client_chains = (!issuers.is_empty()).then(|| chains.build());
        Ok(Self {
            listed,
            subjects: all.subjects(),
            issuers,
            client_chains: client_chains.transpose().map_err(io::Error::other)?,
            is_client_certificate_required: true,
            algorithms,
        })
    }

    /// Also admits clients that send no certificate.
    pub(super) fn or_anonymous(self) -> Self {
        Self {
            is_client_certificate_required: false,
            ..self
        }
    }

    /// Whether a certificate is itself listed. An error if it is, but is not valid now.
    fn lists(&self, leaf: &CertificateDer<'_>, now: UnixTime) -> Result<bool, Error> {
        let is_listed = self.listed.iter().any(|listed| **listed == **leaf);
        if is_listed {
            check_validity(leaf, now.as_secs() * 1000).map_err(Error::General)?;
        }
        Ok(is_listed)
    }
}

/// rustls lets every trusted certificate issue others, so a listed client could name itself a super user.
fn may_issue(der: &[u8]) -> bool {
    !Certificate::from_der(der).is_ok_and(|certificate| {
        let constraints = certificate.tbs_certificate().get_extension();
        matches!(
            constraints,
            Ok(Some((_, BasicConstraints { ca: false, .. })))
        )
    })
}

/// The methods that both verifier traits have.
macro_rules! verify_signatures {
    () => {
        fn verify_tls12_signature(
            &self,
            message: &[u8],
            cert: &CertificateDer<'_>,
            signature: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, Error> {
            crypto::verify_tls12_signature(message, cert, signature, &self.algorithms)
        }

        fn verify_tls13_signature(
            &self,
            message: &[u8],
            cert: &CertificateDer<'_>,
            signature: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, Error> {
            crypto::verify_tls13_signature(message, cert, signature, &self.algorithms)
        }

        fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
            self.algorithms.supported_schemes()
        }
    };
}

impl ServerCertVerifier for Trust {
    fn verify_server_cert(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        _ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let parsed = ParsedCertificate::try_from(leaf)?;
        if !self.lists(leaf, now)? {
            let (issuers, algorithms) = (&self.issuers, self.algorithms.all);
            verify_server_cert_signed_by_trust_anchor(
                &parsed,
                issuers,
                intermediates,
                now,
                algorithms,
            )?;
        }
        verify_server_name(&parsed, name)?;
        Ok(ServerCertVerified::assertion())
    }

    verify_signatures!();
}

impl ClientCertVerifier for Trust {
    fn client_auth_mandatory(&self) -> bool {
        self.is_client_certificate_required
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &self.subjects
    }

    fn verify_client_cert(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        if self.lists(leaf, now)? {
            return Ok(ClientCertVerified::assertion());
        }
        let chains = self.client_chains.as_ref();
        chains
            .ok_or(CertificateError::UnknownIssuer)?
            .verify_client_cert(leaf, intermediates, now)
    }

    verify_signatures!();
}
