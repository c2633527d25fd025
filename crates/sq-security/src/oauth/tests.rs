use std::io;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use base64::prelude::{BASE64_URL_SAFE_NO_PAD as BASE64, Engine};
use parking_lot::Mutex;
use ring::hmac;
use serde_json::{Value, json};
use sq_config::{OAuthSettings, Settings};
use sq_sim::{Clock, VirtualClock};
use sq_util::testing::{assert_limit, block_on, pass};

use super::issuer::{KeySource, RETRY_INTERVAL};
use super::keys::{KeySet, MAX_KEYS};
use super::testing::{SigningKey, token};
use super::{Issuer, KeyStatus, TokenError};
use crate::sasl::bearer::{ClientMessage, MAX_MESSAGE_BYTES};

const NOW: u64 = 1_800_000_000;

fn settings() -> OAuthSettings {
    let text = "security.oauth = { issuer = 'i', audience = 'a, b', jwks_url = 'https://i' }";
    Settings::from_toml(text).unwrap().security.oauth
}

fn keys(listed: &[Value]) -> io::Result<KeySet> {
    KeySet::parse(json!({ "keys": listed }).to_string().as_bytes())
}

/// Valid claims with these changes. Null removes a claim.
fn claims(changes: &Value) -> Value {
    let mut claims = json!({ "iss": "i", "aud": "b", "sub": "checkout", "exp": NOW + 60 });
    let all = claims.as_object_mut().unwrap();
    all.extend(changes.as_object().unwrap().clone());
    all.retain(|_, value| !value.is_null());
    claims
}

/// The user and the seconds left, or the reason for the refusal.
fn check(keys: &KeySet, token: &str) -> String {
    match keys.check(token, &settings(), NOW * 1000) {
        Ok((user, lifetime)) => format!("{user} for {}", lifetime.as_secs_f64()),
        Err(error) => error.to_string(),
    }
}

#[test]
fn every_claim_is_checked() {
    let key = SigningKey::new(1);
    let keys = keys(&[key.jwk()]).unwrap();
    for (changes, expected) in [
        (json!({}), "checkout for 60"),
        (json!({ "aud": ["x", "a"] }), "checkout for 60"),
        (json!({ "exp": 1_800_000_000.5 }), "checkout for 0.5"),
        (json!({ "exp": 1e18 }), "checkout for 315360000"),
        (json!({ "nbf": NOW + 30 }), "checkout for 60"),
        (json!({ "nbf": NOW + 31 }), "not valid yet"),
        (json!({ "nbf": "0" }), "not valid yet"),
        (json!({ "exp": NOW }), "has expired"),
        (json!({ "exp": null }), "lacks a valid"),
        (json!({ "exp": "9999999999" }), "lacks a valid"),
        (json!({ "iss": null }), "lacks a valid"),
        (json!({ "iss": "i/" }), "issuer is not"),
        (json!({ "aud": null }), "lacks a valid"),
        (json!({ "aud": 5 }), "lacks a valid"),
        (json!({ "aud": "ab" }), "audience is not"),
        (json!({ "aud": [] }), "audience is not"),
        (json!({ "sub": null }), "no user name"),
        (json!({ "sub": "" }), "no user name"),
        (json!({ "sub": "x".repeat(4097) }), "no user name"),
    ] {
        let found = check(&keys, &key.sign(&claims(&changes)));
        assert!(found.contains(expected), "{changes}: {found}");
    }
    let mut settings = settings();
    settings.principal_claim = "azp".into();
    let token = key.sign(&claims(&json!({ "azp": "billing" })));
    assert_eq!(keys.check(&token, &settings, 0).unwrap().0, "billing");
}

#[test]
fn only_a_listed_key_with_its_own_algorithm_signs() {
    let [first, second, other] = [1, 2, 3].map(SigningKey::new);
    let secret = json!({ "kty": "oct", "kid": "s", "k": BASE64.encode("secret") });
    let mut encrypting = other.jwk();
    encrypting["use"] = "enc".into();
    let listed = [first.jwk(), second.jwk(), secret, encrypting, json!(5)];
    let (keys, valid) = (keys(&listed).unwrap(), claims(&json!({})));
    let with_hmac = |kid: &str, secret: &[u8]| {
        let key = hmac::Key::new(hmac::HMAC_SHA256, secret);
        let header = json!({ "alg": "HS256", "kid": kid });
        token(&header, &valid, |m| hmac::sign(&key, m).as_ref().into())
    };
    let public = BASE64.decode(first.jwk()["x"].as_str().unwrap()).unwrap();
    let signed = |key: &SigningKey, header: Value| key.sign_with(&header, &valid);
    let good = first.sign(&valid);
    let (message, signature) = good.rsplit_once('.').unwrap();
    let forged = first.sign(&claims(&json!({ "sub": "admin" })));
    let forged = forged.rsplit_once('.').unwrap().0;
    for (token, expected) in [
        (signed(&second, json!({ "alg": "EdDSA" })), "checkout for"),
        (other.sign(&valid), "no key with"),
        (
            signed(&other, json!({ "alg": "EdDSA", "jwk": other.jwk() })),
            "signature is wrong",
        ),
        (
            signed(&second, json!({ "alg": "EdDSA", "kid": "1" })),
            "signature is wrong",
        ),
        (format!("{forged}.{signature}"), "signature is wrong"),
        (format!("{message}."), "signature is wrong"),
        (
            signed(&first, json!({ "alg": "ES256", "kid": "1" })),
            "algorithm is not",
        ),
        (with_hmac("1", &public), "algorithm is not"),
        (with_hmac("s", b"secret"), "no key with"),
        (
            token(&json!({ "alg": "none" }), &valid, |_| vec![]),
            "not a JWT",
        ),
        (
            signed(&first, json!({ "alg": "EdDSA", "crit": ["x"], "x": 1 })),
            "critical",
        ),
        ("a.b".to_owned(), "not a JWT"),
    ] {
        let found = check(&keys, &token);
        assert!(found.contains(expected), "{token}: {found}");
    }
}

#[test]
fn a_first_message_is_parsed_or_refused() {
    let parse = |text: &str| {
        let message = text.replace('|', "\x01");
        let parsed = ClientMessage::parse(message.as_bytes()).ok()?;
        parsed.check_user("a,b").ok()?;
        Some(parsed.token.to_owned())
    };
    for valid in [
        "n,,|auth=Bearer t||",
        "n,a=a=2Cb,|host=h|auth=bearer  t|cluster=x||",
    ] {
        assert_eq!(parse(valid).as_deref(), Some("t"), "{valid}");
    }
    for invalid in [
        "",
        "|",
        "n,,|auth=Bearer t|",
        "n,,|auth=Basic t||",
        "n,,|host=h||",
        "p=tls-unique,,|auth=Bearer t||",
        "n,a=admin,|auth=Bearer t||",
    ] {
        assert_eq!(parse(invalid), None, "{invalid}");
    }
}

/// The number of its key, 0 for an outage, and the count of reads.
#[derive(Clone, Default)]
struct Source(Arc<Mutex<(u8, u32)>>);

#[async_trait]
impl KeySource for Source {
    async fn read(&self) -> io::Result<KeySet> {
        let mut state = self.0.lock();
        state.1 += 1;
        match state.0 {
            0 => Err(io::Error::other("down")),
            number => keys(&[SigningKey::new(number).jwk()]),
        }
    }
}

#[test]
fn keys_rotate_and_outlast_an_outage() {
    block_on(async {
        let (source, clock) = (Source::default(), VirtualClock::new());
        let shared: Arc<dyn Clock> = Arc::new(clock.clone());
        let issuer = Issuer::with_source(&settings(), Box::new(source.clone()), &shared);
        let verify = async |number| {
            let token = SigningKey::new(number).sign(&claims(&json!({ "exp": 1e11 })));
            issuer.verify(&token).await.map(drop)
        };
        let status = |keys, is_failing| KeyStatus { keys, is_failing };
        assert_eq!(verify(1).await, Err(TokenError::NoKeys));
        source.0.lock().0 = 1;
        pass(&clock, 2 * RETRY_INTERVAL).await;
        assert_eq!(issuer.status(), status(1, false));

        // A new key works at once, and a flood of unknown ones causes no further read.
        *source.0.lock() = (2, 0);
        assert_eq!(verify(2).await, Ok(()));
        for number in 3..50 {
            assert!(matches!(verify(number).await, Err(TokenError::Invalid(_))));
        }
        assert_eq!((verify(1).await.is_err(), source.0.lock().1), (true, 1));

        source.0.lock().0 = 0;
        clock.advance(Duration::from_hours(1));
        pass(&clock, Duration::from_secs(1)).await;
        assert_eq!(
            (verify(2).await, issuer.status()),
            (Ok(()), status(1, true))
        );

        // A withdrawn key goes without a token of its successor.
        source.0.lock().0 = 3;
        pass(&clock, 2 * RETRY_INTERVAL).await;
        assert!(verify(2).await.is_err());
    });
}

#[async_trait]
impl KeySource for Arc<Mutex<Vec<Value>>> {
    async fn read(&self) -> io::Result<KeySet> {
        keys(&self.lock())
    }
}

#[test]
fn a_valid_set_without_a_usable_key_withdraws_the_old_keys() {
    let unsupported = json!({ "kty": "EC", "crv": "P-521", "x": "AA", "y": "AA" });
    let too_many = vec![SigningKey::new(2).jwk(); MAX_KEYS + 1];
    for (successor, usable) in [(vec![], 0), (vec![unsupported], 0), (too_many, MAX_KEYS)] {
        block_on(async {
            let (key, clock) = (SigningKey::new(1), VirtualClock::new());
            let listed = Arc::new(Mutex::new(vec![key.jwk()]));
            let shared: Arc<dyn Clock> = Arc::new(clock.clone());
            let issuer = Issuer::with_source(&settings(), Box::new(listed.clone()), &shared);
            let token = key.sign(&claims(&json!({ "exp": 1e11 })));
            assert!(issuer.verify(&token).await.is_ok());

            *listed.lock() = successor;
            clock.advance(Duration::from_hours(1));
            pass(&clock, Duration::from_secs(1)).await;
            let refused = issuer.verify(&token).await;
            assert!(matches!(refused, Err(TokenError::Invalid(_))));
            let status = issuer.status();
            assert_eq!((status.keys, status.is_failing), (usable, true));

            *listed.lock() = vec![key.jwk()];
            pass(&clock, 2 * RETRY_INTERVAL).await;
            assert!(!issuer.status().is_failing);
            assert!(issuer.verify(&token).await.is_ok());
        });
    }
}

#[test]
fn limits_match_the_manual() {
    assert_limit("OAUTHBEARER message, bytes", MAX_MESSAGE_BYTES);
    assert_limit("Keys of an OAuth issuer", MAX_KEYS);
    let most = keys(&vec![SigningKey::new(1).jwk(); MAX_KEYS]).unwrap();
    assert_eq!(most.problem(), None);
}
