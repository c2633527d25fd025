//! OAUTHBEARER on a real process, with an issuer on loopback.

use std::sync::Arc;
use std::time::Duration;

use axum::extract::State;
use axum::http::{HeaderMap, StatusCode};
use axum::routing::{get, post};
use axum::{Json, Router};
use parking_lot::Mutex;
use serde_json::{Value, json};
use sq_security::oauth::testing::SigningKey;
use sq_security::sasl::bearer::{ACKNOWLEDGEMENT, ClientMessage};
use sq_sim::{Clock, SystemClock};
use tokio::net::TcpListener;

use super::*;
use crate::support::{METADATA, block_on, eventually, metadata};

/// The key that the issuer signs with, or `None` during an outage.
type Key = Arc<Mutex<Option<u8>>>;

struct Issuer {
    url: String,
    key: Key,
}

fn token(key: u8, user: &str, seconds: u64) -> String {
    let expiry = SystemClock.wall_ms() / 1000 + seconds;
    SigningKey::new(key).sign(&json!({ "iss": "idp", "aud": "sq", "sub": user, "exp": expiry }))
}

impl Issuer {
    /// Its only client is `checkout`, whose secret is `s3cret`.
    async fn start(key: Option<u8>) -> Self {
        let keys = async |State(key): State<Key>| {
            let key = key.lock().ok_or(StatusCode::SERVICE_UNAVAILABLE)?;
            Ok::<_, StatusCode>(Json(json!({ "keys": [SigningKey::new(key).jwk()] })))
        };
        let tokens = async |State(key): State<Key>, headers: HeaderMap, form: String| {
            assert!(form.starts_with("grant_type=client_credentials"));
            let is_known = headers["authorization"] == "Basic Y2hlY2tvdXQ6czNjcmV0";
            let key = key
                .lock()
                .filter(|_| is_known)
                .ok_or(StatusCode::UNAUTHORIZED)?;
            let token = token(key, "checkout", 600);
            Ok::<_, StatusCode>(Json(json!({ "access_token": token, "expires_in": 600 })))
        };
        let (key, listener) = (
            Key::new(key.into()),
            TcpListener::bind("127.0.0.1:0").await.unwrap(),
        );
        let routes = Router::new()
            .route("/keys", get(keys))
            .route("/token", post(tokens));
        let url = format!("http://{}", listener.local_addr().unwrap());
        tokio::spawn(axum::serve(listener, routes.with_state(Arc::clone(&key))).into_future());
        Self { url, key }
    }

    /// Restarts a broker so that it trusts this issuer.
    fn trusted_by(&self, broker: Secured, more: &[&str]) -> Secured {
        let url = format!("--set=security.oauth.jwks_url={}/keys", self.url);
        let flags = [
            "--set=security.oauth.issuer=idp",
            "--set=security.oauth.audience=sq",
            "--set=security.oauth.jwks_refresh_ms=1s",
            "--set=security.super_users=User:root",
            &url,
        ];
        broker.kill_and_restart(&[&flags, more].concat())
    }
}

/// Returns the session's lifetime in milliseconds, or the error message.
async fn present(client: &mut Client, token: &str) -> Result<i64, String> {
    let mechanism = message!(SaslHandshakeRequest {
        mechanism: "OAUTHBEARER".into()
    });
    assert_eq!(client.call(1, &mechanism).await.error_code, 0);
    let message = message!(SaslAuthenticateRequest {
        auth_bytes: ClientMessage::encode(token).into()
    });
    client.send(2, &message).await;
    if client.stream.peek(&mut [0]).await.unwrap_or(0) == 0 {
        return Err("closed".into());
    }
    let (_, mut response) = client
        .receive::<kafka_protocol::messages::SaslAuthenticateRequest>(2)
        .await;
    if !response.auth_bytes.is_empty() {
        response = send_token(client, ACKNOWLEDGEMENT).await;
    }
    match response.error_message.filter(|_| response.error_code != 0) {
        Some(message) => Err(message.to_string()),
        None => Ok(response.session_lifetime_ms),
    }
}

async fn log_in(broker: &Secured, token: &str) -> Result<Client, String> {
    let mut client = broker.connect().await;
    present(&mut client, token).await.map(|_| client)
}

/// Every JWT of these tests starts with it.
fn assert_no_token_in_log(broker: &Secured) {
    let log = fs::read_to_string(broker.dir.path().join("log")).unwrap();
    assert!(log.contains("logged in") && !log.contains("eyJ"));
}

#[test]
fn a_token_gets_its_users_acls_and_never_a_super_users_rights() {
    block_on(async {
        let (broker, issuer) = (Secured::start().await, Issuer::start(Some(1)).await);
        broker.allow("--consumer --topic t --group g");
        let broker = issuer.trusted_by(broker, &[]);
        let mut client = log_in(&broker, &token(1, "checkout", 600)).await.unwrap();
        assert_eq!(client.describe("t").await.error_code, 0);
        assert_eq!(client.describe("hidden").await.error_code, 29);
        for user in ["admin", "root", "ANONYMOUS", "*"] {
            let error = log_in(&broker, &token(1, user, 600)).await.err().unwrap();
            assert!(error.contains("user"), "{user}: {error}");
        }
        let error = log_in(&broker, &token(1, "checkout", 0))
            .await
            .err()
            .unwrap();
        assert!(error.contains("expired"), "{error}");
        assert_no_token_in_log(&broker);

        let broker = issuer.trusted_by(broker, &["--set=security.oauth.allow_super_users=true"]);
        let mut root = log_in(&broker, &token(1, "root", 600)).await.unwrap();
        assert_eq!(root.describe("hidden").await.error_code, 0);
        assert!(log_in(&broker, &token(1, "admin", 600)).await.is_err());
    });
}

#[test]
fn a_tokens_groups_are_principals_until_its_next_login() {
    block_on(async {
        let (broker, issuer) = (Secured::start().await, Issuer::start(Some(1)).await);
        for rule in ["allow-principal Group:pay", "deny-principal group:left"] {
            let line = format!("acl add --{rule} --operation describe --topic t");
            broker.sq(&line, "").unwrap();
        }
        let broker = issuer.trusted_by(broker, &["--set=security.oauth.groups_claim=teams"]);
        let (mut client, expiry) = (broker.connect().await, SystemClock.wall_ms() / 1000 + 600);
        for (teams, expected) in [
            ("pay", 0),
            ("other", 29),
            ("other pay", 0),
            ("pay left", 29),
        ] {
            let teams: Vec<_> = teams.split(' ').collect();
            let claims =
                json!({ "iss": "idp", "aud": "sq", "sub": "u", "exp": expiry, "teams": teams });
            present(&mut client, &SigningKey::new(1).sign(&claims))
                .await
                .unwrap();
            assert_eq!(client.describe("t").await.error_code, expected, "{teams:?}");
            assert_eq!(client.describe("hidden").await.error_code, 29);
        }
    });
}

#[test]
fn a_session_ends_with_its_token_unless_it_is_renewed() {
    block_on(async {
        let issuer = Issuer::start(Some(1)).await;
        let broker = issuer.trusted_by(Secured::start().await, &[]);
        // On a slow machine, a short token may expire before it is checked.
        for seconds in [2, 8, 32] {
            let short = token(1, "checkout", seconds);
            let (Ok(mut expiring), Ok(mut renewed)) =
                (log_in(&broker, &short).await, log_in(&broker, &short).await)
            else {
                continue;
            };
            let lifetime_ms = present(&mut renewed, &token(1, "checkout", 600)).await;
            assert!(lifetime_ms.is_ok_and(|ms| (500_000..=600_000).contains(&ms)));
            SystemClock.sleep(Duration::from_secs(seconds)).await;
            expiring.send(METADATA, &metadata(None)).await;
            assert_eq!(expiring.receive_frame().await, None);
            assert_eq!(renewed.describe("t").await.error_code, 29);
            let error = present(&mut renewed, &token(1, "other", 600))
                .await
                .unwrap_err();
            return assert!(error.contains("same user"), "{error}");
        }
        panic!("no login succeeded");
    });
}

#[test]
fn keys_rotate_and_an_outage_stops_neither_a_start_nor_a_session() {
    block_on(async {
        let issuer = Issuer::start(None).await;
        let broker = issuer.trusted_by(Secured::start().await, &[]);
        let [old, new] = [1, 2].map(|key| token(key, "checkout", 600));
        assert_eq!(log_in(&broker, &old).await.err().unwrap(), "closed");
        broker.sq("topic list", "").unwrap();
        let accepts = async |token| log_in(&broker, token).await.is_ok();
        *issuer.key.lock() = Some(1);
        eventually("the keys are read", async || accepts(&old).await).await;
        let mut client = log_in(&broker, &old).await.unwrap();
        *issuer.key.lock() = Some(2);
        eventually("the new key is read", async || accepts(&new).await).await;
        *issuer.key.lock() = None;
        assert!(!accepts(&old).await && accepts(&new).await);
        assert_eq!(client.describe("t").await.error_code, 29);
        assert_no_token_in_log(&broker);
    });
}

#[test]
fn commands_and_a_mirror_log_in_with_client_credentials() {
    block_on(async {
        let (source, issuer) = (Secured::start().await, Issuer::start(Some(1)).await);
        source.allow("--topic t --operation all");
        let source = issuer.trusted_by(source, &[]);
        let (secret, file) = (
            source.dir.path().join("secret"),
            source.dir.path().join("properties"),
        );
        let produce = |text| {
            fs::write(&secret, text).unwrap();
            let line = format!(
                "produce t --oauth-token-url {}/token --sasl-username checkout --sasl-password-file {}",
                issuer.url,
                secret.display()
            );
            commands::sq(source.process.address, &line, "a\n")
        };
        let error = produce("not-the-secret").unwrap_err();
        assert!(
            error.contains("401") && !error.contains("not-the-secret"),
            "{error}"
        );
        produce("s3cret\n").unwrap();

        let properties = format!(
            "bootstrap.servers={}\nsecurity.protocol=SASL_PLAINTEXT\nsasl.mechanism=OAUTHBEARER\n\
             sasl.oauthbearer.token.endpoint.url={}/token\n\
             sasl.jaas.config=OAuthBearerLoginModule required clientId=\"checkout\" clientSecret=\"s3cret\";",
            source.process.address, issuer.url
        );
        fs::write(&file, properties).unwrap();
        let target = Secured::run(TempDir::new().unwrap(), &[]);
        target
            .sq(
                &format!("mirror create old --source-config {}", file.display()),
                "",
            )
            .unwrap();
        eventually("the record is copied", async || {
            let status = target.sq("mirror status old --json", "").unwrap();
            serde_json::from_str::<Value>(&status).unwrap()["totals"]["lag_records"] == 0
        })
        .await;
        assert_eq!(target.sq("consume t", "").unwrap(), "a\n");
        assert_no_token_in_log(&source);
        assert_no_token_in_log(&target);
    });
}

/// Its keys are behind a token, as in Kubernetes. Its tokens need an audience, as in Auth0, and have
/// none, as in Cognito.
async fn start_demanding_issuer() -> String {
    let keys = async |headers: HeaderMap| {
        let accepted = headers["accept"].to_str().unwrap();
        assert!(accepted.contains("application/jwk-set+json"));
        assert!(headers.contains_key("user-agent"));
        assert_eq!(headers["authorization"], "Bearer reader");
        Json(json!({ "keys": [SigningKey::new(1).jwk()] }))
    };
    let is_busy = Arc::new(Mutex::new(true));
    let tokens = move |headers: HeaderMap, form: String| async move {
        assert!(headers.contains_key("user-agent"));
        // app:a%2Bb
        assert_eq!(headers["authorization"], "Basic YXBwOmElMkJi");
        assert_eq!(form, "grant_type=client_credentials&audience=urn%3Asq");
        if std::mem::take(&mut *is_busy.lock()) {
            return Err(StatusCode::SERVICE_UNAVAILABLE);
        }
        Ok(Json(json!({ "access_token": token_without_audience() })))
    };
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    let routes = Router::new().route("/keys", get(keys));
    tokio::spawn(axum::serve(listener, routes.route("/token", post(tokens))).into_future());
    url
}

fn token_without_audience() -> String {
    SigningKey::new(1).sign(&json!({ "iss": "idp", "client_id": "sq", "sub": "app", "exp": 1e11 }))
}

#[test]
fn a_demanding_issuer_gets_the_headers_and_fields_that_it_needs() {
    block_on(async {
        let (url, dir) = (start_demanding_issuer().await, TempDir::new().unwrap());
        let [file, saved] = ["properties", "token"].map(|name| dir.path().join(name));
        fs::write(dir.path().join("reader"), "reader\n").unwrap();
        fs::write(&saved, token_without_audience()).unwrap();
        let flags = [
            "--set=security.oauth.issuer=idp",
            "--set=security.oauth.audience=sq",
            "--set=security.oauth.audience_claim=client_id",
            "--set=security.oauth.jwks_token_file=reader",
            &format!("--set=security.oauth.jwks_url={url}/keys"),
        ];
        let broker = Secured::run(dir, &flags);
        let from_endpoint = format!(
            "{url}/token\nsasl.oauthbearer.header.urlencode=true\nsasl.oauthbearer.param.audience=urn:sq\n\
             sasl.jaas.config=M required clientId='app' clientSecret='a+b' extension_pool='p';"
        );
        for rest in [from_endpoint, format!("file://{}", saved.display())] {
            fs::write(&file, format!("sasl.oauthbearer.token.endpoint.url={rest}")).unwrap();
            let line = format!("topic list --command-config {}", file.display());
            commands::sq(broker.process.address, &line, "").unwrap();
        }
        assert_no_token_in_log(&broker);
    });
}
