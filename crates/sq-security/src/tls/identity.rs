//! Pairs a private key with its certificate, and picks the pair that a server asks for.

use std::sync::Arc;

use tokio_rustls::rustls::SignatureScheme;
use tokio_rustls::rustls::client::ResolvesClientCert;
use tokio_rustls::rustls::crypto::ring::sign::any_supported_type;
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer, alg_id};
use tokio_rustls::rustls::sign::{CertifiedKey, SigningKey};
use x509_cert::der::Encode;
use x509_cert::der::oid::db::rfc5280::ID_KP_CLIENT_AUTH;

use super::certificate::Certificate;
use super::store::ber::{Element, OCTET_STRING, SEQUENCE, encode};

#[derive(Debug)]
pub(super) struct Identity {
    pub(super) pair: Arc<CertifiedKey>,
    pub(super) leaf: Certificate,
    /// The rest of the chain.
    pub(super) issuers: Vec<Certificate>,
}

pub(super) enum Unpaired {
    UnsupportedKey,
    NoCertificate,
}

impl Identity {
    pub(super) fn new(
        key: &PrivateKeyDer<'_>,
        chain: &[CertificateDer<'static>],
    ) -> Result<Self, Unpaired> {
        let (complete, mut failure) = (any_supported_type(key).ok(), Unpaired::UnsupportedKey);
        if complete.is_some() {
            failure = Unpaired::NoCertificate;
        }
        let found = chain.iter().enumerate().find_map(|(position, der)| {
            let leaf = Certificate::parse(der)?;
            let public = leaf.fields().subject_public_key_info().to_der().ok()?;
            let key = if let Some(key) = &complete {
                (*key.public_key()? == *public).then(|| Arc::clone(key))
            } else {
                let (scalar, point) = (ec_scalar(key)?, ec_point(&public)?);
                failure = Unpaired::NoCertificate;
                ec_key(scalar, point)
            };
            Some((position, leaf, key?))
        });
        let (position, leaf, key) = found.ok_or(failure)?;
        // TLS sends the leaf first, but some tools write the root first.
        let mut chain = chain.to_vec();
        let first = chain.remove(position);
        let issuers = chain
            .iter()
            .filter_map(|der| Certificate::parse(der))
            .collect();
        chain.insert(0, first);
        let pair = Arc::new(CertifiedKey::new(chain, key));
        Ok(Self {
            pair,
            leaf,
            issuers,
        })
    }

    /// Whether `other` shows that our issuer is an intermediate, which we do not send.
    pub(super) fn lacks_intermediate_of(&self, other: &Self) -> bool {
        let is_issuer = |ca: &Certificate| ca.fields().subject() == self.leaf.fields().issuer();
        !self.issuers.iter().any(is_issuer)
            && other
                .issuers
                .iter()
                .any(|ca| is_issuer(ca) && !ca.is_self_issued())
    }

    fn is_issued_by(&self, name: &[u8]) -> bool {
        self.issuers
            .iter()
            .chain([&self.leaf])
            .any(|certificate| certificate.is_issued_by(name))
    }
}

fn ec_scalar<'a>(key: &'a PrivateKeyDer<'_>) -> Option<&'a [u8]> {
    let mut sec1 = Element::parse(key.secret_der()).ok()?;
    if let PrivateKeyDer::Pkcs8(_) = key {
        let [_version, _algorithm, wrapped] = sec1.fields().ok()?;
        sec1 = wrapped.inner().ok()?;
    }
    let [_version, scalar] = sec1.fields().ok()?;
    (scalar.tag == OCTET_STRING).then_some(scalar.content)
}

/// The bit string of a public key on a supported curve.
fn ec_point(public_key_info: &[u8]) -> Option<Element<'_>> {
    let [algorithm, point] = Element::parse(public_key_info).ok()?.fields().ok()?;
    let curves = [alg_id::ECDSA_P256, alg_id::ECDSA_P384, alg_id::ECDSA_P521];
    curves
        .iter()
        .any(|curve| **curve == *algorithm.content)
        .then_some(point)
}

/// Java stores an EC key without its public half. ring needs that half, and checks that it fits.
fn ec_key(scalar: &[u8], point: Element<'_>) -> Option<Arc<dyn SigningKey>> {
    const VERSION_1: &[u8] = &[2, 1, 1];
    const PUBLIC_KEY: u8 = 0xa1;
    let public = point.content.get(1..)?;
    let scalar = scalar.strip_prefix(&[0]).unwrap_or(scalar);
    let scalar = [
        &*vec![0; (public.len() / 2).checked_sub(scalar.len())?],
        scalar,
    ]
    .concat();
    let sec1 = encode(
        SEQUENCE,
        &[
            VERSION_1,
            &encode(OCTET_STRING, &[&scalar]),
            &encode(PUBLIC_KEY, &[point.encoded]),
        ],
    );
    any_supported_type(&PrivateKeyDer::Sec1(sec1.into()))
        .ok()
        .or_else(|| super::p521::key(&scalar, public))
}

/// A client's keys, in the order of its file.
#[derive(Debug)]
pub(super) struct Identities(pub(super) Vec<Identity>);

impl ResolvesClientCert for Identities {
    /// Without a match it sends the first, because the server may trust more than it names.
    fn resolve(&self, issuers: &[&[u8]], schemes: &[SignatureScheme]) -> Option<Arc<CertifiedKey>> {
        let best = self.0.iter().min_by_key(|identity| {
            let is_wanted = issuers.iter().any(|name| identity.is_issued_by(name));
            (
                identity.pair.key.choose_scheme(schemes).is_none(),
                !is_wanted,
                !identity.leaf.allows(ID_KP_CLIENT_AUTH),
            )
        });
        Some(Arc::clone(&best?.pair))
    }

    fn has_certs(&self) -> bool {
        !self.0.is_empty()
    }
}
