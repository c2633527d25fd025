//! Connection profiles, and the warnings of `sq acl`.

use std::fs;
use std::io::Write;
use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};

use serde_json::{Value, json};
use tempfile::TempDir;

use super::{ADMIN_PASSWORD, Secured};
use crate::process::{Process, serve};
use crate::support::child::wait_for_output;
use crate::support::{TestBroker, block_on};

/// A user's home directory.
struct User(TempDir);

impl User {
    fn new() -> Self {
        Self(TempDir::new().unwrap())
    }

    fn file(&self) -> PathBuf {
        self.0.path().join(".config/sq/profiles.toml")
    }

    /// As in a shell, `line` may start with variables.
    fn spawn(&self, line: &str, directory: &str) -> Child {
        let variables = line.split(' ').map_while(|word| word.split_once('='));
        let mut command = Command::new(env!("CARGO_BIN_EXE_sq"));
        command
            .env_clear()
            .env("HOME", self.0.path())
            .envs(variables.clone())
            .current_dir(self.0.path().join(directory))
            .args(line.split(' ').skip(variables.count()))
            .args((!line.starts_with("profile")).then_some("--timeout-ms=60000"))
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped());
        command.spawn().unwrap()
    }

    /// Returns standard output. If `message` is empty, standard error must be too.
    #[track_caller]
    fn run(&self, line: &str, status: i32, message: &str) -> String {
        let output = wait_for_output(self.spawn(line, ""));
        let [out, errors] = [output.stdout, output.stderr].map(|b| String::from_utf8(b).unwrap());
        assert_eq!(output.status.code(), Some(status), "{line}: {errors}");
        assert!(errors.contains(message), "{line}: {errors}");
        assert_eq!(errors.is_empty(), message.is_empty(), "{line}: {errors}");
        assert!(!format!("{out}{errors}").contains(ADMIN_PASSWORD), "{line}");
        out
    }

    fn save(&self, broker: &Secured) {
        let address = broker.process.address;
        let line =
            format!("profile create prod -b {address} --sasl-username admin --save-password");
        let mut child = self.spawn(&line, "");
        writeln!(child.stdin.take().unwrap(), "{ADMIN_PASSWORD}").unwrap();
        assert!(wait_for_output(child).status.success());
    }
}

#[test]
fn credentials_go_only_to_the_cluster_of_their_profile() {
    block_on(async {
        let (prod, other, user) = (
            Secured::start().await,
            TestBroker::start().await,
            User::new(),
        );
        other.client_with("elsewhere").await;
        user.save(&prod);
        user.run("profile use prod", 0, "");
        let (own, foreign) = (prod.process.address, other.address);
        let (flag, variable) = (format!("-b {foreign}"), format!("SQ_BOOTSTRAP={foreign}"));
        let unused = "overrides profile \"prod\"";
        // The other broker has no SASL, so a login fails there.
        for (line, status, message, topic) in [
            ("topic list".to_owned(), 0, "", "hidden"),
            (format!("topic list -b {own}"), 0, "", "hidden"),
            (format!("topic list {flag}"), 0, unused, "elsewhere"),
            (format!("{variable} topic list"), 0, unused, "elsewhere"),
            (
                format!("SQ_PROFILE=prod topic list {flag}"),
                0,
                unused,
                "elsewhere",
            ),
            (
                format!("SQ_PROFILE=prod {variable} topic list"),
                1,
                "both",
                "",
            ),
            (
                format!("{variable} SQ_CLIENT_SASL_USERNAME=x topic list --profile prod"),
                0,
                "--profile overrides SQ_",
                "hidden",
            ),
            (
                format!("topic list --profile prod {flag}"),
                1,
                "does not use SASL",
                "",
            ),
            (
                "topic list --sasl-username checkout".to_owned(),
                1,
                "no password",
                "",
            ),
            (
                "SQ_CLIENT_SASL_PASSWORD=wrong topic list".to_owned(),
                1,
                "failed",
                "",
            ),
            (
                format!("topic list --profile typo {flag}"),
                1,
                "no profile \"typo\"",
                "",
            ),
        ] {
            assert!(user.run(&line, status, message).contains(topic), "{line}");
        }
        assert!(user.run("profile show", 0, "").contains("admin"));

        let text = fs::read_to_string(user.file()).unwrap();
        fs::write(user.file(), text.replace("sasl_password", "password")).unwrap();
        for line in ["topic list", "profile list", "profile delete prod"] {
            user.run(line, 1, "profiles.toml: line");
        }
        other.stop().await;
    });
}

#[test]
fn credentials_of_another_cluster_do_not_go_to_a_profile() {
    let (broker, user) = (block_on(Secured::start()), User::new());
    let address = broker.process.address;
    let create = format!("profile create p -b {address} --sasl-username admin");
    user.run(&create, 0, "no password");
    let line = format!("SQ_CLIENT_SASL_PASSWORD={ADMIN_PASSWORD} topic list --profile p");
    user.run(&line, 0, "");
    for variable in ["SQ_BOOTSTRAP=other.invalid:1", "SQ_CLIENT_SASL_USERNAME=x"] {
        user.run(&format!("{variable} {line}"), 1, "no password");
    }

    let write = |servers: &str| {
        let login = format!("sasl.username=admin\nsasl.password={ADMIN_PASSWORD}");
        let text = format!("bootstrap.servers={servers}\n{login}");
        fs::write(user.0.path().join("file"), text).unwrap();
    };
    let line = "topic list --profile p --command-config file";
    write("other.invalid:1");
    user.run(line, 1, "names other brokers");
    write(&address.to_string());
    user.run(line, 0, "replaces the credentials");
    // The listener has no TLS, so a connection that keeps the profile's TLS fails.
    user.run(&format!("{create} --tls --replace"), 0, "no password");
    user.run(line, 1, "sq: ");
}

#[test]
fn profiles_are_kept_in_a_private_file() {
    let user = User::new();
    let json = |line| serde_json::from_str::<Value>(&user.run(line, 0, "")).unwrap();
    assert_eq!(json("profile list --json"), json!([]));
    let names = ["a", "b", "c", "d"];
    let creating = names.map(|name| user.spawn(&format!("profile create {name} -b h:1"), ""));
    for child in creating {
        assert!(wait_for_output(child).status.success());
    }
    assert_eq!(json("profile list --json").as_array().unwrap().len(), 4);
    let mode = fs::metadata(user.file()).unwrap().permissions().mode();
    assert_eq!(mode & 0o777, 0o600);

    user.run("profile create a -b h:2", 1, "--replace");
    user.run("profile create e -b h:2 --tls-ca missing", 1, "missing");
    user.run("profile use e", 1, "no profile \"e\"");
    user.run("profile use a", 0, "");
    user.run("profile create a -b h:2 --replace", 0, "");
    assert_eq!(json("profile show --json")["bootstrap"], "h:2");
    user.run("profile delete a", 0, "no profile is selected");
    user.run("profile show", 1, "no profile is selected");
}

#[test]
fn relative_paths_work_from_another_directory() {
    let (broker, user) = (block_on(Secured::start()), User::new());
    let directory = user.0.path().join("work");
    fs::create_dir(&directory).unwrap();
    fs::write(user.0.path().join("secret"), ADMIN_PASSWORD).unwrap();
    let login = "--sasl-username admin --sasl-password-file ../secret";
    let line = format!("profile create p -b {} {login}", broker.process.address);
    assert!(wait_for_output(user.spawn(&line, "work")).status.success());
    fs::remove_dir(directory).unwrap();
    assert!(user.run("topic list --profile p", 0, "").contains("hidden"));

    let text = fs::read_to_string(user.file()).unwrap();
    let (start, _) = text.split_once("sasl_password_file").unwrap();
    for path in ["~/secret", "../../secret"] {
        let edited = format!("\u{feff}{start}sasl_password_file = '{path}'\r\n");
        fs::write(user.file(), edited).unwrap();
        user.run("SQ_PROFILE=p topic list", 0, "");
    }
}

#[test]
fn acl_flags_that_match_nothing_are_reported() {
    let (broker, user) = (block_on(Secured::start()), User::new());
    user.save(&broker);
    for (line, warning) in [
        (
            "add --allow-principal a --operation read --topic t --prefixed",
            "",
        ),
        (
            "add --allow-principal a --operation alter --cluster --prefixed",
            "no effect",
        ),
        ("list --topic tx --principal a", ""),
        ("list --topic u", "no ACL matches"),
        ("remove --principal a --principal typo", "User:typo"),
        ("list", ""),
    ] {
        user.run(&format!("acl {line} --profile prod"), 0, warning);
    }
}

#[test]
fn properties_on_the_command_line_are_checked_and_never_echoed() {
    let (prod, user) = (block_on(Secured::start()), User::new());
    let login = format!(
        "-X bootstrap.servers={} -X sasl.username=admin",
        prod.process.address
    );
    let jaas = format!("-X sasl.jaas.config=username=admin;password={ADMIN_PASSWORD};");
    fs::write(
        user.0.path().join("file"),
        "sasl.password=wrong\nsasl.mechanism=GSSAPI",
    )
    .unwrap();
    for (flags, status, message) in [
        (
            format!("-X sasl.password={ADMIN_PASSWORD} -X client.id=a"),
            0,
            "",
        ),
        (
            format!("{jaas} -X sasl.mechanisms=SCRAM-SHA-256 --command-config file"),
            0,
            "",
        ),
        (format!("{jaas} -X acks=1"), 0, "acks has no effect"),
        (format!("{jaas} -X group.id=g"), 1, "pass --group"),
        (
            format!("-X sasl.pasword={ADMIN_PASSWORD}"),
            1,
            "did you mean sasl.password?",
        ),
        (
            format!("-X sasl.password:{ADMIN_PASSWORD}="),
            1,
            "expects KEY=VALUE",
        ),
        (format!("-X {ADMIN_PASSWORD}"), 1, "expects KEY=VALUE"),
    ] {
        user.run(
            &format!("SQ_CLIENT_SASL_PASSWORD=wrong topic list {login} {flags}"),
            status,
            message,
        );
    }
    user.run(
        &format!("topic create x --config undo.window.ms=1d {login} {jaas}"),
        0,
        "",
    );
    user.run(
        &format!("topic delete x {login} {jaas}"),
        0,
        "-X 'sasl.username=admin' -X 'sasl.jaas.config=...'",
    );
    user.save(&prod);
    user.run(
        "topic list --profile prod -X sasl.username=checkout",
        1,
        "no password",
    );
}

#[test]
fn a_suggested_command_reaches_the_same_cluster_as_the_same_user() {
    let (prod, user) = (block_on(Secured::start()), User::new());
    user.save(&prod);
    fs::write(user.0.path().join("password"), ADMIN_PASSWORD).unwrap();
    let login = format!(
        "-b {} --sasl-username admin --sasl-password-file password",
        prod.process.address
    );
    user.run(
        "topic create x --config undo.window.ms=1d --profile prod",
        0,
        "",
    );
    for line in [
        &*format!("topic delete x {login}"),
        "SQ_CLIENT_SASL_USERNAME=other topic delete x --profile prod",
    ] {
        let errors = String::from_utf8(wait_for_output(user.spawn(line, "")).stderr).unwrap();
        let undo = errors
            .split('`')
            .nth(1)
            .unwrap()
            .strip_prefix("sq ")
            .unwrap();
        assert!(user.run(undo, 0, "").contains("brought back topic x"));
    }
}

#[test]
fn users_acls_and_profiles_can_be_set_up_twice() {
    let (prod, user) = (block_on(Secured::start()), User::new());
    user.save(&prod);
    user.run("profile use prod", 0, "");
    let saved = fs::read(user.file()).unwrap();
    user.run(
        "profile create prod -b other --if-not-exists",
        0,
        "already exists",
    );
    user.run("profile delete other --if-exists", 0, "does not exist");
    assert_eq!(fs::read(user.file()).unwrap(), saved);
    fs::write(user.0.path().join("password"), "a long password").unwrap();
    for (line, again) in [
        (
            "user add u --password-file password --if-not-exists",
            "already exists",
        ),
        ("user delete u --if-exists", "does not exist"),
    ] {
        assert_ne!(user.run(line, 0, ""), "");
        assert_eq!(user.run(line, 0, again), "");
    }
    prod.sq("acl remove --topic none", "").unwrap_err();
    prod.sq("acl remove --topic none --if-exists", "").unwrap();
}

#[test]
fn saving_a_registry_url_with_a_login_warns() {
    let user = User::new();
    let create = "profile create p -b host --replace --schema-registry";
    let line = format!("{create} http://ada:secret@registry");
    user.run(&line, 0, "stored unencrypted");
    user.run("profile use p", 0, "");
    assert!(!user.run("profile show", 0, "").contains("secret"));
    user.run(&format!("{create} http://registry"), 0, "");
}

#[test]
fn a_profile_survives_in_a_home_that_is_the_data_directory() {
    let user = User::new();
    user.run("profile create p -b host", 0, "pass --profile");
    for _ in 0..2 {
        let _broker = Process::run(serve(user.0.path()).env("SQ_RESERVE_BYTES", "0"));
        assert!(user.run("profile show p", 0, "").contains("host:9092"));
    }
}
