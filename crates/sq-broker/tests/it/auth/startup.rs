//! Security checks at start-up.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use super::Secured;
use crate::commands;
use crate::process::{Process, serve};
use crate::support::child::RunToExit;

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
            "config check acl.toml --set security.bootstrap_password_file=none",
            1,
            "none: the password file",
        ),
        (
            "config check --set cluster.previous_secret_file=old",
            1,
            "cluster.secret_file",
        ),
        (
            "config check --secret-file acl.toml --set cluster.previous_secret_file=old",
            1,
            "old: the cluster secret",
        ),
        ("config check --peer-listen 0.0.0.0:0", 1, "not on loopback"),
        (
            "config check --peer-listen 0.0.0.0:0 --secret-file secret",
            0,
            "set cluster.tls",
        ),
        (
            "config check --set security.bootstrap_password=x",
            1,
            "security.bootstrap_password has no effect",
        ),
        (
            "config check --set tls.cert_file=none",
            1,
            "[tls] has no effect",
        ),
        (
            "config check --set security.super_users=a",
            1,
            "security.authorization",
        ),
        (
            "config check --set listener_protocols=OUT:SSL",
            1,
            "set listeners",
        ),
        (
            "config check --set remote.region=a",
            1,
            "nothing is backed up",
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
            .run_to_exit();
        let log = String::from_utf8(output.stderr).unwrap();
        assert_eq!(output.status.code(), Some(code), "{line}: {log}");
        assert!(
            log.contains(message) && log.is_empty() == message.is_empty(),
            "{line}: {log}"
        );
    }
}

/// The files under `path` that hold `text` and that the owner's group or other users can read.
pub(super) fn exposed(path: &Path, text: &[u8]) -> Vec<PathBuf> {
    let mode = fs::metadata(path).unwrap().permissions().mode();
    if path.is_dir() {
        let entries = fs::read_dir(path).unwrap().filter(|_| mode & 0o011 != 0);
        return entries
            .flat_map(|entry| exposed(&entry.unwrap().path(), text))
            .collect();
    }
    let holds = memchr::memmem::find(&fs::read(path).unwrap(), text).is_some();
    Vec::from_iter((holds && mode & 0o044 != 0).then(|| path.to_owned()))
}

#[test]
fn credentials_are_private_without_security_settings() {
    let dir = tempfile::tempdir().unwrap();
    let run = |name: &str, flags: &[&str]| {
        Process::run(
            Command::new("sh")
                .args([
                    "-c",
                    "umask 0; exec \"$0\" \"$@\"",
                    env!("CARGO_BIN_EXE_sq"),
                ])
                .args(["serve", "--listen=127.0.0.1:0", "--set=reserve_bytes=0"])
                .args(["--data-dir", name])
                .args(flags)
                .current_dir(&dir)
                .stdout(Stdio::piped()),
        )
    };
    let check = |name: &str, broker: Process| {
        let users = commands::sq(broker.address, "user list", "").unwrap();
        assert!(users.contains("checkout-service"));
        drop(broker);
        let files = exposed(&dir.path().join(name), b"checkout-service");
        assert!(files.is_empty(), "{files:?}");
    };
    let new = run("first", &[]);
    commands::sq(new.address, "user add checkout-service", "secret").unwrap();
    check("first", new);
    // As release d767419 left it.
    let open = || {
        fs::set_permissions(
            dir.path().join("first/@raft"),
            Permissions::from_mode(0o755),
        )
    };
    open().unwrap();
    check("first", run("first", &[]));
    open().unwrap();
    let founder = run("first", &["--bootstrap-cluster"]);
    let join = format!("--join={}", founder.address);
    check("second", run("second", &[&join]));
    drop(founder);
    assert!(exposed(&dir.path().join("first"), b"checkout-service").is_empty());
}

#[test]
fn ignored_acls_are_reported() {
    let broker = Secured::run(tempfile::tempdir().unwrap(), &[]);
    broker.allow("--producer --topic t");
    let mut broker = broker.kill_and_restart(&[
        "--set=security.authorization=false",
        "--set=security.allow_weaker_than_cluster=true",
    ]);
    broker.process.signal(rustix::process::Signal::TERM);
    broker.process.wait();
    let log = fs::read_to_string(broker.dir.path().join("log")).unwrap();
    assert!(log.contains("ACLs are NOT enforced"), "{log}");
}
