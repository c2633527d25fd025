//! Times, address lists, names and files as people type and save them.

#![expect(
    clippy::disallowed_methods,
    reason = "prepares the files of real processes"
)]

use std::fs;
use std::net::SocketAddr;
use std::path::Path;
use std::process::Command;

use tempfile::TempDir;
use tokio::net::TcpSocket;

use crate::commands;
use crate::process::{Process, serve};
use crate::support::block_on;
use crate::support::child::RunToExit;

/// Whether the command succeeded, its standard output and its standard error.
pub(crate) fn run(dir: impl AsRef<Path>, line: &str) -> (bool, String, String) {
    let mut sq = Command::new(env!("CARGO_BIN_EXE_sq"));
    let output = sq.current_dir(dir).env_clear().args(line.split(' '));
    let output = output.run_to_exit();
    let [out, error] = [output.stdout, output.stderr].map(|text| String::from_utf8(text).unwrap());
    (output.status.success(), out, error)
}

/// As Windows PowerShell saves it.
pub(crate) fn utf16(text: &str) -> Vec<u8> {
    let units = "\u{feff}".encode_utf16().chain(text.encode_utf16());
    units.flat_map(u16::to_le_bytes).collect()
}

/// A broker whose topic `t` has one record.
fn start() -> (Process, TempDir, SocketAddr) {
    let dir = TempDir::new().unwrap();
    let mut command = serve(&dir.path().join("data"));
    command.args(["--set=reserve_bytes=0", "--set=group.log_partitions=1"]);
    let broker = Process::run(&mut command);
    let address = broker.address;
    commands::sq(address, "produce t", "a\n").unwrap();
    (broker, dir, address)
}

#[test]
fn times_select_records() {
    let (_broker, _dir, address) = start();
    let sq = |line: &str| commands::sq(address, line, "");
    let reset = |time| {
        sq(&format!(
            "group reset g --topic t --json --to-timestamp {time}"
        ))
    };
    for (time, offset, records) in [
        ("-1d", 0, "a\n"),
        ("2020-01-01", 0, "a\n"),
        ("4000000000s", 1, ""),
        ("2099-12-25T22:00+01:00", 1, ""),
    ] {
        assert!(reset(time).unwrap().contains(&format!("\"new\":{offset}")));
        assert_eq!(sq(&format!("consume t --from @{time}")).unwrap(), records);
    }
    for refused in [reset("4000000000"), sq("consume t --from @4000000000")] {
        assert!(refused.unwrap_err().contains("Unix seconds"));
    }
}

#[test]
fn every_bootstrap_address_is_tried() {
    block_on(async {
        let (_broker, dir, live) = start();
        // One port refuses connections, and the other never answers.
        let [refusing, silent] = [(); 2].map(|()| {
            let socket = TcpSocket::new_v4().unwrap();
            socket.bind("127.0.0.1:0".parse().unwrap()).unwrap();
            socket
        });
        let listener = silent.listen(8).unwrap();
        let (dead, silent) = (
            refusing.local_addr().unwrap(),
            listener.local_addr().unwrap(),
        );
        let servers = format!("bootstrap.servers={dead}, {live}").replace(':', "\\:");
        fs::write(dir.path().join("client"), servers).unwrap();
        for flags in [
            format!("-b {dead},{live},"),
            format!("--bootstrap {silent} -b {live} --timeout-ms 1h"),
            "--command-config client".to_owned(),
        ] {
            let outcome = run(&dir, &format!("consume t {flags}"));
            assert_eq!(outcome, (true, "a\n".into(), String::new()), "{flags}");
        }
        let command = format!("topic list -b {dead},{silent} --timeout-ms 100");
        let (succeeded, _, error) = run(&dir, &command);
        assert!(!succeeded && error.contains(&format!("{dead}")), "{error}");
        assert!(
            error.contains(&format!("{silent} did not answer")),
            "{error}"
        );
    });
}

#[test]
fn client_settings_are_reported() {
    let (_broker, dir, address) = start();
    for (text, succeeds, expected) in [
        (
            "security.protocol=PLAINTEXT\nssl.ca.location=ca.pem",
            true,
            "sq: ignoring ssl.ca.location: security.protocol is not SSL or SASL_SSL\n",
        ),
        (
            "ssl.ca.location=ca.pem",
            false,
            "sq: ca.pem: no such file\n",
        ),
        (
            "ssl.ca.pem=hunter2",
            false,
            "sq: ssl.ca.pem: is not PEM, DER, PKCS#12 or JKS; export it in one of these formats\n",
        ),
    ] {
        fs::write(dir.path().join("client"), text).unwrap();
        let line = format!("topic list -b {address} --command-config client");
        let (succeeded, _, error) = run(&dir, &line);
        assert_eq!((succeeded, &*error), (succeeds, expected));
    }
}

#[test]
fn secrets_match_in_any_encoding() {
    const SECRET: &str = "0123456789abcdef\r\n";
    let dir = TempDir::new().unwrap();
    let member = |name: &str, secret: &[u8], flag: &str| {
        let file = dir.path().join(format!("{name}.secret"));
        fs::write(&file, secret).unwrap();
        let mut command = serve(&dir.path().join(name));
        command.args(["--set=reserve_bytes=0", flag, "--secret-file"]);
        Process::run(command.arg(file))
    };
    let marked = format!("\u{feff}{SECRET}");
    let first = member("a", marked.as_bytes(), "--bootstrap-cluster");
    let join = format!("--join={}", first.address);
    let _others = [
        member("b", SECRET.as_bytes(), &join),
        member("c", &utf16(SECRET), &join),
    ];
    let status = commands::sq(first.address, "cluster status --json", "").unwrap();
    let status: serde_json::Value = serde_json::from_str(&status).unwrap();
    assert_eq!(status["brokers"].as_array().unwrap().len(), 3);
}

#[test]
fn config_says_what_it_read() {
    const NO_FILE: &str = "sq: no configuration file was given; read only the defaults\n";
    let dir = TempDir::new().unwrap();
    let valid = "the configuration is valid\n".to_owned();
    assert_eq!(run(&dir, "config check"), (true, valid, NO_FILE.into()));
    fs::write(dir.path().join("sq.toml"), "broken").unwrap();
    for line in ["config check", "config check --json", "config show"] {
        assert_eq!(
            run(&dir, line).2,
            format!("{NO_FILE}sq: ./sq.toml is not read unless you pass --config sq.toml\n")
        );
    }
    assert!(!run(&dir, "config check sq.toml").0);
}

#[test]
fn a_mistyped_group_is_reported() {
    let (_broker, dir, address) = start();
    for (line, expected) in [
        (
            "reset billing --topic t --to-latest",
            "sq: group \"billing\" is new and was created\n",
        ),
        ("reset billing --topic t --to-earliest", ""),
        (
            "reset biling --topic t --to-latest --dry-run",
            "sq: group \"biling\" is new and would be created; did you mean \"billing\"?\n",
        ),
        (
            "reset biling --to-latest",
            "sq: group \"biling\" has no committed offsets; pass --topic; did you mean \"billing\"?\n",
        ),
        (
            "describe Billing",
            "sq: group \"Billing\" does not exist; did you mean \"billing\"?\n",
        ),
        ("delete orders", "sq: group \"orders\" does not exist\n"),
    ] {
        assert_eq!(run(&dir, &format!("group {line} -b {address}")).2, expected);
    }
}
