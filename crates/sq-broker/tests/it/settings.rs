//! Settings from files, variables and flags, as `sq config` reports them.

use std::io::Write;
use std::path::Path;
use std::process::{Command, Output, Stdio};

use serde_json::{Value, json};
use sq_config::Settings;
use tempfile::{NamedTempFile, TempDir};

use crate::commands::sq;
use crate::process::{Process, serve};
use crate::support::child::{RunToExit, wait_for_output};

fn config(arguments: &[&str], file: impl AsRef<[u8]>, variables: &[(&str, &str)]) -> Output {
    let mut path = NamedTempFile::new().unwrap();
    path.write_all(file.as_ref()).unwrap();
    let mut command = Command::new(env!("CARGO_BIN_EXE_sq"));
    command.env_clear().envs(variables.iter().copied());
    command.arg("config").args(arguments).arg(path.path());
    command.run_to_exit()
}

fn show(flags: &[&str], file: impl AsRef<[u8]>, variables: &[(&str, &str)]) -> Vec<Value> {
    let output = config(&[&["show", "--json"], flags].concat(), file, variables);
    assert!(output.status.success(), "{output:?}");
    serde_json::from_slice(&output.stdout).unwrap()
}

fn row<'a>(rows: &'a [Value], key: &str) -> &'a Value {
    rows.iter().find(|row| row["key"] == key).unwrap()
}

fn refusal(file: &str, variables: &[(&str, &str)]) -> String {
    let output = config(&["check"], file, variables);
    assert_eq!(output.status.code(), Some(1), "{output:?}");
    String::from_utf8(output.stderr).unwrap()
}

#[test]
fn spellings_have_the_right_value() {
    for (key, canonical, spellings) in [
        (
            "topic.segment.bytes",
            "1073741824",
            "1GiB| 1 gib |1Gi|1024MiB|1,073,741,824|1_073_741_824",
        ),
        (
            "reserve_bytes",
            "1500000",
            "1.5MB|1500 kb|1500000 bytes|1\u{a0}500\u{a0}000",
        ),
        ("scrub.bytes_per_second", "524288", "512KiB/s|.5 MiB"),
        ("topic.segment.ms", "1209600000", "14d|14 Days|2w|336H"),
        (
            "idle_mark_ms",
            "5400000",
            "1h30m|1h 30min|1.5h|5400s|5400000MS",
        ),
        ("topic.retention.ms", "-1", "-1|Forever|unlimited"),
        ("cluster.voters", "5", "5| 5 |+5"),
        ("direct_writes", "false", "false|False|NO|off|0"),
        ("roll.mode", "'reactive'", "Reactive| REACTIVE"),
        ("roll.soft_mark", "0.9", "0.9|90%|90 %"),
        ("roll.soft_mark", "'auto'", "Auto"),
        (
            "listen",
            "'[::1]:1'",
            "PLAINTEXT://[::1]:1|tcp://[::1]:1/| [::1]:1 ",
        ),
        (
            "cluster.join",
            "['[::1]:1', 'b:2']",
            "[::1]:1, b:2,|[\"[::1]:1\", \"b:2\"]",
        ),
    ] {
        let expected = Ok(Settings::from_toml(&format!("{key} = {canonical}")).unwrap());
        for spelling in spellings.split('|') {
            for key in [key.to_owned(), key.to_uppercase().replace('_', "-")] {
                let text = format!("{key} = '{spelling}'");
                assert_eq!(Settings::from_toml(&text), expected, "{text}");
            }
        }
    }
}

#[test]
fn ambiguous_values_are_refused() {
    for (key, spellings, cause) in [
        ("reserve_bytes", "1G|512m", "binary nor decimal"),
        (
            "reserve_bytes",
            "|MiB|7d|1,5MB|1,500MB|1.000|0,500|-1MB|1MB/s|99999999TiB",
            "such as 64MiB",
        ),
        ("topic.retention.ms", "1M", "minutes nor months"),
        (
            "sync_interval_ms",
            "0.5ms|0.0001s|1.000ms|500us|1h30|1s1s|1 month|1:30|1GiB",
            "such as 30s",
        ),
        ("default_partitions", "3s|1.5|1,2", "integer"),
        ("direct_writes", "2|maybe", "true nor false"),
        ("listen", "::1:9092", "brackets"),
        ("listen", "SSL://a:1", "PLAINTEXT://"),
        ("listen", "a:1,b:2", "single address"),
        ("data-dir = 'a'\ndata_dir", "b", "the same key"),
        ("[roll]\nlisten", "a:1", "did you mean listen?"),
    ] {
        for spelling in spellings.split('|') {
            let error = Settings::from_toml(&format!("{key} = '{spelling}'")).expect_err(spelling);
            assert!(error.to_string().contains(cause), "{spelling}: {error}");
        }
    }
}

#[test]
fn syntax_errors_give_the_line_number_but_not_the_value() {
    let error = refusal("\npassword = hunter2", &[]);
    assert!(
        error.contains("line 2") && error.contains("in quotes") && !error.contains("hunter2"),
        "{error}"
    );
}

#[test]
#[cfg(target_os = "linux")]
fn a_listener_without_a_host_advertises_the_host_name() {
    let name = Command::new("uname").arg("-n").run_to_exit().stdout;
    let config = Settings::from_toml("listen = ':9092'").unwrap();
    assert_eq!(config.validate(), Ok(()));
    assert_eq!(config.listen.to_string(), "0.0.0.0:9092");
    assert_eq!(config.advertised(1).host.as_bytes(), name.trim_ascii());
    show(&[], "listeners = 'PLAINTEXT://:9092'", &[]);
}

#[test]
fn the_file_may_be_a_pipe() {
    let (reader, mut writer) = std::io::pipe().unwrap();
    writer.write_all(b"default_partitions = 7").unwrap();
    drop(writer);
    let mut command = Command::new(env!("CARGO_BIN_EXE_sq"));
    command
        .args(["config", "show", "--json", "/dev/stdin"])
        .stdin(reader);
    let output = wait_for_output(command.stdout(Stdio::piped()).spawn().unwrap());
    let rows: Vec<_> = serde_json::from_slice(&output.stdout).unwrap();
    assert_eq!(row(&rows, "default_partitions")["value"], 7);
}

#[test]
fn secrets_are_redacted() {
    let variables = [("SQ_SECURITY_BOOTSTRAP_PASSWORD", "hunter2-hunter2")];
    for arguments in [&["show"][..], &["show", "--json"]] {
        let output = format!("{:?}", config(arguments, "", &variables));
        assert!(
            output.contains("[redacted]") && !output.contains("hunter2"),
            "{output}"
        );
    }
}

#[test]
fn file_encodings() {
    let text = "\u{feff}[cluster]\r\nrack = \"zürich\"\r\n";
    let utf16 = |order: fn(u16) -> [u8; 2]| text.encode_utf16().flat_map(order).collect();
    for bytes in [
        Vec::from(text),
        utf16(u16::to_le_bytes),
        utf16(u16::to_be_bytes),
    ] {
        assert_eq!(
            row(&show(&[], bytes, &[]), "cluster.rack")["value"],
            "zürich"
        );
    }
}

#[test]
fn kafka_properties_are_translated() {
    let file =
        "# Kafka\nnode.id=1\nlog.dirs=/a,/b\nlog.retention.hours = 2\nssl.key.password=hunter2";
    let error = refusal(file, &[]);
    assert!(
        error.contains("# node.id: not needed") && !error.contains("hunter2"),
        "{error}"
    );
    let toml: Vec<_> = error
        .lines()
        .filter(|line| line.starts_with("  "))
        .collect();
    let translated = Settings::from_toml(&toml.join("\n")).unwrap();
    assert_eq!(translated.topic.retention_ms, Some(7_200_000));
    assert_eq!(translated.data_dir.to_str(), Some("/a"));
    // The last is also valid TOML.
    for file in [file, "listeners=PLAINTEXT://:9092", "num.partitions=3"] {
        assert!(refusal(file, &[]).contains("server.properties"), "{file}");
    }
}

#[test]
fn sources_and_precedence() {
    let rows = show(
        &["--sync-interval-ms", "3s", "--set", "roll.mode = Reactive"],
        "sync_interval_ms = 1\nidle_mark_ms = 1\nreserve_bytes = 1",
        &[
            ("SQ_SYNC_INTERVAL_MS", "2"),
            ("SQ_IDLE_MARK_MS", "\"2s\"\r"),
            ("SQ_RESERVE_BYTES", ""),
        ],
    );
    for (key, expected) in [
        ("sync_interval_ms", json!([3000, "flag"])),
        ("roll.mode", json!(["reactive", "flag"])),
        ("idle_mark_ms", json!([2000, "environment"])),
        ("reserve_bytes", json!([1, "file"])),
        ("advertise", json!([null, "default"])),
    ] {
        let row = row(&rows, key);
        assert_eq!(json!([row["value"], row["source"]]), expected, "{key}");
    }
    assert!(refusal("", &[("SQ_ROLL_MODE", "lazy")]).starts_with("sq: SQ_ROLL_MODE: roll.mode:"));
    assert!(refusal("", &[("SQ_META_COMMIT_DELAY_MS", "1")]).contains("--unsafe-test-settings"));
}

#[test]
fn every_key_has_a_variable() {
    let mut defaults = show(&[], "", &[]);
    let names: std::collections::BTreeSet<_> = defaults
        .iter()
        .map(|row| row["variable"].to_string())
        .collect();
    assert_eq!(names.len(), defaults.len(), "two keys share a variable");
    defaults.retain(|row| !row["value"].is_null());
    let texts: Vec<_> = defaults
        .iter()
        .map(|row| row["value"].to_string())
        .collect();
    let names = defaults.iter().map(|row| row["variable"].as_str().unwrap());
    let variables: Vec<_> = names.zip(texts.iter().map(String::as_str)).collect();
    let rows = show(&[], "", &variables);
    for mut expected in defaults {
        expected["source"] = "environment".into();
        assert!(rows.contains(&expected), "{expected}");
    }
}

#[test]
fn unrelated_variables_are_ignored() {
    let names = [
        "SQ_DEEP",
        "SQ_PORT",
        "SQ_SERVICE_HOST",
        "SQ_CLUSTER_PORT",
        "SQ_HTTP_PORT",
        "SQ_",
    ];
    let output = config(
        &["check"],
        "",
        &names.map(|name| (name, "tcp://127.0.0.1:1")),
    );
    assert!(output.status.success(), "{output:?}");
    assert_eq!(output.stderr, b"");
}

#[test]
fn a_variable_without_its_table_gets_a_hint() {
    let output = config(&["check"], "", &[("SQ_AUTHORIZATION", "true")]);
    let log = String::from_utf8(output.stderr).unwrap();
    assert!(log.contains("mean SQ_SECURITY_AUTHORIZATION?"), "{log}");
}

#[test]
fn a_leading_tilde_is_the_home_directory_in_every_source() {
    let file = "tls.ca_file = '${HOME}/ca'\nremote.url = '~/bucket'";
    let variables = [("HOME", "/no-home"), ("SQ_TLS_CERT_FILE", "$HOME/cert")];
    let flags = [
        "--data-dir=~/data",
        "--set=tls.key_file=~/key",
        "--secret-file=~",
    ];
    let listener = "\nlisteners = 'SSL://127.0.0.1:0'";
    let rows = show(&flags, format!("{file}{listener}"), &variables);
    for (key, expected) in [
        ("tls.ca_file", "/no-home/ca"),
        ("remote.url", "file:///no-home/bucket"),
        ("tls.cert_file", "/no-home/cert"),
        ("data_dir", "/no-home/data"),
        ("tls.key_file", "/no-home/key"),
        ("cluster.secret_file", "/no-home"),
    ] {
        assert_eq!(row(&rows, key)["value"], expected);
    }
    for url in ["file://~/b", "file:///~/b", "file://$HOME/b"] {
        let rows = show(&[], format!("remote.url = '{url}'"), &variables[..1]);
        assert_eq!(row(&rows, "remote.url")["value"], "file:///no-home/b");
    }
    assert!(refusal(file, &[]).contains("HOME is not set"));
}

#[test]
#[expect(clippy::disallowed_methods, reason = "prepares the directories")]
fn data_in_a_folder_named_tilde_stays_in_use() {
    let (work, home) = (TempDir::new().unwrap(), TempDir::new().unwrap());
    let command = |data_dir: &str| {
        let mut command = serve(Path::new(data_dir));
        command.current_dir(&work).env("HOME", home.path());
        command.args(["--set", "reserve_bytes=0"]);
        command
    };
    let start = |data_dir| Process::run(&mut command(data_dir));
    sq(start("./~/data").address, "topic create kept", "").unwrap();
    let topics = sq(start("~/data").address, "topic list", "").unwrap();
    assert!(topics.contains("kept") && !home.path().join("data").exists());

    std::fs::create_dir(home.path().join("data")).unwrap();
    std::fs::write(home.path().join("data/@stamp"), "").unwrap();
    let refused = command("~/data").run_to_exit();
    assert!(String::from_utf8_lossy(&refused.stderr).contains("exists both"));
}
