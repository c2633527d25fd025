//! Security across the members of a cluster.

use std::process::Command;

use serde_json::Value;
use tempfile::TempDir;

use super::Secured;
use crate::commands;
use crate::support::child::{RunToExit, Watched, wait_for};

const BOOTSTRAP: [&str; 2] = ["--bootstrap-cluster", "--secret-file=password"];

fn status(broker: &Secured) -> Value {
    serde_json::from_str(&broker.sq("cluster status --json", "").unwrap()).unwrap()
}

/// Regression: it joined, and let an anonymous client reset a super user's password.
#[test]
fn a_broker_without_the_security_settings_cannot_join() {
    let first = Secured::run(TempDir::new().unwrap(), &BOOTSTRAP);
    let before = status(&first);
    let output = Command::new(env!("CARGO_BIN_EXE_sq"))
        .current_dir(&first.dir)
        .args(
            "serve --data-dir second --listen 127.0.0.1:0 --secret-file=password --join".split(' '),
        )
        .arg(before["brokers"][0]["peer_address"].as_str().unwrap())
        .run_to_exit();
    let error = String::from_utf8_lossy(&output.stderr);
    assert!(
        error.contains("the cluster requires authorization"),
        "{error}"
    );
    assert_eq!(status(&first)["brokers"].as_array().unwrap().len(), 1);
}

/// Regression: the command timed out when the operator needed it most.
#[test]
fn a_member_that_waits_for_a_quorum_reports_its_status_to_those_allowed() {
    let first = Secured::run(TempDir::new().unwrap(), &BOOTSTRAP);
    first.sq("user add checkout", "secret").unwrap();
    let second = first.join();
    // A later entry, which records that the earlier ones are committed.
    second.sq("user add billing", "secret").unwrap();
    drop(first);
    let Secured { process, dir } = second;
    let address = process.address;
    drop(process);
    let mut waiting = Watched::spawn(
        Command::new(env!("CARGO_BIN_EXE_sq"))
            .current_dir(&dir)
            .args(["serve", "--secret-file=password"])
            .env("SQ_LISTENERS", format!("SASL_PLAINTEXT://{address}"))
            .env("SQ_SECURITY_AUTHORIZATION", "true")
            .env("SQ_SECURITY_BOOTSTRAP_PASSWORD_FILE", "password")
            .env("SQ_RESERVE_BYTES", "0"),
    );
    wait_for(&mut waiting, "listen", |child| {
        while std::net::TcpStream::connect(address).is_err() && child.try_wait().unwrap().is_none()
        {
            std::thread::yield_now();
        }
    });
    let [allowed, denied, unknown] = [
        ("admin", super::ADMIN_PASSWORD),
        ("checkout", "secret"),
        ("admin", "wrong"),
    ]
    .map(|(user, password)| {
        let file = dir.path().join("login");
        std::fs::write(&file, password).unwrap();
        let login = format!(
            "--sasl-username {user} --sasl-password-file {}",
            file.display()
        );
        commands::sq(
            address,
            &format!("cluster status --json --timeout-ms 60000 {login}"),
            "",
        )
    });
    drop(waiting);
    let status: Value = serde_json::from_str(&allowed.unwrap()).unwrap();
    assert_eq!(status["controller"], Value::Null);
    assert_eq!(status["brokers"].as_array().unwrap().len(), 2);
    assert!(denied.unwrap_err().contains("not authorized"));
    assert!(unknown.unwrap_err().contains("Authentication failed"));
}
