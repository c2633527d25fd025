//! Verifies the other side's certificate against the CA file.
//!
//! A certificate is trusted if a listed CA issued it, or if it is itself listed, as in Java and OpenSSL. Either way the
//! certificate must be valid now, and the handshake proves that its sender has the key.

use std::io;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;

use tokio_rustls::rustls::client::danger::{
    HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier,
};
use tokio_rustls::rustls::pki_types::{CertificateDer, ServerName, TrustAnchor, UnixTime};
use tokio_rustls::rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use tokio_rustls::rustls::{
    CertificateError, DigitallySignedStruct, DistinguishedName, Error, SignatureScheme, crypto,
};
use webpki::KeyUsage;

use super::certificate::Certificate;
use super::chain::Leaf;
use super::p521::algorithms;
use super::{Expiry, Material};

/// A larger CA file is a general bundle, in which some unused CA is always about to expire.
const MAX_REPORTED_UNUSED: usize = 32;

#[derive(Debug, Default)]
pub(super) struct Trust {
    pub(super) file: String,
    pub(super) skips_host_check: bool,
    admits_anonymous: bool,
    /// Those that may issue certificates come first, in the order of `issuers`.
    listed: Vec<Listed>,
    issuers: Vec<TrustAnchor<'static>>,
    /// A client chooses its certificate by these.
    subjects: Vec<DistinguishedName>,
}

#[derive(Debug)]
struct Listed {
    der: CertificateDer<'static>,
    expiry: Option<Expiry>,
    is_used: AtomicBool,
}

impl Trust {
    pub(super) fn new(material: &Material) -> io::Result<Self> {
        let (file, store) = material.trusted()?;
        let mut trust = Self {
            file,
            ..Self::default()
        };
        for der in store.certificates {
            let Ok(anchor) = webpki::anchor_from_trusted_cert(&der) else {
                continue;
            };
            let (parsed, position) = (Certificate::parse(&der), trust.issuers.len());
            trust
                .subjects
                .push(DistinguishedName::in_sequence(&anchor.subject));
            // webpki lets every anchor issue others, so a listed client could name itself a super user.
            // Releases took an unmarked PEM certificate for a CA, and keytool leaves a client's unmarked.
            let if_unmarked =
                !store.is_keystore || parsed.as_ref().is_none_or(Certificate::is_version_1_root);
            if parsed
                .as_ref()
                .and_then(Certificate::is_ca)
                .unwrap_or(if_unmarked)
            {
                trust.issuers.push(anchor.to_owned());
            }
            let expiry = parsed.map(|parsed| Expiry::new("ca", &parsed));
            trust.listed.insert(
                position,
                Listed {
                    der,
                    expiry,
                    is_used: false.into(),
                },
            );
        }
        if trust.listed.is_empty() {
            let message = format!(
                "{}: contains no valid CA certificate; export it again",
                trust.file
            );
            return Err(io::Error::new(io::ErrorKind::InvalidInput, message));
        }
        Ok(trust)
    }

    /// Also admits clients that send no certificate.
    pub(super) fn or_anonymous(self) -> Self {
        Self {
            admits_anonymous: true,
            ..self
        }
    }

    pub(super) fn verify(
        &self,
        der: &[u8],
        intermediates: &[CertificateDer<'_>],
        usage: KeyUsage,
        name: Option<&ServerName<'_>>,
        now: UnixTime,
    ) -> Result<(), Error> {
        let leaf = Leaf::new(der);
        let naming = name.map(|name| leaf.verify_name(name)).transpose();
        let mut index = self.listed.iter().position(|listed| *listed.der == *der);
        if index.is_some() {
            let parsed = leaf.parsed.ok_or(CertificateError::BadEncoding)?;
            parsed
                .check_validity(now.as_secs() * 1000)
                .map_err(Error::General)?;
        } else {
            let named_in = naming.clone().unwrap_or_default();
            index = leaf.verify_path(intermediates, &self.issuers, usage, named_in, now)?;
        }
        if let Some(listed) = index.and_then(|index| self.listed.get(index)) {
            listed.is_used.store(true, Relaxed);
        }
        naming.map(drop)
    }

    pub(super) fn expiries(&self) -> impl Iterator<Item = Expiry> {
        let is_small = self.listed.len() <= MAX_REPORTED_UNUSED;
        let used = self
            .listed
            .iter()
            .filter(move |listed| is_small || listed.is_used.load(Relaxed));
        used.filter_map(|listed| listed.expiry.clone())
    }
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
            crypto::verify_tls12_signature(message, &Leaf::new(cert).der, signature, algorithms())
        }

        fn verify_tls13_signature(
            &self,
            message: &[u8],
            cert: &CertificateDer<'_>,
            signature: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, Error> {
            crypto::verify_tls13_signature(message, &Leaf::new(cert).der, signature, algorithms())
        }

        fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
            algorithms().supported_schemes()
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
        let name = (!self.skips_host_check).then_some(name);
        self.verify(leaf, intermediates, KeyUsage::server_auth(), name, now)?;
        Ok(ServerCertVerified::assertion())
    }

    verify_signatures!();
}

impl ClientCertVerifier for Trust {
    fn client_auth_mandatory(&self) -> bool {
        !self.admits_anonymous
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
        self.verify(leaf, intermediates, KeyUsage::client_auth(), None, now)?;
        Ok(ClientCertVerified::assertion())
    }

    verify_signatures!();
}
