//! An issuer's public keys (RFC 7517), and the check of a token against them.

use std::io;
use std::time::Duration;

use jsonwebtoken::errors::ErrorKind;
use jsonwebtoken::jwk::{AlgorithmParameters, EllipticCurve, Jwk, PublicKeyUse};
use jsonwebtoken::{Algorithm, AlgorithmFamily, DecodingKey, Validation};
use serde_json::Value;
use sq_config::OAuthSettings;

use super::provider;
use crate::sasl::SaslError;

/// A token without a key id is tried against every key.
pub(super) const MAX_KEYS: usize = 100;

/// How far the issuer's clock may be ahead. Expiry has no such allowance.
const CLOCK_SKEW_SECONDS: f64 = 30.0;

/// Keeps a far expiry within the range of clocks.
const MAX_LIFETIME_SECONDS: f64 = 10.0 * 365.0 * 86_400.0;

/// The same as for a stored user.
const MAX_USER_BYTES: usize = 4_096;

const MALFORMED: SaslError = SaslError::new("the token is not a JWT with a supported algorithm");
const WRONG_ALGORITHM: SaslError = SaslError::new("the token's algorithm is not that of its key");
const UNKNOWN_KEY: SaslError = SaslError::new("the issuer has no key with the token's key id");
const WRONG_SIGNATURE: SaslError = SaslError::new("the token's signature is wrong");

/// Whether newer keys might accept the token.
pub(super) fn is_about_keys(error: SaslError) -> bool {
    [WRONG_ALGORITHM, UNKNOWN_KEY, WRONG_SIGNATURE].contains(&error)
}

#[derive(Debug)]
struct Key {
    id: Option<String>,
    /// Only asymmetric ones, and only those that suit the key.
    algorithms: Vec<Algorithm>,
    public: DecodingKey,
}

impl Key {
    fn parse(value: &Value) -> Option<Self> {
        let jwk: Jwk = serde_json::from_value(value.clone()).ok()?;
        let mut algorithms = match &jwk.algorithm {
            AlgorithmParameters::RSA(_) => AlgorithmFamily::Rsa.algorithms().to_vec(),
            AlgorithmParameters::EllipticCurve(key) => match key.curve {
                EllipticCurve::P256 => vec![Algorithm::ES256],
                EllipticCurve::P384 => vec![Algorithm::ES384],
                _ => return None,
            },
            AlgorithmParameters::OctetKeyPair(key) if key.curve == EllipticCurve::Ed25519 => {
                vec![Algorithm::EdDSA]
            }
            _ => return None,
        };
        let declared = jwk.common.key_algorithm;
        algorithms.retain(|each| declared.is_none_or(|declared| declared == (*each).into()));
        let signs = matches!(
            jwk.common.public_key_use,
            None | Some(PublicKeyUse::Signature)
        );
        (signs && !algorithms.is_empty()).then_some(Self {
            public: DecodingKey::from_jwk(&jwk).ok()?,
            id: jwk.common.key_id,
            algorithms,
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
        let document: Value = serde_json::from_slice(document).unwrap_or_default();
        let listed = document.get("keys").and_then(Value::as_array);
        let listed = listed.ok_or_else(|| io::Error::other("not a JSON Web Key Set"))?;
        let mut usable = listed.iter().filter_map(Key::parse);
        let keys = usable.by_ref().take(MAX_KEYS).collect();
        let is_cut = usable.next().is_some();
        provider::install();
        Ok(Self { keys, is_cut })
    }

    /// Why valid tokens may be refused.
    pub(super) fn problem(&self) -> Option<String> {
        if self.is_cut {
            return Some(format!(
                "the key set has over {MAX_KEYS} signing keys, and only the first {MAX_KEYS} are used"
            ));
        }
        let none = "the key set has no signing key of type RSA, P-256, P-384 or Ed25519, so every token is refused";
        self.keys.is_empty().then(|| none.to_owned())
    }

    pub(super) fn len(&self) -> usize {
        self.keys.len()
    }

    /// Returns the token's user, and the time until it expires. Keys and URLs in its header are ignored.
    pub(super) fn check(
        &self,
        token: &str,
        settings: &OAuthSettings,
        now_ms: u64,
    ) -> Result<(String, Duration), SaslError> {
        let claims = self.decode(token, settings)?;
        let now = Duration::from_millis(now_ms).as_secs_f64();
        let time = |name| claims.get(name).map(Value::as_f64);
        let left = time("exp").flatten().map_or(0.0, |expiry| expiry - now);
        if left < 0.001 {
            return Err(SaslError::new("the token has expired"));
        }
        if time("nbf").is_some_and(|at| at.is_none_or(|at| at > now + CLOCK_SKEW_SECONDS)) {
            return Err(SaslError::new("the token is not valid yet"));
        }
        let user = claims
            .get(&settings.principal_claim)
            .and_then(Value::as_str);
        let user = user.filter(|user| (1..=MAX_USER_BYTES).contains(&user.len()));
        let user = user.ok_or(SaslError::new(
            "the token has no user name in the claim that security.oauth.principal_claim names",
        ))?;
        let lifetime = Duration::from_secs_f64(left.min(MAX_LIFETIME_SECONDS));
        Ok((user.to_owned(), lifetime))
    }

    /// Checks the signature, the issuer and the audience.
    fn decode(&self, token: &str, settings: &OAuthSettings) -> Result<Value, SaslError> {
        let header = jsonwebtoken::decode_header(token).map_err(|_| MALFORMED)?;
        if header.crit.is_some() {
            return Err(SaslError::new("the token has a critical header extension"));
        }
        let mut validation = Validation::new(header.alg);
        // The crate would read the system's clock.
        validation.validate_exp = false;
        validation.set_required_spec_claims(&["exp", "iss", "aud"]);
        validation.set_issuer(settings.issuer.as_slice());
        validation.set_audience(&settings.audience);
        let mut failure = UNKNOWN_KEY;
        for key in &self.keys {
            if header.kid.is_some() && key.id.is_some() && header.kid != key.id {
                continue;
            }
            if !key.algorithms.contains(&header.alg) {
                failure = WRONG_ALGORITHM;
                continue;
            }
            failure = match jsonwebtoken::decode(token, &key.public, &validation) {
                Ok(decoded) => return Ok(decoded.claims),
                Err(error) => refusal(error.kind()),
            };
            if failure != WRONG_SIGNATURE {
                break;
            }
        }
        Err(failure)
    }
}

fn refusal(error: &ErrorKind) -> SaslError {
    SaslError::new(match error {
        ErrorKind::InvalidSignature => return WRONG_SIGNATURE,
        ErrorKind::InvalidIssuer => "the token's issuer is not security.oauth.issuer",
        ErrorKind::InvalidAudience => "the token's audience is not in security.oauth.audience",
        ErrorKind::MissingRequiredClaim(_) => "the token lacks a valid iss, aud or exp claim",
        _ => return MALFORMED,
    })
}
