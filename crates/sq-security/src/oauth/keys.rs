//! An issuer's public keys (RFC 7517), and the check of a token's signature against them.

use std::io;

use p521::ecdsa::signature::Verifier;
use ring::signature::{self, RsaPublicKeyComponents, UnparsedPublicKey, VerificationAlgorithm};
use serde_json::Value;
use sq_util::text;

use super::jwt::{Algorithm, Jwt, decode, key_id};
use crate::sasl::SaslError;

/// A token without a key id is tried against every key.
pub(super) const MAX_KEYS: usize = 100;

const WRONG_ALGORITHM: SaslError = SaslError::new("the token's algorithm is not that of its key");
const UNKNOWN_KEY: SaslError =
    SaslError::new("the issuer has no key with the token's key id that sq can use");
const WRONG_SIGNATURE: SaslError = SaslError::new("the token's signature is wrong");

#[derive(Debug)]
enum PublicKey {
    Rsa(RsaPublicKeyComponents<Vec<u8>>),
    /// A point, and the only algorithm of its curve.
    Curve(Vec<u8>, Algorithm),
}

impl PublicKey {
    fn parse(jwk: &Value) -> Option<Self> {
        let bytes = |name| decode(text(jwk, name)?);
        // Some issuers add a sign byte to their numbers, and some leave leading zeros out.
        let number = |name| -> Option<Vec<u8>> {
            Some(bytes(name)?.into_iter().skip_while(|b| *b == 0).collect())
        };
        let point = |length: usize, hash_bits| {
            let mut point = vec![4];
            for coordinate in [number("x")?, number("y")?] {
                point.resize(point.len() + length.checked_sub(coordinate.len())?, 0);
                point.extend(coordinate);
            }
            Some(Self::Curve(point, Algorithm::Ecdsa(hash_bits)))
        };
        match (text(jwk, "kty")?, text(jwk, "crv")) {
            ("RSA", _) => {
                let n = number("n").filter(|n| (256..=1024).contains(&n.len()))?;
                Some(Self::Rsa(RsaPublicKeyComponents { n, e: number("e")? }))
            }
            ("EC", Some("P-256")) => point(32, 256),
            ("EC", Some("P-384")) => point(48, 384),
            ("EC", Some("P-521")) => point(66, 512),
            ("OKP", Some("Ed25519")) => Some(Self::Curve(bytes("x")?, Algorithm::Ed25519)),
            _ => None,
        }
    }

    fn suits(&self, algorithm: Algorithm) -> bool {
        match self {
            Self::Rsa(_) => matches!(algorithm, Algorithm::Pkcs1(_) | Algorithm::Pss(_)),
            Self::Curve(_, own) => *own == algorithm,
        }
    }

    fn has_signed(&self, jwt: &Jwt) -> bool {
        let (message, signed) = (jwt.message.as_bytes(), &*jwt.signature);
        match self {
            Self::Rsa(key) => {
                let parameters = match jwt.algorithm {
                    Algorithm::Pkcs1(256) => &signature::RSA_PKCS1_2048_8192_SHA256,
                    Algorithm::Pkcs1(384) => &signature::RSA_PKCS1_2048_8192_SHA384,
                    Algorithm::Pkcs1(512) => &signature::RSA_PKCS1_2048_8192_SHA512,
                    Algorithm::Pss(256) => &signature::RSA_PSS_2048_8192_SHA256,
                    Algorithm::Pss(384) => &signature::RSA_PSS_2048_8192_SHA384,
                    Algorithm::Pss(512) => &signature::RSA_PSS_2048_8192_SHA512,
                    _ => return false,
                };
                key.verify(parameters, message, signed).is_ok()
            }
            Self::Curve(point, algorithm) => {
                let algorithm: &dyn VerificationAlgorithm = match algorithm {
                    Algorithm::Ecdsa(256) => &signature::ECDSA_P256_SHA256_FIXED,
                    Algorithm::Ecdsa(384) => &signature::ECDSA_P384_SHA384_FIXED,
                    Algorithm::Ecdsa(512) => return verify_p521(point, message, signed).is_ok(),
                    Algorithm::Ed25519 => &signature::ED25519,
                    _ => return false,
                };
                let key = UnparsedPublicKey::new(algorithm, point);
                key.verify(message, signed).is_ok()
            }
        }
    }
}

/// ring lacks this curve.
fn verify_p521(point: &[u8], message: &[u8], signed: &[u8]) -> Result<(), p521::ecdsa::Error> {
    let signed = p521::ecdsa::Signature::from_slice(signed)?;
    p521::ecdsa::VerifyingKey::from_sec1_bytes(point)?.verify(message, &signed)
}

fn text<'a>(jwk: &'a Value, name: &str) -> Option<&'a str> {
    jwk.get(name)?.as_str().filter(|text| !text.is_empty())
}

#[derive(Debug)]
struct Key {
    id: Option<String>,
    /// The only algorithm that the issuer allows for it.
    declared: Option<Algorithm>,
    public: PublicKey,
}

impl Key {
    fn parse(jwk: &Value) -> Option<Self> {
        let public = PublicKey::parse(jwk)?;
        let declared = match text(jwk, "alg") {
            Some(name) => Some(Algorithm::parse(name).filter(|each| public.suits(*each))?),
            None => None,
        };
        matches!(text(jwk, "use"), None | Some("sig")).then(|| Self {
            id: jwk.get("kid").and_then(key_id),
            declared,
            public,
        })
    }
}

/// The usable keys of a valid key set. There may be none.
#[derive(Debug)]
pub(super) struct KeySet {
    keys: Vec<Key>,
    /// Whether keys beyond [`MAX_KEYS`] were left out.
    is_cut: bool,
}

impl KeySet {
    /// Skips the keys that sq cannot use.
    pub(super) fn parse(document: &[u8]) -> io::Result<Self> {
        let document = text::decode(document, text::Comments::None).map_err(io::Error::other)?;
        let document: Value = serde_json::from_str(&document).unwrap_or_default();
        let Some(listed) = document.get("keys").and_then(Value::as_array) else {
            return Err(io::Error::other(match document.get("jwks_uri") {
                Some(_) => "not a JSON Web Key Set, but a discovery document; use its jwks_uri",
                None => "not a JSON Web Key Set",
            }));
        };
        let mut usable = listed.iter().filter_map(Key::parse);
        let keys = usable.by_ref().take(MAX_KEYS).collect();
        let is_cut = usable.next().is_some();
        Ok(Self { keys, is_cut })
    }

    /// Why valid tokens may be refused.
    pub(super) fn problem(&self) -> Option<String> {
        if self.is_cut {
            return Some(format!(
                "the key set has over {MAX_KEYS} signing keys, and only the first {MAX_KEYS} are used"
            ));
        }
        let none = "the key set has no signing key of type RSA (2048 to 8192 bits), P-256, P-384, P-521 or Ed25519, so every token is refused";
        self.keys.is_empty().then(|| none.to_owned())
    }

    pub(super) fn len(&self) -> usize {
        self.keys.len()
    }

    /// Whether [`verify`](Self::verify) may have to check a signature.
    pub(super) fn may_have_signed(&self, jwt: &Jwt) -> bool {
        self.named_by(jwt).next().is_some()
    }

    fn named_by(&self, jwt: &Jwt) -> impl Iterator<Item = &Key> {
        let fits = |key: &&Key| jwt.key_id.is_none() || key.id.is_none() || jwt.key_id == key.id;
        self.keys.iter().filter(fits)
    }

    /// Fails unless one of the keys has signed the token.
    pub(super) fn verify(&self, jwt: &Jwt) -> Result<(), SaslError> {
        let mut failure = UNKNOWN_KEY;
        for key in self.named_by(jwt) {
            let is_declared = key.declared.is_none_or(|own| own == jwt.algorithm);
            if is_declared && key.public.suits(jwt.algorithm) {
                if key.public.has_signed(jwt) {
                    return Ok(());
                }
                failure = WRONG_SIGNATURE;
            } else if failure == UNKNOWN_KEY {
                failure = WRONG_ALGORITHM;
            }
        }
        Err(failure)
    }
}
