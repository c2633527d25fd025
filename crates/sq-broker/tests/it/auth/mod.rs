//! SASL and ACLs on real processes.

#![expect(
    clippy::disallowed_methods,
    reason = "prepares the files of real brokers"
)]

/// A message with the given fields set: `message!(module::Type { field: value })`.
macro_rules! message {
    ($($path:ident)::+ { $($field:ident: $value:expr),+ $(,)? }) => {{
        let mut message = kafka_protocol::messages::$($path)::+::default();
        $(message.$field = $value;)+
        message
    }};
}

mod acls;
mod audit;
mod certificates;
mod cluster;
mod every_api;
mod files;
mod login;
mod mirror;
mod oauth;
mod passwords;
mod policy;
mod profiles;
mod record_commands;
mod renames;
mod sessions;
mod startup;
mod stays_closed;

use std::fs;
use std::process::{Command, Stdio};

use bytes::Bytes;
use kafka_protocol::messages::{GroupId, SaslAuthenticateResponse};
use sq_security::{Mechanism, SaslClient};
use tempfile::TempDir;

use crate::commands;
use crate::process::Process;
use crate::support::Client;
use crate::support::child::Watched;

const ADMIN_PASSWORD: &str = "bootstrap-s3cret";
const PASSWORD: &str = " pä,ss=s3cret ";

/// A broker with SASL and authorization.
struct Secured {
    process: Process,
    dir: TempDir,
}

impl Secured {
    /// Starts with the topics `t` and `hidden`, and a user `checkout` who has no ACLs.
    async fn start() -> Self {
        let broker = Self::run(TempDir::new().unwrap(), &[]);
        broker.sq("user add checkout", PASSWORD).unwrap();
        let mut admin = broker.admin().await;
        for topic in ["t", "hidden"] {
            assert_eq!(admin.create(topic, 1, &[]).await, 0);
        }
        broker
    }

    fn run(dir: TempDir, arguments: &[&str]) -> Self {
        fs::write(dir.path().join("password"), format!("{ADMIN_PASSWORD}\r\n")).unwrap();
        let process = Process::started(Watched::with_log(
            Command::new(env!("CARGO_BIN_EXE_sq"))
                .current_dir(&dir)
                .arg("serve")
                .args(arguments)
                .env("SQ_LISTENERS", "SASL_PLAINTEXT://127.0.0.1:0")
                .env("SQ_SECURITY_AUTHORIZATION", "true")
                .env("SQ_SECURITY_BOOTSTRAP_PASSWORD_FILE", "password")
                .env("SQ_GROUP_LOG_PARTITIONS", "1")
                .env("SQ_RESERVE_BYTES", "0")
                .env("SQ_LOG", "trace")
                .stdout(Stdio::piped()),
            &dir.path().join("log"),
        ));
        Self { process, dir }
    }

    fn kill_and_restart(self, arguments: &[&str]) -> Self {
        drop(self.process);
        Self::run(self.dir, arguments)
    }

    /// Starts another member of this broker's cluster.
    fn join(&self) -> Self {
        let status: serde_json::Value =
            serde_json::from_str(&self.sq("cluster status --json", "").unwrap()).unwrap();
        let peer = status["brokers"][0]["peer_address"].as_str().unwrap();
        Self::run(
            TempDir::new().unwrap(),
            &["--secret-file=password", "--join", peer],
        )
    }

    /// Runs a command as the bootstrap user.
    fn sq(&self, line: &str, input: &str) -> Result<String, String> {
        let login = "--timeout-ms 60000 --sasl-mechanism SCRAM-SHA-256 --sasl-username admin --sasl-password-file";
        commands::sq(
            self.process.address,
            &format!("{line} {login} {}/password", self.dir.path().display()),
            input,
        )
    }

    fn allow(&self, flags: &str) {
        self.sq(&format!("acl add --allow-principal checkout {flags}"), "")
            .unwrap();
    }

    async fn connect(&self) -> Client {
        Client::connect(self.process.address).await
    }

    async fn handshake(&self, version: i16, mechanism: Mechanism) -> Client {
        let mut client = self.connect().await;
        let request = message!(SaslHandshakeRequest {
            mechanism: mechanism.name().into()
        });
        assert_eq!(client.call(version, &request).await.error_code, 0);
        client
    }

    /// Returns the error message if the login fails.
    async fn log_in(
        &self,
        mechanism: Mechanism,
        user: &str,
        password: &str,
    ) -> Result<Client, String> {
        let mut client = self.handshake(1, mechanism).await;
        authenticate(&mut client, mechanism, user, password).await?;
        Ok(client)
    }

    async fn admin(&self) -> Client {
        self.log_in(Mechanism::Plain, "admin", ADMIN_PASSWORD)
            .await
            .unwrap()
    }

    async fn checkout(&self) -> Client {
        self.log_in(Mechanism::Plain, "checkout", PASSWORD)
            .await
            .unwrap()
    }
}

/// Sends the tokens that follow a handshake. Returns the session's lifetime in milliseconds, or the error message.
async fn authenticate(
    client: &mut Client,
    mechanism: Mechanism,
    user: &str,
    password: &str,
) -> Result<i64, String> {
    let (mut sasl, mut token) = SaslClient::start(mechanism, user, password).unwrap();
    loop {
        let response = send_token(client, token).await;
        if response.error_code != 0 {
            assert_eq!(
                (response.error_code, client.receive_frame().await),
                (58, None)
            );
            return Err(response.error_message.unwrap().to_string());
        }
        match sasl.step(&response.auth_bytes).unwrap() {
            Some(next) => token = next,
            None => return Ok(response.session_lifetime_ms),
        }
    }
}

async fn send_token(client: &mut Client, token: impl Into<Bytes>) -> SaslAuthenticateResponse {
    client
        .call(
            2,
            &message!(SaslAuthenticateRequest {
                auth_bytes: token.into()
            }),
        )
        .await
}

fn group() -> GroupId {
    GroupId("g".into())
}
