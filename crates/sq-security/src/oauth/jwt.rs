//! Parses a JSON Web Token (RFC 7519), and checks its claims.

use std::time::Duration;

use base64::prelude::{BASE64_URL_SAFE_NO_PAD, Engine};
use serde_json::{Map, Value};
use sq_config::OAuthSettings;

use crate::sasl::SaslError;

/// How far the issuer's clock may be ahead. Expiry has no such allowance.
const CLOCK_SKEW_SECONDS: f64 = 30.0;

/// Keeps a far expiry within the range of clocks.
const MAX_LIFETIME_SECONDS: f64 = 10.0 * 365.0 * 86_400.0;

/// The same as for a stored user.
const MAX_USER_BYTES: usize = 4_096;

/// Each request looks up the ACLs of every group.
pub(super) const MAX_GROUPS: usize = 1_000;

const MALFORMED: SaslError = SaslError::new(
    "the token is not a JWT with a signature; sq accepts no opaque or encrypted token",
);

/// The asymmetric algorithms of RFC 7518 and RFC 8037, by the bits of their hash.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Algorithm {
    Pkcs1(u16),
    Pss(u16),
    Ecdsa(u16),
    Ed25519,
}

impl Algorithm {
    pub(super) fn parse(name: &str) -> Option<Self> {
        match name.split_at_checked(2)? {
            ("RS", bits @ ("256" | "384" | "512")) => bits.parse().ok().map(Self::Pkcs1),
            ("PS", bits @ ("256" | "384" | "512")) => bits.parse().ok().map(Self::Pss),
            ("ES", bits @ ("256" | "384" | "512")) => bits.parse().ok().map(Self::Ecdsa),
            ("Ed", "DSA" | "25519") => Some(Self::Ed25519),
            _ => None,
        }
    }
}

/// A token whose claims are acceptable, but whose signature is unchecked. Keys and URLs in its header
/// are ignored.
pub(super) struct Jwt {
    pub(super) algorithm: Algorithm,
    pub(super) key_id: Option<String>,
    /// The part that is signed.
    pub(super) message: String,
    pub(super) signature: Vec<u8>,
    pub(super) user: String,
    pub(super) groups: Vec<String>,
    /// In Unix seconds.
    expiry: f64,
}

impl Jwt {
    pub(super) fn parse(
        token: &str,
        settings: &OAuthSettings,
        now_ms: u64,
    ) -> Result<Self, SaslError> {
        let (message, signature) = token.rsplit_once('.').ok_or(MALFORMED)?;
        let (header, claims) = message.split_once('.').ok_or(MALFORMED)?;
        let (header, claims) = (object(header)?, object(claims)?);
        if header.contains_key("crit") {
            return Err(SaslError::new("the token has a critical header extension"));
        }
        let name = header.get("alg").and_then(Value::as_str);
        let algorithm = Algorithm::parse(name.filter(|name| *name != "none").ok_or(MALFORMED)?);
        let algorithm = algorithm.ok_or(SaslError::new(
            "the token's algorithm is not one of RSA, ECDSA or Ed25519",
        ))?;
        check_parties(&claims, settings)?;
        let time = |name| claims.get(name).map(Value::as_f64);
        let latest_start = seconds(now_ms) + CLOCK_SKEW_SECONDS;
        if time("nbf").is_some_and(|at| at.is_none_or(|at| at > latest_start)) {
            return Err(SaslError::new("the token is not valid yet"));
        }
        let expiry = time("exp").flatten();
        let user = claims
            .get(&settings.principal_claim)
            .and_then(Value::as_str);
        let user = user.filter(|user| (1..=MAX_USER_BYTES).contains(&user.len()));
        let user = user.ok_or(SaslError::new(
            "the token has no user name in the claim that security.oauth.principal_claim names",
        ))?;
        let jwt = Self {
            algorithm,
            key_id: header.get("kid").and_then(key_id),
            message: message.to_owned(),
            signature: decode(signature).ok_or(MALFORMED)?,
            user: user.to_owned(),
            groups: groups(&claims, settings)?,
            expiry: expiry.ok_or(SaslError::new("the token lacks a valid exp claim"))?,
        };
        jwt.lifetime(now_ms).map(|_| jwt)
    }

    /// The time until the token expires; never zero.
    pub(super) fn lifetime(&self, now_ms: u64) -> Result<Duration, SaslError> {
        let left = self.expiry - seconds(now_ms);
        if left < 0.001 {
            return Err(SaslError::new("the token has expired"));
        }
        Ok(Duration::from_secs_f64(left.min(MAX_LIFETIME_SECONDS)))
    }
}

/// Checks who issued the token, and for whom.
fn check_parties(claims: &Map<String, Value>, settings: &OAuthSettings) -> Result<(), SaslError> {
    let issuers = strings(claims, "iss");
    let issuers = issuers.ok_or(SaslError::new("the token lacks a valid iss claim"))?;
    let mut expected = settings.issuer.iter().chain(&settings.issuer_aliases);
    if !expected.any(|name| issuers.contains(&&**name)) {
        return Err(SaslError::new(
            "the token's issuer is not security.oauth.issuer",
        ));
    }
    let audiences = strings(claims, &settings.audience_claim).ok_or(SaslError::new(
        "the token lacks a valid audience in the claim that security.oauth.audience_claim names",
    ))?;
    let mut expected = settings.audience.iter();
    if !expected.any(|name| audiences.contains(&&**name)) {
        return Err(SaslError::new(
            "the token's audience is not in security.oauth.audience",
        ));
    }
    Ok(())
}

/// Dropping a group could lift a denial, so a claim that cannot be used whole refuses the token.
fn groups(claims: &Map<String, Value>, settings: &OAuthSettings) -> Result<Vec<String>, SaslError> {
    let (mut object, Some(mut name)) = (claims, settings.groups_claim.as_deref()) else {
        return Ok(Vec::new());
    };
    // Dots lead into objects, unless a claim has them in its name.
    while !object.contains_key(name)
        && let Some((outer, inner)) = name.split_once('.')
        && let Some(nested) = object.get(outer).and_then(Value::as_object)
    {
        (object, name) = (nested, inner);
    }
    if object.get(name).is_none_or(Value::is_null) {
        return Ok(Vec::new());
    }
    let groups = strings(object, name).filter(|groups| groups.len() <= MAX_GROUPS);
    let groups = groups.ok_or(SaslError::new(
        "the claim that security.oauth.groups_claim names must be a text or a list of at most 1000",
    ))?;
    Ok(groups.into_iter().map(str::to_owned).collect())
}

/// The values of a claim that is a string or a list. Spaces separate scopes (RFC 8693).
fn strings<'a>(claims: &'a Map<String, Value>, name: &str) -> Option<Vec<&'a str>> {
    match claims.get(name)? {
        Value::String(text) if matches!(name, "scope" | "scp") => Some(text.split(' ').collect()),
        Value::String(text) => Some(vec![text]),
        Value::Array(items) => items.iter().map(Value::as_str).collect(),
        _ => None,
    }
}

fn seconds(ms: u64) -> f64 {
    Duration::from_millis(ms).as_secs_f64()
}

fn object(part: &str) -> Result<Map<String, Value>, SaslError> {
    serde_json::from_slice(&decode(part).ok_or(MALFORMED)?).map_err(|_| MALFORMED)
}

/// Some issuers number their keys.
pub(super) fn key_id(value: &Value) -> Option<String> {
    match value {
        Value::String(id) if !id.is_empty() => Some(id.clone()),
        Value::Number(id) => Some(id.to_string()),
        _ => None,
    }
}

/// Decodes base64url. Like Kafka, it also accepts padding, line breaks and the standard alphabet.
pub(super) fn decode(text: &str) -> Option<Vec<u8>> {
    let symbols = text.bytes().filter_map(|symbol| match symbol {
        b'+' => Some(b'-'),
        b'/' => Some(b'_'),
        b'=' | b'\r' | b'\n' | b' ' => None,
        other => Some(other),
    });
    BASE64_URL_SAFE_NO_PAD
        .decode(symbols.collect::<Vec<_>>())
        .ok()
}
