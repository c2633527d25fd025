//! ECDSA on P-521, which keytool offers and ring lacks.

use std::sync::{Arc, LazyLock};

use p521::ecdsa::signature::Signer as _;
use p521::ecdsa::signature::hazmat::PrehashVerifier;
use p521::ecdsa::{self, Signature, VerifyingKey};
use ring::digest;
use tokio_rustls::rustls::crypto::WebPkiSupportedAlgorithms;
use tokio_rustls::rustls::pki_types::{
    AlgorithmIdentifier, InvalidSignature, SignatureVerificationAlgorithm, alg_id,
};
use tokio_rustls::rustls::sign::{Signer, SigningKey};
use tokio_rustls::rustls::{Error, SignatureAlgorithm, SignatureScheme};

const SCHEME: SignatureScheme = SignatureScheme::ECDSA_NISTP521_SHA512;

static WITH_SHA512: [&dyn SignatureVerificationAlgorithm; 1] =
    [&Verifier(alg_id::ECDSA_SHA512, &digest::SHA512)];
static FOR_CERTIFICATES: [&dyn SignatureVerificationAlgorithm; 2] = [
    &Verifier(alg_id::ECDSA_SHA256, &digest::SHA256),
    &Verifier(alg_id::ECDSA_SHA384, &digest::SHA384),
];

/// Those of ring, and P-521.
pub(super) fn algorithms() -> &'static WebPkiSupportedAlgorithms {
    static ALL: LazyLock<WebPkiSupportedAlgorithms> = LazyLock::new(|| {
        let ring = super::provider().signature_verification_algorithms;
        WebPkiSupportedAlgorithms {
            all: [ring.all, &WITH_SHA512, &FOR_CERTIFICATES].concat().leak(),
            mapping: [ring.mapping, &[(SCHEME, WITH_SHA512.as_slice())]]
                .concat()
                .leak(),
        }
    });
    &ALL
}

#[derive(Debug)]
struct Verifier(AlgorithmIdentifier, &'static digest::Algorithm);

impl SignatureVerificationAlgorithm for Verifier {
    fn verify_signature(
        &self,
        key: &[u8],
        message: &[u8],
        signature: &[u8],
    ) -> Result<(), InvalidSignature> {
        // Leading zeros keep the value, and give a short digest the length that the crate expects.
        let mut hash = vec![0; digest::SHA512_OUTPUT_LEN - self.1.output_len()];
        hash.extend_from_slice(digest::digest(self.1, message).as_ref());
        VerifyingKey::from_sec1_bytes(key)
            .and_then(|key| key.verify_prehash(&hash, &Signature::from_der(signature)?))
            .map_err(|_| InvalidSignature)
    }

    fn public_key_alg_id(&self) -> AlgorithmIdentifier {
        alg_id::ECDSA_P521
    }

    fn signature_alg_id(&self) -> AlgorithmIdentifier {
        self.0
    }
}

/// `None` unless the two halves belong together.
pub(super) fn key(private: &[u8], public: &[u8]) -> Option<Arc<dyn SigningKey>> {
    let public = VerifyingKey::from_sec1_bytes(public).ok()?;
    let key = ecdsa::SigningKey::from_slice(private).ok();
    Some(Arc::new(Key(
        key.filter(|key| *key.verifying_key() == public)?
    )))
}

#[derive(Clone, Debug)]
struct Key(ecdsa::SigningKey);

impl SigningKey for Key {
    fn choose_scheme(&self, offered: &[SignatureScheme]) -> Option<Box<dyn Signer>> {
        offered
            .contains(&SCHEME)
            .then(|| Box::new(self.clone()) as _)
    }

    fn algorithm(&self) -> SignatureAlgorithm {
        SignatureAlgorithm::ECDSA
    }
}

impl Signer for Key {
    fn sign(&self, message: &[u8]) -> Result<Vec<u8>, Error> {
        let signature: Signature = self
            .0
            .try_sign(message)
            .map_err(|e| Error::General(e.to_string()))?;
        Ok(signature.to_der().as_bytes().to_vec())
    }

    fn scheme(&self) -> SignatureScheme {
        SCHEME
    }
}
