use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use serde_json::{Value, json};
use sq_config::Secret;
use sq_sim::{InMemoryFileSystem, VirtualClock};
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpListener;

use super::assert_fails;
use crate::error::Result;
use crate::{Registry, Settings, redact_url};

/// A status with any headers after it, and a body.
type Response = (String, Value);

#[derive(Default)]
struct Server {
    url: String,
    requests: Mutex<Vec<String>>,
    hangs: AtomicBool,
    clock: Arc<VirtualClock>,
}

impl Server {
    async fn start(respond: impl Fn(&str) -> Response + Send + 'static) -> Arc<Self> {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        let handle = Arc::new(Self {
            url,
            ..Self::default()
        });
        let server = Arc::clone(&handle);
        tokio::spawn(async move {
            loop {
                let (mut stream, mut head) = (
                    BufReader::new(listener.accept().await.unwrap().0),
                    String::new(),
                );
                while stream.read_line(&mut head).await.unwrap() > 2 {}
                let (status, body) = respond(head.split(' ').nth(1).unwrap());
                server.requests.lock().push(head);
                if server.hangs.load(Ordering::Relaxed) {
                    server.clock.advance_to_next().unwrap();
                    drop(stream.fill_buf().await);
                } else {
                    let response = format!("HTTP/1.1 {status}\r\nconnection: close\r\n\r\n{body}");
                    drop(stream.write_all(response.as_bytes()).await);
                }
            }
        });
        handle
    }

    async fn client(&self) -> Registry {
        self.client_of(self.url.clone(), None).await.unwrap()
    }

    async fn client_of(&self, url: String, token: Option<Secret>) -> Result<Registry> {
        let settings = Settings {
            url,
            token,
            ..Settings::default()
        };
        Registry::new(settings, &InMemoryFileSystem::new(1), self.clock.clone()).await
    }

    fn count(&self) -> usize {
        self.requests.lock().len()
    }
}

fn found(schema: &str, references: &[&str]) -> Response {
    let references: Vec<_> = references
        .iter()
        .map(|name| json!({"name": name, "subject": name, "version": 1}))
        .collect();
    (
        "200 OK".into(),
        json!({"schema": schema, "id": 1, "subject": "s", "references": references}),
    )
}

fn only_one(path: &str) -> Response {
    if path.split('?').next().unwrap().ends_with("/1") {
        found(r#""int""#, &[])
    } else {
        ("404 Not Found".into(), Value::Null)
    }
}

async fn read(registry: &Registry, id: u32) -> Result<String> {
    read_from(registry, id, "t-value").await
}

async fn read_from(registry: &Registry, id: u32, subject: &str) -> Result<String> {
    let record = [[0].as_slice(), &id.to_be_bytes(), &[0]].concat();
    Ok(registry.decode(&record, None, subject).await.unwrap()?.json)
}

#[tokio::test]
async fn references_are_fetched_once() {
    let server = Server::start(|path| {
        let (name, uses): (_, &[_]) = match path.split('/').nth(2).unwrap() {
            name @ ("B" | "C") => (name, &["D"]),
            "D" => ("D", &["A"]),
            _ => ("A", &["B", "C"]),
        };
        let union = [["null"].as_slice(), uses].concat();
        found(
            &json!({"type": "record", "name": name, "fields": [{"name": "n", "type": union}]})
                .to_string(),
            uses,
        )
    })
    .await;
    let registry = server.client().await;
    let (first, second) = tokio::join!(read(&registry, 1), read(&registry, 1));
    assert_eq!([first.unwrap(), second.unwrap()], [r#"{"n":null}"#; 2]);
    assert_eq!(server.count(), 5);
    let codec = registry.subject("A", None, None).await.unwrap();
    assert_eq!(
        codec
            .encode(br#"{"n":{"C":{"n":{"n":null}}}}"#, None)
            .unwrap(),
        [0, 0, 0, 0, 1, 4, 2, 0]
    );
}

fn symbol(name: &str) -> Response {
    let schema = json!({"type": "enum", "name": "C", "symbols": [name]});
    found(&schema.to_string(), &[])
}

#[tokio::test]
async fn the_first_reference_of_a_name_counts_depth_first() {
    let server = Server::start(|path| match path.split('?').next().unwrap() {
        "/subjects/B/versions/1" => found(r#"{"type": "fixed", "name": "B", "size": 1}"#, &["C"]),
        "/subjects/C/versions/1" => symbol("DEEP"),
        "/subjects/C/versions/2" => symbol("NEAR"),
        _ => {
            let (status, mut body) = found(r#""C""#, &["B", "C"]);
            body["references"][1]["version"] = 2.into();
            (status, body)
        }
    })
    .await;
    assert_eq!(read(&server.client().await, 1).await.unwrap(), r#""DEEP""#);
}

#[tokio::test]
async fn a_guid_has_the_context_that_the_registry_lists() {
    for (contexts, subject, expected) in [
        (&[".eu"][..], "other-value", Some(r#""EUR""#)),
        (&["."], "eu-value", Some(r#""USD""#)),
        (&[".", ".eu"], "eu-value", Some(r#""EUR""#)),
        (&[".", ".eu"], "other-value", None),
    ] {
        let server = Server::start(move |path| match path.split('?').next().unwrap() {
            "/subjects/c/versions/1" => symbol("USD"),
            "/subjects/:.eu:c/versions/1" | "/subjects/:.eu:eu-value/versions/latest" => {
                symbol("EUR")
            }
            _ if path.ends_with("/ids") => {
                let ids = contexts
                    .iter()
                    .map(|name| json!({"context": name, "id": 1}));
                ("200 OK".into(), ids.collect())
            }
            _ if path.starts_with("/schemas/guids/") => {
                let (status, mut body) = found(r#""C""#, &["c"]);
                body["subject"].take();
                (status, body)
            }
            _ => ("404 Not Found".into(), Value::Null),
        });
        let registry = server.await.client().await;
        let decoded = registry.decode(&[0], Some(&[1; 17]), subject).await;
        let json = decoded.unwrap().ok().map(|decoded| decoded.json);
        assert_eq!(json.as_deref(), expected, "{contexts:?} {subject}");
    }
}

#[tokio::test]
async fn ids_and_references_keep_their_context() {
    let server = Server::start(|path| {
        let currency = |symbol: &str| {
            found(
                &json!({"type": "enum", "name": "C", "symbols": [symbol]}).to_string(),
                &[],
            )
        };
        let root = |subject: Option<&str>, reference: &str| {
            let (status, mut body) = found(r#""C""#, &[reference]);
            body["subject"] = json!(subject);
            (status, body)
        };
        match path
            .trim_end_matches("deleted=true")
            .trim_end_matches(['?', '&'])
        {
            "/schemas/ids/1?subject=us-value" | "/schemas/ids/1" => root(Some("us-value"), "c"),
            "/schemas/ids/1?subject=eu-value" => root(Some(":.eu:eu-value"), "c"),
            "/schemas/ids/1?subject=mixed-key" => root(Some(":.eu:mixed-key"), ":.:c"),
            "/schemas/ids/1?subject=old-value" | "/subjects/:.eu:eu-value/versions/latest" => {
                root(None, "c")
            }
            "/schemas/ids/1/versions?subject=old-value" => {
                ("200 OK".into(), json!([{"subject": ":.eu:old-value"}]))
            }
            "/subjects/c/versions/1" | "/subjects/:.:c/versions/1" => currency("USD"),
            "/subjects/:.eu:c/versions/1" => currency("EUR"),
            _ if path.starts_with("/schemas/guids/") => root(Some(":.eu:eu-value"), "c"),
            _ => ("404 Not Found".into(), Value::Null),
        }
    })
    .await;
    let registry = server.client().await;
    for (subject, symbol) in [
        ("us-value", "USD"),
        ("eu-value", "EUR"),
        ("mixed-key", "USD"),
        ("old-value", "EUR"),
        ("other-value", "USD"),
    ] {
        let json = format!("\"{symbol}\"");
        assert_eq!(
            read_from(&registry, 1, subject).await.unwrap(),
            json,
            "{subject}"
        );
        let codec = registry.id(1, subject, None).await.unwrap();
        assert_eq!(
            codec.encode(json.as_bytes(), None).unwrap(),
            [0, 0, 0, 0, 1, 0]
        );
    }
    let by_guid = registry.decode(&[0], Some(&[1; 17]), "us-value").await;
    assert_eq!(by_guid.unwrap().unwrap().json, r#""EUR""#);
    let codec = registry.subject(":.eu:eu-value", None, None).await.unwrap();
    assert_eq!(codec.encode(br#""EUR""#, None).unwrap(), [0, 0, 0, 0, 1, 0]);
}

#[tokio::test]
async fn schemas_share_their_imports() {
    let server = Server::start(|path| {
        if path.starts_with("/schemas") {
            return found(r#"["null","Small"]"#, &["common"]);
        }
        let large = json!({"type": "enum", "name": "Large", "symbols": vec!["s".repeat(500); 200]});
        found(
            &json!([large, {"type": "fixed", "name": "Small", "size": 1}]).to_string(),
            &[],
        )
    })
    .await;
    let registry = server.client().await;
    for id in (1..=20).chain(1..=20) {
        assert_eq!(read(&registry, id).await.unwrap(), "null");
    }
    assert_eq!(server.count(), 21);
    server.clock.advance(Duration::from_secs(10));
    read(&registry, 21).await.unwrap();
    assert_eq!(server.count(), 23);
}

#[tokio::test]
async fn responses_and_references_are_bounded() {
    let server = Server::start(|path| match path {
        "/schemas/ids/2?subject=t-value" => found(&" ".repeat(2 << 20), &[]),
        _ => found(
            r#""int""#,
            &[&format!("{}x", path.split('/').nth(2).unwrap())],
        ),
    })
    .await;
    let registry = server.client().await;
    assert_fails(read(&registry, 2).await, "response is larger than");
    assert_fails(read(&registry, 1).await, "more than 200 references");
}

#[tokio::test]
async fn a_hung_registry_is_left_alone_and_used_again() {
    let server = Server::start(only_one).await;
    let registry = server.client().await;
    server.hangs.store(true, Ordering::Relaxed);
    for id in 1..100 {
        assert_fails(read(&registry, id).await, "no response within 3s");
    }
    assert_eq!(server.count(), 1);
    server.hangs.store(false, Ordering::Relaxed);
    server.clock.advance(Duration::from_secs(15));
    assert_eq!(read(&registry, 1).await.unwrap(), "0");
}

#[tokio::test]
async fn binary_data_causes_few_requests() {
    let server = Server::start(only_one).await;
    let registry = server.client().await;
    for id in (1 << 30)..(1 << 30) + 1000 {
        assert_fails(read(&registry, id).await, "not found");
    }
    // Each is asked for with and without the subject.
    assert_eq!(server.count(), 32);
    assert_eq!(read(&registry, 1).await.unwrap(), "0");
    server.clock.advance(Duration::from_secs(5));
    assert_fails(read(&registry, 1 << 30).await, "not found");
    assert_eq!(server.count(), 35);
}

#[tokio::test]
async fn redirects_are_not_followed() {
    let other = Server::start(only_one).await;
    let status = format!("302 Found\r\nlocation: {}/1", other.url);
    let server = Server::start(move |_| (status.clone(), Value::Null)).await;
    assert_fails(
        read(&server.client().await, 1).await,
        "follows no redirects",
    );
    assert_eq!(other.count(), 0);
}

#[tokio::test]
async fn the_next_url_takes_over_with_its_own_login() {
    let down = Server::start(|_| ("503 Unavailable".into(), Value::Null)).await;
    let up = Server::start(only_one).await;
    let list = format!("{}, {}/api/", down.url, up.url.replace("//", "//u:p%40@"));
    assert_eq!(redact_url(&list), format!("{},{}/api", down.url, up.url));
    let registry = up.client_of(list, Some(Secret::new("t"))).await.unwrap();
    registry.subject("../a?b", Some(1), None).await.unwrap();
    assert_fails(read(&registry, 2).await, &format!("at {}/api", up.url));
    assert_eq!(down.count(), 1);
    assert!(down.requests.lock()[0].contains("Bearer t\r"));
    let request = up.requests.lock()[0].clone();
    assert!(
        request.starts_with("GET /api/subjects/..%2Fa%3Fb/versions/1 "),
        "{request}"
    );
    assert!(request.contains("Basic dTpwQA==") && !request.contains("Bearer"));
    for url in [
        "http://u:1/hidden@h",
        "u:hidden@h",
        "http://u:1,hidden@h",
        "http://u:#hidden@h",
    ] {
        assert_eq!(redact_url(url), "(invalid URL)");
        assert_fails(up.client_of(url.into(), None).await, "percent-encode");
    }
}

#[tokio::test]
async fn a_schema_with_rules_is_only_read() {
    let body = json!({"schema": "\"int\"", "ruleSet": {"domainRules": [{"type": "ENCRYPT"}]}});
    let server = Server::start(move |_| ("200 OK".into(), body.clone())).await;
    let registry = server.client().await;
    assert_eq!(read(&registry, 1).await.unwrap(), "0");
    assert_fails(registry.id(1, "t-value", None).await, "has rules");
}
