//! Follows the advice of errors, with real processes. `tests/clients/advice.py` does so in clusters.
#![expect(clippy::disallowed_methods, reason = "writes real configuration files")]

use std::fs;
use std::io::ErrorKind;
use std::net::TcpListener;
use std::path::Path;
use std::process::{Command, Stdio};

use tempfile::TempDir;

use crate::process::Process;
use crate::support::child::RunToExit;

const UNIT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../sq/deploy/sq.service");
/// The check in the unit of version 0.1.2, as systemd runs it.
const RELEASED_CHECK: &str = "env SYSTEMD_EXEC_PID=$$ sq config check --config sq.toml";

/// A shell command line, in which `sq` is the binary under test.
fn shell(dir: &TempDir, line: &str) -> Command {
    let binaries = Path::new(env!("CARGO_BIN_EXE_sq")).parent().unwrap();
    let mut command = Command::new("/bin/sh");
    command
        .args(["-c", &format!("exec {line}")])
        .current_dir(dir)
        .env_clear()
        .env("HOME", dir.path())
        .env("PATH", format!("{}:/usr/bin:/bin", binaries.display()))
        .envs(["AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY"].map(|name| (name, "test")))
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped());
    command
}

/// Standard error, as `Ok` if the command has succeeded.
fn run(dir: &TempDir, line: &str) -> Result<String, String> {
    let output = shell(dir, line).run_to_exit();
    let text = String::from_utf8(output.stderr).unwrap();
    if output.status.success() {
        Ok(text)
    } else {
        Err(text)
    }
}

#[test]
fn the_systemd_unit_refuses_only_what_stops_a_broker() {
    let (dir, unit) = (TempDir::new().unwrap(), fs::read_to_string(UNIT).unwrap());
    let (_, check) = unit.split_once("ExecStartPre=/usr/local/bin/").unwrap();
    let check = check.lines().next().unwrap().replace("/etc/sq/", "");
    let hung = TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("http://{}", hung.local_addr().unwrap());
    let outage = format!(
        "listeners = 'SASL_PLAINTEXT://127.0.0.1:0'\n\
         remote = {{ url = 's3://bucket/sq', endpoint = '{url}' }}\n\
         security.oauth = {{ issuer = '{url}', audience = 'sq', jwks_url = '{url}/keys' }}"
    );
    let unused = "tls = { cert_file = 'missing', key_file = 'missing' }";
    let used = format!("listeners = 'SSL://127.0.0.1:0'\n{unused}");
    // The secret may be among the flags of ExecStart.
    let no_secret = "cluster.peer_listen = '0.0.0.0:0'";
    for (config, starts) in [
        (&*outage, true),
        (unused, false),
        (no_secret, true),
        (&*used, false),
        ("lisen = 1", false),
    ] {
        fs::write(dir.path().join("sq.toml"), config).unwrap();
        for line in [&*check, RELEASED_CHECK] {
            let result = run(&dir, line);
            assert_eq!(result.is_ok(), starts, "{line}: {config}: {result:?}");
        }
        if config != outage {
            run(&dir, "sq config check sq.toml").unwrap_err();
        }
    }
    hung.set_nonblocking(true).unwrap();
    assert_eq!(hung.accept().unwrap_err().kind(), ErrorKind::WouldBlock);
}

#[test]
fn a_port_or_directory_in_use_names_the_flag_that_changes_it() {
    const SERVE: &str = "sq serve --listen 127.0.0.1:0";
    let dir = TempDir::new().unwrap();
    let first = Process::run(&mut shell(&dir, SERVE));
    let (used, port) = (first.address, first.address.port());
    let member = format!("{SERVE} --data-dir second --bootstrap-cluster");
    for (line, advice) in [
        (format!("sq serve --listen {used}"), "with --listen"),
        (
            format!("sq serve --set listeners=PLAINTEXT://{used}"),
            "setting listeners",
        ),
        (SERVE.to_owned(), "its own --data-dir"),
        (format!("{member} --http {used}"), "with --http"),
        (
            format!("{member} --peer-listen {used}"),
            "with --peer-listen",
        ),
        (format!("sq dev --base-port {port}"), "pass --base-port"),
        (format!("sq dev --base-port 0 --http {used}"), "pass --http"),
    ] {
        let error = run(&dir, &line).unwrap_err();
        assert!(error.contains(advice), "{line}: {error}");
    }
    Process::run(&mut shell(&dir, &member));
}

#[test]
fn a_command_that_the_broker_suggests_has_the_address_and_the_login() {
    let dir = TempDir::new().unwrap();
    fs::write(dir.path().join("pass word"), "a long enough password").unwrap();
    let serve = "sq serve --set listeners=SASL_PLAINTEXT://127.0.0.1:0 \
                 --set 'security.bootstrap_password_file=pass word'";
    let broker = Process::run(&mut shell(&dir, serve));
    let line = format!("sq mirror status missing -b {}", broker.address);
    let error = run(&dir, &line).unwrap_err();
    assert!(error.contains("pass --sasl-username"), "{error}");
    let login = "--sasl-username admin --sasl-password-file 'pass word'";
    let error = run(&dir, &format!("{line} {login}")).unwrap_err();
    let suggested = error.split('`').nth(1).unwrap();
    assert!(suggested.contains(&broker.address.to_string()), "{error}");
    run(&dir, suggested).unwrap();
}

#[test]
fn every_change_that_shortens_the_undo_window_needs_yes() {
    let dir = TempDir::new().unwrap();
    let broker = Process::run(&mut shell(&dir, "sq serve --listen 127.0.0.1:0"));
    for (change, shortens) in [
        ("set undo.window_ms=3d", false),
        ("unset undo.window_ms", true),
        ("unset undo.window_ms", false),
        ("set undo.window_ms=2d --broker 1", false),
        ("set undo.window_ms=1h", false),
        ("unset undo.window_ms --broker 1", true),
        ("set undo.window_ms=1m", true),
        ("unset undo.window_ms", false),
    ] {
        let line = format!("sq config {change} -b {}", broker.address);
        let refusal = run(&dir, &line).err();
        assert_eq!(refusal.is_some(), shortens, "{change}: {refusal:?}");
        if let Some(refusal) = refusal {
            assert!(refusal.contains("window falls"), "{change}: {refusal}");
            run(&dir, &format!("{line} --yes")).unwrap();
        }
    }
}

/// Regression: a retention check that began before the undo hid the records again.
#[test]
fn the_undo_that_a_trim_suggests_lasts_beside_retention_checks() {
    let dir = TempDir::new().unwrap();
    let serve = "sq serve --listen 127.0.0.1:0 --set retention_check_interval_ms=1";
    let broker = Process::run(&mut shell(&dir, serve));
    let sq = |line: &str| run(&dir, &format!("sq {line} -b {}", broker.address)).unwrap();
    fs::write(dir.path().join("lines"), "a\nb\nc\n").unwrap();
    sq("produce t <lines");
    for _ in 0..sq_sim::test_scale(2, 600) {
        let said = sq("topic trim t --before-offset 2 --yes");
        run(&dir, said.split('`').nth(1).unwrap()).unwrap();
        sq("consume t >read");
        let read = fs::read_to_string(dir.path().join("read")).unwrap();
        assert_eq!(read, "a\nb\nc\n");
    }
}

#[test]
fn the_packaged_command_calls_itself_by_its_own_name() {
    let dir = TempDir::new().unwrap();
    std::os::unix::fs::symlink(env!("CARGO_BIN_EXE_sq"), dir.path().join("sq-broker")).unwrap();
    let run = |line: &str| shell(&dir, &format!("./sq-broker {line}")).run_to_exit();
    let said = String::from_utf8(run("profile create a -b 127.0.0.1:1").stderr).unwrap();
    assert!(
        said.starts_with("sq-broker: ") && said.contains("`sq-broker profile use a`"),
        "{said}"
    );
    fs::write(
        dir.path().join("completions"),
        run("completions bash").stdout,
    )
    .unwrap();
    let complete = "source completions; COMP_WORDS=(sq-broker topic cr); COMP_CWORD=2; \
                    $(complete -p sq-broker | grep -o _sq[^\\ ]*) sq-broker cr topic; echo $COMPREPLY";
    let completed = shell(&dir, &format!("bash -c '{complete}'")).run_to_exit();
    assert_eq!(String::from_utf8(completed.stdout).unwrap(), "create\n");

    assert!(run("man-pages man1").status.success());
    let page = |name| fs::read_to_string(dir.path().join("man1").join(name)).unwrap();
    assert!(page("sq-broker-topic-create.1").contains(r"replication\-factor"));
    assert!(page("sq-broker.1").contains(r"`sq\-broker serve`"));
}
