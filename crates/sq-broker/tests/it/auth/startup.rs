//! Security checks at start-up.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::process::Command;

use super::Secured;
use crate::process::{Process, serve};

#[test]
fn unsafe_settings_are_refused_or_reported() {
    let dir = tempfile::tempdir().unwrap();
    fs::write(dir.path().join("secret"), [b'x'; 16]).unwrap();
    fs::write(dir.path().join("acl.toml"), "security.authorization = true").unwrap();
    drop(Process::run(
        serve(&dir.path().join("member")).arg("--bootstrap-cluster"),
    ));
    for (line, code, message) in [
        (
            "config check acl.toml --bootstrap-cluster",
            1,
            "cluster.secret_file",
        ),
        (
            "config check --bootstrap-cluster --set listeners=SASL_PLAINTEXT://127.0.0.1:0",
            1,
            "cluster.secret_file",
        ),
        (
            "serve --listen 127.0.0.1:0 --config acl.toml --data-dir member",
            1,
            "cluster.secret_file",
        ),
        ("dev --base-port 0 --config acl.toml", 1, "User:ANONYMOUS"),
        (
            "config check --secret-file none",
            1,
            "none: the cluster secret",
        ),
        (
            "config check --set security.bootstrap_password_file=none",
            1,
            "none: the password file",
        ),
        ("config check --peer-listen 0.0.0.0:0", 1, "not on loopback"),
        (
            "config check --peer-listen 0.0.0.0:0 --secret-file secret",
            0,
            "set cluster.tls",
        ),
        (
            "config check --set security.bootstrap_password=x",
            0,
            "password is unused",
        ),
        (
            "config check --set tls.cert_file=none",
            1,
            "tls settings are unused",
        ),
        ("config check --peer-listen localhost:0", 0, ""),
        (
            "config check acl.toml --http 127.0.0.1:0 --set security.bootstrap_password=x",
            0,
            "",
        ),
    ] {
        let mut sq = Command::new(env!("CARGO_BIN_EXE_sq"));
        let output = sq
            .current_dir(&dir)
            .env_clear()
            .args(line.split(' '))
            .output()
            .unwrap();
        let log = String::from_utf8(output.stderr).unwrap();
        assert_eq!(output.status.code(), Some(code), "{line}: {log}");
        assert!(
            log.contains(message) && log.is_empty() == message.is_empty(),
            "{line}: {log}"
        );
    }
}

#[test]
fn credentials_are_private_and_ignored_acls_are_reported() {
    let broker = Secured::run(tempfile::tempdir().unwrap(), &[]);
    let metadata = fs::metadata(broker.dir.path().join("sq-data/@raft")).unwrap();
    assert_eq!(metadata.permissions().mode() & 0o777, 0o700);
    broker.allow("--producer --topic t");
    let mut broker = broker.kill_and_restart(&["--set=security.authorization=false"]);
    broker.process.signal(rustix::process::Signal::TERM);
    broker.process.wait();
    let log = fs::read_to_string(broker.dir.path().join("log")).unwrap();
    assert!(log.contains("ACLs are NOT enforced"), "{log}");
}
