use std::io;
use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use base64::prelude::{BASE64_URL_SAFE_NO_PAD as BASE64, Engine};
use parking_lot::Mutex;
use ring::hmac;
use serde_json::{Value, json};
use sq_config::{OAuthSettings, Settings};
use sq_sim::{Clock, SystemClock};
use sq_util::testing::assert_limit;

use super::issuer::{KeySource, READ_PAUSE, RETRY_INTERVAL};
use super::jwt::{Jwt, MAX_GROUPS};
use super::keys::{KeySet, MAX_KEYS};
use super::testing::{SigningKey, token};
use super::{Issuer, KeyStatus, TokenError};
use crate::sasl::bearer::{ClientMessage, MAX_MESSAGE_BYTES};

const NOW: u64 = 1_800_000_000;
const PEER: IpAddr = IpAddr::V4(Ipv4Addr::LOCALHOST);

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
    let checked = Jwt::parse(token, &settings(), NOW * 1000).and_then(|jwt| {
        keys.verify(&jwt)?;
        let seconds = jwt.lifetime(NOW * 1000)?.as_secs_f64();
        Ok(format!("{} for {seconds}", jwt.user))
    });
    checked.unwrap_or_else(|error| error.to_string())
}

#[test]
fn groups_come_from_the_named_claim() {
    let groups = |claim: Option<&str>, changes: Value| {
        let settings = OAuthSettings {
            groups_claim: claim.map(str::to_owned),
            ..settings()
        };
        let token = SigningKey::new(1).sign(&claims(&changes));
        let jwt = Jwt::parse(&token, &settings, NOW * 1000);
        jwt.ok().map(|jwt| jwt.groups.join("|"))
    };
    assert_eq!(groups(None, json!({ "groups": ["a"] })).unwrap(), "");
    for (claim, changes, expected) in [
        ("g", json!({ "g": ["a", "b c"] }), Some("a|b c")),
        ("g", json!({ "g": "a b" }), Some("a b")),
        ("g", json!({}), Some("")),
        ("scope", json!({ "scope": "a b" }), Some("a|b")),
        ("r.roles", json!({ "r": { "roles": ["a"] } }), Some("a")),
        ("a.com/g", json!({ "a.com/g": ["a"] }), Some("a")),
        ("g", json!({ "g": ["a", 1] }), None),
        ("g", json!({ "g": vec!["a"; MAX_GROUPS + 1] }), None),
    ] {
        assert_eq!(groups(Some(claim), changes).as_deref(), expected, "{claim}");
    }
    assert_limit("Groups in a token", MAX_GROUPS);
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
}

#[test]
fn claims_of_common_issuers_are_accepted() {
    let key = SigningKey::new(1);
    let user = |(name, value): (&str, &str), changes: Value| {
        let mut loader = sq_config::Loader::default();
        loader.settings.security.oauth = settings();
        loader
            .set(&format!("security.oauth.{name}"), value)
            .unwrap();
        let token = key.sign(&claims(&changes));
        let parsed = Jwt::parse(&token, &loader.settings.security.oauth, NOW * 1000);
        parsed.map_or_else(|error| error.to_string(), |jwt| jwt.user)
    };
    let [by_client, by_scope] = ["client_id", "scope"].map(|name| ("audience_claim", name));
    for (setting, changes, expected) in [
        (
            ("principal_claim", "azp"),
            json!({ "azp": "billing" }),
            "billing",
        ),
        (
            ("issuer_aliases", "j, k"),
            json!({ "iss": "k" }),
            "checkout",
        ),
        (("issuer_aliases", "j, k"), json!({}), "checkout"),
        (
            ("issuer_aliases", "j"),
            json!({ "iss": "k" }),
            "issuer is not",
        ),
        (
            by_client,
            json!({ "aud": null, "client_id": "a" }),
            "checkout",
        ),
        (
            by_client,
            json!({ "aud": "x", "client_id": "a" }),
            "checkout",
        ),
        (by_client, json!({ "client_id": "x a" }), "audience is not"),
        (by_client, json!({}), "audience_claim"),
        (by_scope, json!({ "scope": "x a" }), "checkout"),
        (by_scope, json!({ "scope": "ab" }), "audience is not"),
    ] {
        let found = user(setting, changes.clone());
        assert!(found.contains(expected), "{changes}: {found}");
    }
}

/// Keys and tokens that OpenSSL made. One coordinate of each point starts with a zero byte.
const SIGNED: &str = include_str!("signed.json");

#[test]
fn keys_are_read_in_the_forms_that_issuers_publish() {
    use base64::prelude::{BASE64_STANDARD, BASE64_URL_SAFE};

    let forms: [fn(Vec<u8>) -> String; 5] = [
        |number| BASE64.encode(number),
        |number| BASE64_URL_SAFE.encode(number),
        |number| BASE64_STANDARD.encode(number) + "\n",
        |number| BASE64.encode([&[0], &*number].concat()),
        |number| BASE64.encode(number.strip_prefix(&[0]).unwrap_or(&number)),
    ];
    for case in serde_json::from_str::<Vec<Value>>(SIGNED).unwrap() {
        let token = case["token"].as_str().unwrap();
        let mut jwk = case["key"].clone();
        let read = forms.map(|form| {
            for name in ["n", "e", "x", "y"] {
                if let Some(number) = case["key"][name].as_str() {
                    jwk[name] = form(BASE64.decode(number).unwrap()).into();
                }
            }
            keys(std::slice::from_ref(&jwk)).unwrap()
        });
        assert!(
            read.iter()
                .all(|keys| format!("{keys:?}") == format!("{:?}", read[0]))
        );
        assert_eq!(check(&read[0], token), "checkout for 60", "{case}");
        let (_, signature) = token.rsplit_once('.').unwrap();
        let (header, _) = token.split_once('.').unwrap();
        let forged = BASE64.encode(claims(&json!({ "sub": "admin" })).to_string());
        let found = check(&read[0], &format!("{header}.{forged}.{signature}"));
        assert_eq!(found, "the token's signature is wrong");
    }
}

#[test]
fn unusual_members_of_a_key_set_or_a_header_are_ignored() {
    let key = SigningKey::new(1);
    let mut jwk = key.jwk();
    let more = json!({ "kid": 1, "alg": "Ed25519", "use": null, "x5c": "", "issuer": "i" });
    jwk.as_object_mut()
        .unwrap()
        .extend(more.as_object().unwrap().clone());
    let document = format!("\u{feff}{}", json!({ "keys": [jwk] }));
    let keys = KeySet::parse(document.as_bytes()).unwrap();
    let header = json!({ "alg": "EdDSA", "kid": "1", "typ": "at+jwt", "ver": 1, "jwk": {} });
    let token = key.sign_with(&header, &claims(&json!({})));
    assert_eq!(check(&keys, &format!("{token}==")), "checkout for 60");
    let error = KeySet::parse(br#"{"jwks_uri": "https://i"}"#).unwrap_err();
    assert!(error.to_string().contains("discovery document"));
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
        (with_hmac("s", b"secret"), "algorithm is not"),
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

fn start(source: impl KeySource + 'static) -> Arc<Issuer> {
    let clock: Arc<dyn Clock> = Arc::new(SystemClock);
    Issuer::with_source(&settings(), Box::new(source), &clock)
}

/// Checks a token of the key with this number.
async fn verify(issuer: &Issuer, number: u8) -> Result<(), TokenError> {
    let token = SigningKey::new(number).sign(&claims(&json!({ "exp": 1e11 })));
    issuer.verify(&token, PEER).await.map(drop)
}

#[tokio::test(start_paused = true)]
async fn keys_rotate_and_outlast_an_outage() {
    let source = Source::default();
    let issuer = &start(source.clone());
    let status = |keys, is_failing| KeyStatus { keys, is_failing };
    assert_eq!(verify(issuer, 1).await, Err(TokenError::NoKeys));
    source.0.lock().0 = 1;
    SystemClock.sleep(2 * RETRY_INTERVAL).await;
    assert_eq!(issuer.status(), status(1, false));

    source.0.lock().0 = 2;
    assert_eq!(verify(issuer, 2).await, Ok(()));
    assert!(matches!(
        verify(issuer, 1).await,
        Err(TokenError::Invalid(_))
    ));

    // During an outage, nothing shows that an unknown key is wrong.
    source.0.lock().0 = 0;
    assert_eq!(verify(issuer, 3).await, Err(TokenError::NoKeys));
    assert_eq!(
        (verify(issuer, 2).await, issuer.status()),
        (Ok(()), status(1, true))
    );

    // A withdrawn key goes without a token of its successor.
    source.0.lock().0 = 3;
    SystemClock.sleep(2 * RETRY_INTERVAL).await;
    assert!(verify(issuer, 2).await.is_err());
}

#[tokio::test(start_paused = true)]
async fn unknown_keys_get_no_token_of_a_new_key_refused() {
    let source = Source(Arc::new(Mutex::new((1, 0))));
    let issuer = start(source.clone());
    assert_eq!(verify(&issuer, 1).await, Ok(()));
    let mut flood = tokio::task::JoinSet::new();
    for number in 3..50 {
        let issuer = Arc::clone(&issuer);
        flood.spawn(async move { verify(&issuer, number).await });
    }
    let refusals = flood.join_all().await;
    assert!(
        refusals
            .iter()
            .all(|r| matches!(r, Err(TokenError::Invalid(_))))
    );
    assert_eq!(source.0.lock().1, 2);

    source.0.lock().0 = 2;
    let began = SystemClock.now();
    assert_eq!(verify(&issuer, 2).await, Ok(()));
    assert_eq!((SystemClock.now() - began).as_secs(), READ_PAUSE.as_secs());

    // No key could make another issuer's token valid.
    let foreign = SigningKey::new(9).sign(&claims(&json!({ "iss": "x", "exp": 1e11 })));
    assert!(issuer.verify(&foreign, PEER).await.is_err());
    SystemClock.sleep(RETRY_INTERVAL).await;
    assert_eq!(source.0.lock().1, 3);
}

#[async_trait]
impl KeySource for Arc<Mutex<Vec<Value>>> {
    async fn read(&self) -> io::Result<KeySet> {
        keys(&self.lock())
    }
}

#[tokio::test(start_paused = true)]
async fn a_valid_set_without_a_usable_key_withdraws_the_old_keys() {
    let unsupported = json!({ "kty": "EC", "crv": "secp256k1", "x": "AA", "y": "AA" });
    let too_many = vec![SigningKey::new(2).jwk(); MAX_KEYS + 1];
    for (successor, usable) in [(vec![], 0), (vec![unsupported], 0), (too_many, MAX_KEYS)] {
        let key = SigningKey::new(1);
        let listed = Arc::new(Mutex::new(vec![key.jwk()]));
        let issuer = &start(listed.clone());
        assert_eq!(verify(issuer, 1).await, Ok(()));

        *listed.lock() = successor;
        SystemClock.sleep(Duration::from_mins(61)).await;
        assert!(matches!(
            verify(issuer, 1).await,
            Err(TokenError::Invalid(_))
        ));
        let status = issuer.status();
        assert_eq!((status.keys, status.is_failing), (usable, true));

        *listed.lock() = vec![key.jwk()];
        SystemClock.sleep(2 * RETRY_INTERVAL).await;
        assert!(!issuer.status().is_failing);
        assert_eq!(verify(issuer, 1).await, Ok(()));
    }
}

#[test]
fn limits_match_the_manual() {
    assert_limit("OAUTHBEARER message, bytes", MAX_MESSAGE_BYTES);
    assert_limit("Keys of an OAuth issuer", MAX_KEYS);
    let most = keys(&vec![SigningKey::new(1).jwk(); MAX_KEYS]).unwrap();
    assert_eq!(most.problem(), None);
}
