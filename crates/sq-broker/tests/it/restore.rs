//! `sq restore` and `sq config check` as processes, on buckets that are directories.
#![expect(clippy::disallowed_methods, reason = "inspects the buckets")]

use std::fs;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::path::Path;
use std::process::{Command, Stdio};

use serde_json::Value;
use tempfile::TempDir;

use crate::commands::sq;
use crate::process::{Process, serve};
use crate::support::child::RunToExit;

/// Runs a command line in a shell that has only `sq` as its environment.
fn shell(dir: &Path, line: &str) -> Command {
    let mut command = Command::new("/bin/sh");
    let path = Path::new(env!("CARGO_BIN_EXE_sq")).parent().unwrap();
    command.env_clear().env("PATH", path).current_dir(dir);
    command.args(["-c", &format!("exec {line}")]);
    command
}

/// Standard output on success, standard error on failure.
fn run(dir: &Path, line: &str) -> Result<String, String> {
    let output = shell(dir, line).run_to_exit();
    let [out, error] = [output.stdout, output.stderr].map(|text| String::from_utf8(text).unwrap());
    output.status.success().then_some(out).ok_or(error)
}

fn json(text: Result<String, String>) -> Value {
    serde_json::from_str(&text.unwrap()).unwrap()
}

#[test]
fn a_topic_and_then_the_broker_are_restored_by_the_printed_commands() {
    let dir = TempDir::new().unwrap();
    let (dir, mut command) = (dir.path(), serve(&dir.path().join("old")));
    command
        .current_dir(dir)
        .args(["--set", "remote.url=bucket", "--set", "reserve_bytes=0"]);
    let old = Process::run(&mut command);
    let call = |line: &str| sq(old.address, line, "");
    sq(old.address, "produce t", "a\nb\n").unwrap();
    call("backup").unwrap();
    call("topic delete t").unwrap();
    let points = json(call("restore --list --topic t --json"));
    assert_eq!(points[0]["end_offset"], 2);
    let restored = json(call("restore --topic t --as r --before now --json"));
    assert_eq!(restored["partitions"][0]["end_offset"], 2);
    assert_eq!(call("consume r").unwrap(), "a\nb\n");
    call("backup").unwrap();
    drop(old);

    let newest = &json(run(dir, "sq restore bucket --list --limit 1 --json"))[0]["manifest"];
    let topics = json(run(
        dir,
        &format!("sq restore bucket --list --manifest {newest} --json"),
    ));
    assert_eq!(topics[0]["topic"], "r");
    let line = "sq restore bucket --data-dir 'new data' --set \"remote.url=Jo's bucket\" --set reserve_bytes=0";
    let printed = run(dir, line).unwrap();
    fs::remove_dir_all(dir.join("bucket")).unwrap();
    let start = printed
        .lines()
        .find(|line| line.starts_with("  sq serve"))
        .unwrap();
    let mut command = shell("/".as_ref(), &format!("{start} --listen 127.0.0.1:0"));
    let new = Process::run(command.stdout(Stdio::piped()));
    assert_eq!(sq(new.address, "consume r", "").unwrap(), "a\nb\n");
}

#[test]
fn a_restored_directory_belongs_to_its_owner_whoever_restores() {
    use std::os::unix::fs::{MetadataExt, chown};

    let dir = TempDir::new().unwrap();
    let (dir, mut command) = (dir.path(), serve(&dir.path().join("old")));
    command
        .current_dir(dir)
        .args(["--set", "remote.url=bucket", "--set", "reserve_bytes=0"]);
    let old = Process::run(&mut command);
    sq(old.address, "produce t", "a\n").unwrap();
    sq(old.address, "backup", "").unwrap();
    drop(old);
    let own = rustix::process::geteuid().as_raw();
    let service = if own == 0 { 65534 } else { own };
    fs::create_dir(dir.join("new")).unwrap();
    chown(dir.join("new"), Some(service), None).unwrap();
    let printed = run(
        dir,
        "sq restore bucket --data-dir new --set remote.url=other",
    )
    .unwrap();
    assert_eq!(printed.contains("as user 65534"), own == 0, "{printed}");
    let mut paths = vec![dir.join("new"), dir.join("other")];
    while let Some(path) = paths.pop() {
        assert_eq!(
            path.metadata().unwrap().uid(),
            service,
            "{}",
            path.display()
        );
        paths.extend(
            path.read_dir()
                .into_iter()
                .flatten()
                .map(|entry| entry.unwrap().path()),
        );
    }
}

#[test]
fn flags_of_different_restores_are_not_mixed() {
    let dir = TempDir::new().unwrap();
    for (flags, reason) in [
        ("--topic t", "--as"),
        ("--as r", "--topic"),
        ("bucket --topic t --as r", "cannot be used"),
        ("--topic t --as r --data-dir d", "cannot be used"),
        ("bucket --manifest 1 --before now", "cannot be used"),
        ("bucket -b 127.0.0.1:1", "--bootstrap needs --topic"),
        ("bucket --data-dir=~user/data", "only a shell expands"),
    ] {
        let error = run(dir.path(), &format!("sq restore {flags}")).unwrap_err();
        assert!(error.contains(reason), "{flags}: {error}");
    }
    assert_eq!(fs::read_dir(&dir).unwrap().count(), 0);
}

#[test]
fn the_check_writes_to_the_bucket_and_leaves_nothing() {
    let dir = TempDir::new().unwrap();
    run(dir.path(), "sq config check --set remote.url=new/bucket").unwrap();
    assert_eq!(fs::read_dir(&dir).unwrap().count(), 0);
    fs::write(dir.path().join("file"), "").unwrap();
    let error = run(dir.path(), "sq config check --set remote.url=file/bucket").unwrap_err();
    assert!(error.contains("it is a file"), "{error}");
}

/// Answers one request as an empty S3 bucket without bulk delete does. Returns its method.
fn answer(stream: &TcpStream, refusal: u16) -> Option<String> {
    let mut reader = BufReader::new(stream);
    let lines = reader.by_ref().lines().map_while(Result::ok);
    let head: Vec<_> = lines.take_while(|line| !line.is_empty()).collect();
    let length = head
        .iter()
        .find_map(|line| line.strip_prefix("content-length: ")?.parse().ok());
    reader
        .read_exact(&mut vec![0; length.unwrap_or(0)])
        .unwrap();
    let method = head.first()?.split(' ').next()?;
    let (status, body) = match method {
        "GET" => (200, "<ListBucketResult/>"),
        "POST" => (refusal, ""),
        _ => (200, ""),
    };
    let headers = "ETag: 1\r\nLast-Modified: Thu, 01 Jan 2026 00:00:00 GMT\r\nConnection: close";
    let reply = format!(
        "HTTP/1.1 {status} X\r\n{headers}\r\nContent-Length: {}\r\n\r\n{body}",
        body.len()
    );
    reader.into_inner().write_all(reply.as_bytes()).unwrap();
    Some(method.to_owned())
}

#[test]
#[cfg_attr(not(feature = "s3"), ignore = "needs the S3 client")]
fn a_store_without_bulk_delete_gets_single_deletes() {
    for refusal in [400, 404, 405] {
        let server = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = server.local_addr().unwrap();
        let line = format!(
            "sq config check --set remote.url=s3://b --set remote.endpoint=http://{address}"
        );
        let mut command = shell("/".as_ref(), &line);
        command.envs([
            ("AWS_ACCESS_KEY_ID", "key"),
            ("AWS_SECRET_ACCESS_KEY", "secret"),
        ]);
        let (output, methods) = std::thread::scope(|scope| {
            let requests = server
                .incoming()
                .map_while(|stream| answer(&stream.unwrap(), refusal));
            let methods = scope.spawn(|| requests.collect::<Vec<_>>());
            let output = command.run_to_exit();
            // A connection without a request stops the server.
            drop(TcpStream::connect(address).unwrap());
            (output, methods.join().unwrap())
        });
        assert!(output.status.success(), "{output:?}");
        assert_eq!(methods, ["GET", "PUT", "GET", "POST", "DELETE"]);
    }
}
