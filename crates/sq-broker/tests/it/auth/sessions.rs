//! The end of a SASL session: a changed password, and expiry (KIP-368).

use std::time::Duration;

use kafka_protocol::messages::{FetchRequest, SaslHandshakeRequest};
use sq_security::Mechanism::{self, Plain, ScramSha256, ScramSha512};
use sq_sim::{Clock, SystemClock};

use super::{ADMIN_PASSWORD, PASSWORD, Secured, authenticate};
use crate::commands;
use crate::support::{Batch, Client, FETCH, METADATA, block_on, fetch, metadata, values};

/// A fetch at the end of the empty topic `t` that waits longer than any test.
fn long_poll() -> FetchRequest {
    fetch("t", 0, 0).with_min_bytes(1).with_max_wait_ms(600_000)
}

fn handshake(mechanism: Mechanism) -> SaslHandshakeRequest {
    SaslHandshakeRequest::default().with_mechanism(mechanism.name().into())
}

async fn is_served(client: &mut Client) -> bool {
    client.send(METADATA, &metadata(None)).await;
    client.receive_frame().await.is_some()
}

#[test]
fn a_changed_password_closes_connections_on_every_broker() {
    block_on(async {
        let first = Secured::start().await;
        first.allow("--consumer --topic t --group g");
        first.sq("user add billing", "kept").unwrap();
        let first = first.kill_and_restart(&["--bootstrap-cluster", "--secret-file=password"]);
        let second = first.join();
        let mut other = second.log_in(Plain, "billing", "kept").await.unwrap();
        for (password, command) in [
            (PASSWORD, "user add checkout"),
            ("new", "user delete checkout"),
        ] {
            // Brings the broker up to date.
            second.sq("user list", "").unwrap();
            let mut clients = Vec::new();
            for &mechanism in Mechanism::ALL {
                for broker in [&first, &second] {
                    clients.push(
                        broker
                            .log_in(mechanism, "checkout", password)
                            .await
                            .unwrap(),
                    );
                }
            }
            let mut polling = first.log_in(Plain, "checkout", password).await.unwrap();
            polling.send(FETCH, &long_poll()).await;
            clients.push(polling);
            first.sq(command, "new").unwrap();
            for mut client in clients {
                while client.receive_frame().await.is_some() {}
            }
            assert!(is_served(&mut other).await);
        }
    });
}

#[test]
fn a_changed_password_is_confirmed_to_its_own_user() {
    block_on(async {
        let broker = Secured::start().await;
        broker.allow("--operation all --cluster");
        let path = broker.dir.path().join("checkout.password");
        std::fs::write(&path, PASSWORD).unwrap();
        let login = "--sasl-username checkout --sasl-password-file";
        let line = format!("user add checkout {login} {}", path.display());
        commands::sq(broker.process.address, &line, "new").unwrap();
        assert!(broker.log_in(Plain, "checkout", "new").await.is_ok());
    });
}

#[test]
fn a_deleted_credential_ends_the_sessions_of_every_mechanism() {
    block_on(async {
        let broker = Secured::start().await;
        let mut clients = Vec::new();
        for mechanism in [ScramSha512, Plain, ScramSha256] {
            clients.push(
                broker
                    .log_in(mechanism, "checkout", PASSWORD)
                    .await
                    .unwrap(),
            );
        }
        let deletion = message!(
            alter_user_scram_credentials_request::ScramCredentialDeletion {
                name: "checkout".into(),
                mechanism: 2
            }
        );
        let request = message!(AlterUserScramCredentialsRequest {
            deletions: vec![deletion]
        });
        assert_eq!(
            broker.admin().await.call(0, &request).await.results[0].error_code,
            0
        );
        for client in &mut clients {
            assert_eq!(client.receive_frame().await, None);
        }
    });
}

#[test]
fn a_session_is_renewed_after_the_earlier_requests_are_answered() {
    block_on(async {
        let broker = Secured::start().await;
        broker.allow("--consumer --topic t --group g");
        let broker = broker.kill_and_restart(&["--set=security.session_lifetime_ms=1h"]);
        let mut clients = Vec::new();
        for &mechanism in Mechanism::ALL {
            let mut client = broker
                .log_in(mechanism, "checkout", PASSWORD)
                .await
                .unwrap();
            client.send(FETCH, &long_poll()).await;
            client.send(1, &handshake(mechanism)).await;
            clients.push((mechanism, client));
        }
        broker.admin().await.append("t", Batch::of(1).bytes()).await;
        for (mechanism, client) in &mut clients {
            let (_, mut fetched) = client.receive::<FetchRequest>(FETCH).await;
            assert_eq!(
                values(fetched.responses[0].partitions[0].records.take()).len(),
                1
            );
            assert_eq!(
                client.receive::<SaslHandshakeRequest>(1).await.1.error_code,
                0
            );
            let lifetime_ms = authenticate(client, *mechanism, "checkout", PASSWORD).await;
            assert_eq!(lifetime_ms, Ok(3_600_000));
            assert_eq!(client.describe("t").await.error_code, 0);
            assert_eq!(client.describe("hidden").await.error_code, 29);
        }
        broker.sq("user delete checkout", "").unwrap();
        for (_, client) in &mut clients {
            assert_eq!(client.receive_frame().await, None);
        }
    });
}

#[test]
fn a_renewal_needs_the_same_user_mechanism_and_password() {
    block_on(async {
        let broker = Secured::start().await;
        let mut client = broker.checkout().await;
        assert_eq!(client.call(1, &handshake(Plain)).await.error_code, 34);
        let broker = broker.kill_and_restart(&["--set=security.session_lifetime_ms=1h"]);
        for (mechanism, user, password, expected) in [
            (Plain, "admin", ADMIN_PASSWORD, "same user and mechanism"),
            (ScramSha512, "checkout", PASSWORD, "same user and mechanism"),
            (Plain, "checkout", "wrong", "invalid user name or password"),
        ] {
            let mut client = broker.checkout().await;
            assert_eq!(client.call(1, &handshake(mechanism)).await.error_code, 0);
            let error = authenticate(&mut client, mechanism, user, password).await;
            assert!(error.unwrap_err().contains(expected));
        }
    });
}

#[test]
fn an_expired_session_is_closed() {
    block_on(async {
        let flags = ["--set=security.session_lifetime_ms=1"];
        let broker = Secured::run(tempfile::tempdir().unwrap(), &flags);
        let mut client = broker.admin().await;
        // The lifetime starts after the login's last response, so the first request may be in time.
        let mut is_open = is_served(&mut client).await;
        if is_open {
            SystemClock.sleep(Duration::from_millis(2)).await;
            is_open = is_served(&mut client).await;
        }
        assert!(!is_open);
    });
}
