//! Data that was secured stays so: without its settings, after a restore, on the disk, and after a move from Kafka.

use std::fs;
use std::path::Path;
use std::process::Command;

use super::Secured;
use super::startup::exposed;
use crate::commands;
use crate::process::{Process, serve};
use crate::support::child::RunToExit;

fn sq(dir: &Path, line: &str) -> (String, String) {
    let mut sq = Command::new(env!("CARGO_BIN_EXE_sq"));
    let output = sq.current_dir(dir).args(line.split(' ')).run_to_exit();
    [output.stdout, output.stderr]
        .map(|text| String::from_utf8(text).unwrap())
        .into()
}

#[test]
fn a_broker_that_lost_its_security_settings_does_not_start() {
    let Secured { process, dir } = Secured::run(tempfile::tempdir().unwrap(), &[]);
    drop(process);
    for flags in [
        "--listen 127.0.0.1:0",
        "--set listeners=SASL_PLAINTEXT://127.0.0.1:0",
    ] {
        let (_, error) = sq(dir.path(), &format!("serve {flags}"));
        assert!(error.contains("this data has had authorization"), "{error}");
    }
    let data = dir.path().join("sq-data");
    for force in [true, false] {
        let force = format!("--set=security.allow_weaker_than_cluster={force}");
        let broker = Process::run(serve(&data).arg(force));
        commands::sq(broker.address, "produce t", "a").unwrap();
    }
}

#[test]
fn a_restore_keeps_the_security() {
    let broker = Secured::run(tempfile::tempdir().unwrap(), &["--set=remote.url=bucket"]);
    broker.sq("produce t", "a").unwrap();
    broker.sq("backup", "").unwrap();
    let dir = broker.dir.path();
    let (steps, _) = sq(dir, "restore bucket --data-dir restored");
    let flags =
        "--set listeners=SASL_PLAINTEXT://127.0.0.1:9092 --set security.authorization=true\n";
    assert!(steps.contains(flags), "{steps}");
    let (_, error) = sq(
        dir,
        "serve --listen 127.0.0.1:0 --data-dir restored --set remote.url=bucket",
    );
    assert!(error.contains("this data has had authorization"), "{error}");
}

#[test]
fn records_are_private_also_in_an_older_directory() {
    let dir = tempfile::tempdir().unwrap();
    let open = || {
        Command::new("chmod")
            .args(["-R", "a+rX"])
            .arg(dir.path())
            .run_to_exit()
    };
    let start = || {
        let mut command = serve(&dir.path().join("data"));
        Process::run(command.env("SQ_JOURNAL_DIR", dir.path().join("journal")))
    };
    let readable = || exposed(dir.path(), b"salary");
    open();
    let broker = start();
    commands::sq(broker.address, "topic create t -p 3", "").unwrap();
    commands::sq(broker.address, "produce t -p 2", "salary").unwrap();
    drop(broker);
    assert_eq!(readable(), [] as [&Path; 0]);
    open();
    assert!(!readable().is_empty());
    let _broker = start();
    assert_eq!(readable(), [] as [&Path; 0]);
}

#[test]
fn translated_files_start_a_closed_broker() {
    let certified = rcgen::generate_simple_self_signed(["localhost".to_owned()]).unwrap();
    let pem = certified.cert.pem() + &certified.signing_key.serialize_pem();
    for (name, listeners) in [("strimzi", 2), ("bitnami", 2), ("confluent", 1)] {
        let dir = tempfile::tempdir().unwrap();
        let source = format!(
            "{}/tests/fixtures/kafka/{name}.properties",
            env!("CARGO_MANIFEST_DIR")
        );
        fs::copy(source, dir.path().join("server.properties")).unwrap();
        let (_, translated) = sq(dir.path(), "config check server.properties");
        assert!(!translated.contains("s3cret"), "{translated}");
        let mut toml = String::new();
        for line in translated.lines().filter(|line| line.starts_with("  ")) {
            // Into this directory, and onto free ports of loopback.
            let mut line = line.replace("\"/", "\"./");
            if line.starts_with("  listeners") {
                line = line.replace("//0.0.0.0:", "//:");
                line = (9092..9095).fold(line, |line, port| {
                    line.replace(&format!("//:{port}"), "//127.0.0.1:0")
                });
            } else if line.starts_with("  tls.") && line.contains("_file") {
                let path = dir.path().join(line.split('"').nth(1).unwrap());
                fs::create_dir_all(path.parent().unwrap()).unwrap();
                fs::write(
                    path,
                    if line.contains("password_file") {
                        "s3cret"
                    } else {
                        &pem
                    },
                )
                .unwrap();
            }
            toml.extend([&line, "\n"]);
        }
        fs::write(dir.path().join("sq.toml"), &toml).unwrap();
        let settings = sq_config::Settings::from_toml(&toml).unwrap();
        assert_eq!(settings.listeners.iter().count(), listeners, "{toml}");
        assert_ne!(settings.protection().protection as u8, 0, "{toml}");
        let mut command = Command::new(env!("CARGO_BIN_EXE_sq"));
        command
            .current_dir(&dir)
            .args(["serve", "--config=sq.toml"]);
        let broker = Process::run(command.stdout(std::process::Stdio::piped()));
        let mut client = Command::new(env!("CARGO_BIN_EXE_sq"));
        client.args([
            "topic",
            "list",
            "--timeout-ms=500",
            &format!("--bootstrap={}", broker.address),
        ]);
        assert_eq!(client.run_to_exit().status.code(), Some(1), "{name}");
    }
}
