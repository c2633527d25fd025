//! Logins and user administration.

use bytes::Bytes;
use rustix::process::Signal;
use sq_security::Mechanism::{self, Plain, ScramSha256};
use sq_security::SaslClient;
use tempfile::TempDir;
use tokio::io::AsyncWriteExt;

use super::{ADMIN_PASSWORD, PASSWORD, Secured, authenticate, send_token};
use crate::support::{Batch, block_on, encode, metadata};

#[test]
fn every_mechanism_checks_the_password_and_leaks_nothing() {
    block_on(async {
        let mut broker = Secured::start().await;
        for &mechanism in Mechanism::ALL {
            for (user, password, code) in [("checkout", PASSWORD, 29), ("admin", ADMIN_PASSWORD, 0)]
            {
                let mut client = broker.log_in(mechanism, user, password).await.unwrap();
                assert_eq!(
                    send_token(&mut client, format!("\0admin\0{ADMIN_PASSWORD}"))
                        .await
                        .error_code,
                    34
                );
                assert_eq!(client.describe("t").await.error_code, code);
            }
            for user in [ADMIN_PASSWORD, "checkout", "admin"] {
                let error = broker.log_in(mechanism, user, PASSWORD.trim()).await.err();
                assert_eq!(
                    error.unwrap(),
                    "Authentication failed: invalid user name or password"
                );
            }
        }
        let resource = message!(describe_configs_request::DescribeConfigsResource {
            resource_type: 4,
            resource_name: "1".into()
        });
        let configs = broker
            .admin()
            .await
            .call(
                4,
                &message!(DescribeConfigsRequest {
                    resources: vec![resource]
                }),
            )
            .await;
        broker.process.signal(Signal::TERM);
        broker.process.wait();
        let log = std::fs::read_to_string(broker.dir.path().join("log")).unwrap();
        assert!(log.contains("authentication failed") && !configs.results[0].configs.is_empty());
        assert!(!format!("{log}{configs:?}").contains("s3cret"));
    });
}

#[test]
fn handshake_v0_is_followed_by_bare_tokens() {
    block_on(async {
        let broker = Secured::start().await;
        for &mechanism in Mechanism::ALL {
            let mut client = broker.handshake(0, mechanism).await;
            let (mut sasl, first) = SaslClient::start(mechanism, "checkout", PASSWORD).unwrap();
            let mut next = Some(first);
            while let Some(token) = next {
                client
                    .stream
                    .write_u32(token.len().try_into().unwrap())
                    .await
                    .unwrap();
                client.stream.write_all(&token).await.unwrap();
                next = sasl.step(&client.receive_frame().await.unwrap()).unwrap();
            }
            assert_eq!(client.describe("t").await.error_code, 29);
        }
    });
}

#[test]
fn only_offered_mechanisms_and_small_frames_are_accepted() {
    block_on(async {
        let broker = Secured::run(
            tempfile::tempdir().unwrap(),
            &["--set=security.sasl_mechanisms=plain"],
        );
        for (version, name) in [(0, "GSSAPI"), (1, "SCRAM-SHA-256")] {
            let response = broker
                .connect()
                .await
                .call(
                    version,
                    &message!(SaslHandshakeRequest {
                        mechanism: name.into()
                    }),
                )
                .await;
            assert_eq!(
                (response.error_code, response.mechanisms),
                (33, vec!["PLAIN".into()])
            );
        }
        // A request in the same packet as the token is served only if the login succeeds.
        for (password, responses) in [
            (ADMIN_PASSWORD, 2),
            ("wrong", 1),
            (&"x".repeat(16 << 10), 0),
        ] {
            let mut client = broker.handshake(1, Plain).await;
            let token = message!(SaslAuthenticateRequest {
                auth_bytes: format!("\0admin\0{password}").into()
            });
            client
                .stream
                .write_all(&[encode(1, 1, &token), encode(9, 2, &metadata(None))].concat())
                .await
                .unwrap();
            let received = [client.receive_frame().await, client.receive_frame().await];
            assert_eq!(received.iter().flatten().count(), responses);
        }
    });
}

/// The salt and iteration count that a user is challenged with.
async fn parameters(broker: &Secured, user: &str) -> String {
    let response = send_token(
        &mut broker.handshake(1, ScramSha256).await,
        format!("n,,n={user},r=C"),
    )
    .await;
    str::from_utf8(&response.auth_bytes)
        .unwrap()
        .split_once(',')
        .unwrap()
        .1
        .into()
}

#[test]
fn users_acls_and_decoys_survive_a_crash_and_reach_a_new_broker() {
    block_on(async {
        let broker = Secured::start().await;
        broker.allow("--producer --topic t");
        let decoy = parameters(&broker, "nobody").await;
        assert_eq!(decoy.len(), parameters(&broker, "checkout").await.len());
        assert_ne!(decoy, parameters(&broker, "other").await);

        let broker = broker.kill_and_restart(&[]);
        assert_eq!(
            broker
                .checkout()
                .await
                .append("t", Batch::of(1).bytes())
                .await,
            0
        );
        let first = broker.kill_and_restart(&["--bootstrap-cluster", "--secret-file=password"]);
        let second = first.join();
        second.sq("user add billing", "first").unwrap();
        second.sq("user add billing", "\u{feff}second\r\n").unwrap();
        for broker in [&first, &second] {
            assert!(broker.sq("user list", "").unwrap().contains("billing"));
            assert_eq!(parameters(broker, "nobody").await, decoy);
            assert!(
                broker
                    .log_in(ScramSha256, "billing", "first")
                    .await
                    .is_err()
            );
            assert!(
                broker
                    .log_in(ScramSha256, "billing", "second")
                    .await
                    .is_ok()
            );
            let mut checkout = broker.checkout().await;
            assert_eq!(checkout.describe("t").await.error_code, 0);
            assert_eq!(checkout.describe("hidden").await.error_code, 29);
        }
        second.sq("user delete billing", "").unwrap();
        assert!(second.log_in(Plain, "billing", "second").await.is_err());
        assert!(
            first
                .sq("user delete billing", "")
                .unwrap_err()
                .contains("does not exist")
        );
    });
}

#[test]
fn the_bootstrap_password_overrides_a_lost_one() {
    block_on(async {
        let broker = Secured::start()
            .await
            .kill_and_restart(&["--set=security.bootstrap_user=checkout"]);
        assert!(broker.log_in(Plain, "admin", ADMIN_PASSWORD).await.is_err());
        assert!(broker.log_in(Plain, "checkout", PASSWORD).await.is_err());
        let mut checkout = broker
            .log_in(Plain, "checkout", ADMIN_PASSWORD)
            .await
            .unwrap();
        assert_eq!(checkout.describe("hidden").await.error_code, 0);
    });
}

#[test]
fn invalid_credentials_are_refused_per_user() {
    block_on(async {
        let broker = Secured::start().await;
        let new = |name: &'static str| {
            message!(
                alter_user_scram_credentials_request::ScramCredentialUpsertion {
                    name: name.into(),
                    mechanism: 1,
                    iterations: 4096,
                    salt: "salt".into(),
                    salted_password: vec![0; 32].into(),
                }
            )
        };
        let users = vec![
            new(""),
            new("b").with_iterations(4095),
            new("c").with_iterations(-1),
            new("d").with_salt(Bytes::new()),
            new("e"),
            new("e").with_mechanism(2),
            new("f").with_mechanism(0),
            new("g"),
            new("g"),
            new("valid"),
        ];
        let response = broker
            .admin()
            .await
            .call(
                0,
                &message!(AlterUserScramCredentialsRequest { upsertions: users }),
            )
            .await;
        let codes: Vec<_> = response
            .results
            .iter()
            .map(|result| result.error_code)
            .collect();
        assert_eq!(codes, [93, 93, 93, 93, 93, 33, 92, 0]);
        let listed: Vec<serde_json::Value> =
            serde_json::from_str(&broker.sq("user list --json", "").unwrap()).unwrap();
        assert_eq!(
            listed.iter().map(|row| &row["user"]).collect::<Vec<_>>(),
            ["checkout", "checkout", "valid"]
        );
    });
}

#[test]
fn a_flood_closes_no_working_connection_and_no_good_login() {
    block_on(async {
        let broker = Secured::run(TempDir::new().unwrap(), &["--set=limits.max_connections=8"]);
        let (mut working, mut silent) = (Vec::new(), Vec::new());
        for _ in 0..6 {
            working.push(broker.admin().await);
        }
        let mut slow = broker.handshake(1, Mechanism::Plain).await;
        for _ in 0..40 {
            silent.push(broker.connect().await);
        }
        working.push(broker.admin().await);
        // These stall at the same step as the slow login, and come from the same address.
        for _ in 0..12 {
            silent.push(broker.handshake(1, Mechanism::Plain).await);
        }
        let login = authenticate(&mut slow, Mechanism::Plain, "admin", ADMIN_PASSWORD);
        login.await.unwrap();
        working.push(slow);
        for client in &mut working {
            assert_eq!(client.describe("missing").await.error_code, 3);
        }
    });
}
