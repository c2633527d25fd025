//! Start-up, shutdown and restart of the real binary.

use std::io::{BufRead, BufReader, Read};
use std::net::SocketAddr;
use std::os::fd::{AsRawFd, OwnedFd};
use std::path::Path;
use std::process::{Command, Output, Stdio};
use std::time::Duration;

use kafka_protocol::messages::DeleteRecordsRequest;
use kafka_protocol::messages::delete_records_request::{
    DeleteRecordsPartition, DeleteRecordsTopic,
};
use rustix::process::{Pid, Signal, kill_process};
use sq_sim::{Clock, SystemClock};
use tempfile::TempDir;
use tokio::signal::unix::SignalKind;

use crate::support::child::{
    RunToExit, Watched, in_own_process, wait_for, wait_for_exit, wait_for_output,
};
use crate::support::{
    Batch, Client, FETCH, LIST_OFFSETS, block_on, expect_done, fetch, metadata, name, produce,
};

pub(crate) struct Process {
    child: Watched,
    pub(crate) address: SocketAddr,
    greeting: Vec<String>,
}

fn sq(arguments: &[&str]) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_sq"));
    command
        .args(arguments)
        .stdout(Stdio::piped())
        .stderr(Stdio::piped());
    command
}

pub(crate) fn serve(data_dir: &Path) -> Command {
    let data_dir = data_dir.to_str().unwrap();
    sq(&["serve", "--listen", "127.0.0.1:0", "--data-dir", data_dir])
}

impl Process {
    fn start(data_dir: &Path) -> Self {
        Self::run(&mut serve(data_dir))
    }

    pub(crate) fn run(command: &mut Command) -> Self {
        Self::started(Watched::spawn(command))
    }

    /// Waits until the broker listens.
    pub(crate) fn started(mut child: Watched) -> Self {
        let output = BufReader::new(child.stdout.take().unwrap());
        let greeting: Vec<String> = wait_for(&mut child, "start", |_| {
            output.lines().take(3).map(Result::unwrap).collect()
        });
        assert_eq!(
            greeting.len(),
            3,
            "the broker did not start: {}",
            String::from_utf8_lossy(&child.log())
        );
        let address = greeting[0]
            .split_whitespace()
            .nth(3)
            .unwrap()
            .parse()
            .unwrap();
        Self {
            child,
            address,
            greeting,
        }
    }

    pub(crate) fn signal(&self, signal: Signal) {
        kill_process(Pid::from_child(&self.child), signal).unwrap();
    }

    #[track_caller]
    pub(crate) fn wait(&mut self) -> Option<i32> {
        wait_for_exit(&mut self.child).code()
    }
}

pub(crate) fn output(arguments: &[&str]) -> Output {
    sq(arguments).run_to_exit()
}

/// Deletes the records of topic `t` below `to`, or all for -1. Returns the error code and the log start offset.
pub(crate) async fn delete_records(client: &mut Client, to: i64) -> (i16, i64) {
    let partition = DeleteRecordsPartition::default().with_offset(to);
    let topic = DeleteRecordsTopic::default().with_name(name("t"));
    let request = DeleteRecordsRequest::default()
        .with_topics(vec![topic.with_partitions(vec![partition])])
        .with_timeout_ms(10_000);
    let answer = client.call(2, &request).await.topics[0].partitions[0].clone();
    (answer.error_code, answer.low_watermark)
}

/// Runs operations that log: topic creation, rolls and shutdown.
fn works_and_ends_in_order(process: &mut Process) {
    block_on(async {
        let mut client = Client::connect(process.address).await;
        let small = [("segment.bytes", "4096")];
        assert_eq!(client.create("t", 1, &small).await, 0);
        for offset in 0..60 {
            let batch = Batch::of(1).sized(500).bytes();
            assert_eq!(client.append("t", batch).await, offset);
        }
        assert_eq!(delete_records(&mut client, -1).await, (0, 60));
    });
    process.signal(Signal::TERM);
    assert_eq!(process.wait(), Some(0));
}

#[test]
fn a_closed_stderr_does_not_break_the_broker() {
    // Regression: with `sq serve 2>&1 | head` or a closed terminal, every log line panicked, which
    // broke topic creation and rolls.
    let dir = TempDir::new().unwrap();
    let mut process = Process::started(Watched::with_pipe(&mut serve(dir.path())));
    drop(process.child.stderr.take());
    works_and_ends_in_order(&mut process);
}

#[test]
fn a_full_stderr_pipe_does_not_block_the_broker() {
    // Regression: each roll logs a line under a lock that appends need. After about 200 rolls an
    // unread pipe filled up and stalled every partition.
    let dir = TempDir::new().unwrap();
    let mut process = Process::started(Watched::with_pipe(&mut serve(dir.path())));
    let unread = process.child.stderr.as_ref().unwrap().as_raw_fd();
    let flags = rustix::fs::OFlags::WRONLY | rustix::fs::OFlags::NONBLOCK;
    let path = format!("/proc/self/fd/{unread}");
    let pipe = rustix::fs::open(path, flags, rustix::fs::Mode::empty()).unwrap();
    // Write whole pages, so that the pipe is completely full.
    while rustix::io::write(&pipe, &[b'\n'; 4096]).is_ok() {}
    works_and_ends_in_order(&mut process);
}

#[test]
fn startup_prints_the_address_data_dir_and_an_example_command() {
    let dir = TempDir::new().unwrap();
    let mut process = Process::run(&mut serve(dir.path()));
    let address = process.address.to_string();
    assert!(process.greeting[0].contains(&address));
    assert!(process.greeting[1].contains(dir.path().to_str().unwrap()));
    assert!(process.greeting[2].contains("kcat") && process.greeting[2].contains(&address));
    process.signal(Signal::TERM);
    assert_eq!(process.wait(), Some(0));
    let log = String::from_utf8(process.child.log()).unwrap();
    // openraft's election messages would bury the useful lines.
    assert!(
        log.contains("stopped") && !log.contains("INFO openraft"),
        "{log}"
    );
}

#[test]
fn a_signal_drains_syncs_and_exits_with_0() {
    // Regression: SIGHUP killed the broker at once, so the next start had to recover every log.
    in_own_process(async {
        // Under `nohup`, a broker would inherit SIGHUP as ignored and keep ignoring it. A signal
        // that has a handler here is reset to its default by exec.
        let _handler = tokio::signal::unix::signal(SignalKind::hangup()).unwrap();
        for signal in [Signal::TERM, Signal::INT, Signal::HUP] {
            let dir = TempDir::new().unwrap();
            let mut process = Process::start(dir.path());
            let mut client = Client::connect(process.address).await;
            client.call(12, &metadata(Some(&["t"]))).await;
            client.append("t", Batch::of(3).bytes()).await;
            // A fetch that waits an hour at the log end.
            client
                .send(FETCH, &fetch("t", 0, 3).with_max_wait_ms(3_600_000))
                .await;
            // A round trip on another connection gives the fetch time to start.
            assert_eq!(Client::connect(process.address).await.end("t").await, 3);
            process.signal(signal);
            let what = format!("{signal:?} ends the fetch");
            let answered = expect_done(&what, client.receive_frame()).await;
            assert!(answered.is_none_or(|frame| !frame.is_empty()));
            drop(client);
            assert_eq!(process.wait(), Some(0), "{signal:?}");

            let mut again = Process::start(dir.path());
            let mut client = Client::connect(again.address).await;
            assert_eq!(client.fetch("t", 0).await.1.len(), 3);
            assert_eq!(client.append("t", Batch::of(1).bytes()).await, 3);
            drop(client);
            again.signal(signal);
            assert_eq!(again.wait(), Some(0), "{signal:?}");
        }
    });
}

#[test]
fn sighup_stays_ignored_under_nohup() {
    // Ignore SIGHUP, as `nohup` does. If the broker handled it, it would stop, or exit at once on the next signal.
    let dir = TempDir::new().unwrap();
    let script = format!(
        "trap '' HUP && exec {} serve --listen 127.0.0.1:0 --data-dir {}",
        env!("CARGO_BIN_EXE_sq"),
        dir.path().display()
    );
    let mut command = Command::new("sh");
    let command = command.args(["-c", &script]).stdout(Stdio::piped());
    let mut process = Process::run(command);
    for _ in 0..2 {
        process.signal(Signal::HUP);
        let address = process.address;
        block_on(async {
            let mut client = Client::connect(address).await;
            client.call(12, &metadata(Some(&["t"]))).await;
        });
    }
    process.signal(Signal::TERM);
    assert_eq!(process.wait(), Some(0));
}

#[test]
fn acknowledged_records_survive_a_kill() {
    let dir = TempDir::new().unwrap();
    let mut end = 0;
    for _ in 0..3 {
        let mut process = Process::start(dir.path());
        let address = process.address;
        block_on(async {
            let mut client = Client::connect(address).await;
            client.call(12, &metadata(Some(&["t"]))).await;
            assert_eq!(client.end("t").await, end);
            for _ in 0..20 {
                assert_eq!(client.append("t", Batch::of(2).bytes()).await, end);
                end += 2;
            }
            let response = client.call(FETCH, &fetch("t", 0, 0)).await;
            let records = response.responses[0].partitions[0].records.clone();
            let offsets: Vec<i64> = crate::support::values(records)
                .into_iter()
                .map(|v| v.0)
                .collect();
            assert!(offsets.into_iter().eq(0..end));
        });
        process.signal(Signal::KILL);
        assert_eq!(process.wait(), None);
    }
}

#[test]
fn deleted_records_stay_deleted_after_a_kill() {
    // The reported low watermark survives a kill right after the response.
    let dir = TempDir::new().unwrap();
    let mut deleted = -1;
    for round in 0..6 {
        let mut process = Process::start(dir.path());
        let address = process.address;
        block_on(async {
            let mut client = Client::connect(address).await;
            client.call(12, &metadata(Some(&["t"]))).await;
            let earliest = client.list_offsets(LIST_OFFSETS, "t", -2).await;
            assert_eq!(earliest.offset, deleted.max(0));
            let end = client.end("t").await;
            assert_eq!(client.append("t", Batch::of(5).bytes()).await, end);
            // Inside the batch, or everything.
            let to = if round % 2 == 0 { end + 3 } else { -1 };
            let expected = if to == -1 { end + 5 } else { to };
            assert_eq!(delete_records(&mut client, to).await, (0, expected));
            deleted = expected;
            process.signal(Signal::KILL);
        });
        assert_eq!(process.wait(), None);
    }
}

#[test]
fn the_open_file_limit_is_raised_to_the_hard_limit() {
    // Regression: a broker with a few hundred partitions exhausted the common default limit of 1,024.
    let dir = TempDir::new().unwrap();
    let script = format!(
        "ulimit -S -n 200 && exec {} serve --listen 127.0.0.1:0 --data-dir {}",
        env!("CARGO_BIN_EXE_sq"),
        dir.path().display()
    );
    let mut command = Command::new("sh");
    command.args(["-c", &script]).stdout(Stdio::piped());
    let mut process = Process::run(&mut command);
    let limits = format!("/proc/{}/limits", process.child.id());
    let file = rustix::fs::open(
        &limits,
        rustix::fs::OFlags::RDONLY,
        rustix::fs::Mode::empty(),
    );
    let mut text = String::new();
    std::fs::File::from(file.unwrap())
        .read_to_string(&mut text)
        .unwrap();
    let line = text
        .lines()
        .find(|line| line.starts_with("Max open files"))
        .unwrap();
    let numbers: Vec<&str> = line.split_whitespace().skip(3).take(2).collect();
    assert_eq!(numbers[0], numbers[1], "{line}");
    process.signal(Signal::TERM);
    assert_eq!(process.wait(), Some(0));
}

#[test]
fn a_second_process_on_the_same_directory_is_refused() {
    let dir = TempDir::new().unwrap();
    let data_dir = dir.path().to_str().unwrap();
    let mut first = Process::start(dir.path());
    let second = output(&["serve", "--listen", "127.0.0.1:0", "--data-dir", data_dir]);
    assert_eq!(second.status.code(), Some(1));
    let message = String::from_utf8(second.stderr).unwrap();
    assert!(message.contains("in use by another process"), "{message}");
    let address = first.address;
    block_on(async {
        let mut client = Client::connect(address).await;
        client.call(12, &metadata(Some(&["t"]))).await;
        client.append("t", Batch::of(1).bytes()).await;
    });
    // A kill also releases the lock.
    first.signal(Signal::KILL);
    first.wait();
    let mut third = Process::start(dir.path());
    third.signal(Signal::TERM);
    assert_eq!(third.wait(), Some(0));
}

#[test]
fn invalid_settings_are_refused_with_the_reason() {
    let dir = TempDir::new().unwrap();
    let file = dir.path().join("sq.toml");
    let data_dir = dir.path().join("data");
    let (file, data_dir) = (file.to_str().unwrap(), data_dir.to_str().unwrap());
    let write = |text: &str| {
        let flags =
            rustix::fs::OFlags::WRONLY | rustix::fs::OFlags::CREATE | rustix::fs::OFlags::TRUNC;
        let handle = rustix::fs::open(file, flags, rustix::fs::Mode::RWXU).unwrap();
        rustix::io::write(&handle, text.as_bytes()).unwrap();
    };
    let refused = |arguments: &[&str], reason: &str| {
        let output = output(arguments);
        assert_eq!(output.status.code(), Some(1), "{arguments:?}");
        let message = String::from_utf8(output.stderr).unwrap();
        assert!(message.contains(reason), "{message}");
    };
    write("listne = \"127.0.0.1:0\"");
    refused(
        &["serve", "--config", file, "--data-dir", data_dir],
        "listen",
    );
    refused(&["serve", "--config", "/no/such/file"], "/no/such/file");
    refused(
        &["serve", "--listen", "0.0.0.0:0", "--data-dir", data_dir],
        "advertise",
    );
    refused(
        &["serve", "--advertise", "0.0.0.0:1", "--data-dir", data_dir],
        "0.0.0.0",
    );
    write("listen = \"192.0.2.1:1\"");
    refused(
        &["serve", "--config", file, "--data-dir", data_dir],
        "can't listen on 192.0.2.1:1",
    );
}

#[test]
fn commit_delay_requires_the_unsafe_test_settings_flag() {
    let dir = TempDir::new().unwrap();
    let file = dir.path().join("sq.toml");
    let flags = rustix::fs::OFlags::WRONLY | rustix::fs::OFlags::CREATE;
    let handle = rustix::fs::open(&file, flags, rustix::fs::Mode::RWXU).unwrap();
    let text = b"listen = \"127.0.0.1:0\"\n[meta]\ncommit_delay_ms = 700";
    rustix::io::write(&handle, text).unwrap();
    let data_dir = dir.path().join("data");
    let mut arguments = vec!["serve", "--config", file.to_str().unwrap()];
    arguments.extend(["--data-dir", data_dir.to_str().unwrap()]);
    let refused = output(&arguments);
    assert_eq!(refused.status.code(), Some(1));
    let message = String::from_utf8(refused.stderr).unwrap();
    assert!(message.contains("meta.commit_delay_ms"), "{message}");
    assert!(message.contains("--unsafe-test-settings"), "{message}");

    arguments.push("--unsafe-test-settings");
    let process = Process::run(&mut sq(&arguments));
    block_on(async {
        let mut client = Client::connect(process.address).await;
        let began = SystemClock.now();
        client.call(12, &metadata(Some(&["t"]))).await;
        assert!(began.elapsed() >= Duration::from_millis(700));
        // Appends wait for no commit.
        assert_eq!(client.append("t", Batch::of(1).bytes()).await, 0);
    });
}

#[test]
fn the_last_rolls_of_a_topic_are_shown() {
    let dir = TempDir::new().unwrap();
    let process = Process::start(dir.path());
    let address = process.address.to_string();
    let ask = |arguments: &[&str]| {
        let arguments = [arguments, &["--bootstrap", &address]].concat();
        let output = output(&arguments);
        let text = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
        (output.status.code(), text)
    };
    let create = ["topic", "create", "t", "--partitions", "2", "--config"];
    let created = ask(&[&create[..], &["segment.bytes=4096"]].concat());
    assert_eq!(created.0, Some(0), "{}", created.1);
    let mut end = 0;
    let mut rolls = Vec::new();
    // A roll is listed only after its background work completes.
    while rolls.len() < 3 {
        block_on(async {
            let mut client = Client::connect(process.address).await;
            for _ in 0..10 {
                assert_eq!(
                    client.append("t", Batch::of(1).sized(500).bytes()).await,
                    end
                );
                end += 1;
            }
        });
        let (code, text) = ask(&["roll", "log", "t"]);
        assert_eq!(code, Some(0), "{text}");
        let rows = text.lines().map(|line| line.split('\t').map(str::to_owned));
        let mut rows: Vec<Vec<String>> = rows.map(Iterator::collect).collect();
        let titles = rows.remove(0);
        assert!(rows.iter().all(|row| row.len() == titles.len()), "{text}");
        rolls = rows;
        assert!(end < 1_000, "{text}");
    }
    let column = |row: &[String], n: usize| row[n].parse::<i64>().unwrap();
    let [.., from, to] = &rolls[0][..] else {
        panic!("{rolls:?}")
    };
    assert_ne!(from, to);
    for pair in rolls.windows(2) {
        assert!(column(&pair[0], 1) <= column(&pair[1], 1), "by time");
        assert!(column(&pair[0], 2) < column(&pair[1], 2), "and by offset");
        let [.., to] = &pair[0][..] else { panic!() };
        let [.., from, _] = &pair[1][..] else {
            panic!()
        };
        assert_eq!(to, from, "one goes on where the other ended");
    }
    for roll in &rolls {
        assert_eq!((column(roll, 0), roll[3].as_str()), (0, "size"));
        assert!((1..end).contains(&column(roll, 2)));
        assert!((1..=2 * 4096).contains(&column(roll, 4)));
    }
    let one = ask(&["roll", "log", "t", "--last", "1", "--partition", "0"]).1;
    assert_eq!(one.lines().count(), 2, "{one}");
    let none = ask(&["roll", "log", "t", "--partition", "1"]).1;
    assert_eq!(none.lines().count(), 1, "{none}");
    for arguments in [
        &["roll", "log", "u"][..],
        &["roll", "log", "t", "--partition", "2"],
    ] {
        let (code, text) = ask(arguments);
        assert_eq!(code, Some(1));
        assert!(text.contains("does not exist"), "{text}");
    }
}

#[test]
fn a_failed_output_write_is_an_error_but_a_closed_pipe_is_not() {
    // Regression: `sq topic list > file` on a full disk left an empty file and reported success.
    let dir = TempDir::new().unwrap();
    let process = Process::start(dir.path());
    block_on(async {
        let mut client = Client::connect(process.address).await;
        assert_eq!(client.create("t", 1, &[]).await, 0);
    });
    let bootstrap = process.address.to_string();
    for command in [&["topic", "list"][..], &["roll", "log", "t"]] {
        let run = |output: OwnedFd| {
            let mut command = sq(&[command, &["--bootstrap", &bootstrap]].concat());
            wait_for_output(command.stdout(output).spawn().unwrap())
        };
        let flags = rustix::fs::OFlags::WRONLY;
        let full = rustix::fs::open("/dev/full", flags, rustix::fs::Mode::empty()).unwrap();
        let failed = run(full);
        assert_eq!(failed.status.code(), Some(1), "{command:?}");
        let message = String::from_utf8(failed.stderr).unwrap();
        assert!(message.starts_with("sq: can't write: "), "{message}");
        let (reader, writer) = std::io::pipe().unwrap();
        drop(reader);
        assert_eq!(run(writer.into()).status.code(), Some(0), "{command:?}");
    }
}

#[test]
fn verify_reports_no_damage_during_concurrent_writes() {
    // Regression: a file renamed or removed after the listing aborted the command, and concurrent
    // writes were reported as lost.
    let dir = TempDir::new().unwrap();
    let process = Process::start(dir.path());
    block_on(async {
        let mut client = Client::connect(process.address).await;
        let small = [("segment.bytes", "4096")];
        assert_eq!(client.create("t", 1, &small).await, 0);
        client.append("t", Batch::of(1).bytes()).await;
        let writing = tokio::spawn(async move {
            loop {
                let end = client.append("t", Batch::of(1).sized(500).bytes()).await;
                if end % 100 == 0 {
                    assert_eq!(delete_records(&mut client, end - 50).await.0, 0);
                }
            }
        });
        for _ in 0..sq_sim::test_scale(10, 100) {
            let data_dir = dir.path().to_owned();
            let verify = move || output(&["segment", "verify", data_dir.to_str().unwrap()]);
            let verified = tokio::task::spawn_blocking(verify).await.unwrap();
            let text = [verified.stdout, verified.stderr].concat();
            let text = String::from_utf8(text).unwrap();
            assert_eq!(verified.status.code(), Some(0), "{text}");
        }
        assert!(!writing.is_finished());
        writing.abort();
    });
}

#[test]
fn verify_finds_journaled_records_through_any_path() {
    let dir = TempDir::new().unwrap();
    let data_dir = dir.path().join("data");
    let process = Process::start(&data_dir);
    let (mut records, mut journaled) = (0, 0);
    block_on(async {
        let mut client = Client::connect(process.address).await;
        assert_eq!(client.create("t", 12, &[]).await, 0);
        while journaled < 5 {
            journaled += usize::from(data_dir.join("@journal-in-use").exists());
            for partition in 0..12 {
                let request = produce("t", partition, -1, Batch::of(1).bytes());
                client.call(9, &request).await;
            }
            records += 1;
        }
    });
    drop(process);
    let (partition, link) = (data_dir.join("t/0"), dir.path().join("link"));
    std::os::unix::fs::symlink(&partition, &link).unwrap();
    for path in [".", "../0", "../../t/1/../0", link.to_str().unwrap()] {
        let output = sq(&["segment", "verify", path])
            .current_dir(&partition)
            .run_to_exit();
        let expected = format!(" {records} records, 0 problems\n");
        assert!(
            output.stdout.ends_with(expected.as_bytes()),
            "{path}: {output:?}"
        );
    }
}

#[test]
fn damaged_metadata_stops_the_start_and_removes_nothing() {
    let dir = TempDir::new().unwrap();
    let data_dir = dir.path().to_str().unwrap();
    let mut process = Process::start(dir.path());
    let address = process.address;
    block_on(async {
        let mut client = Client::connect(address).await;
        client.call(12, &metadata(Some(&["t"]))).await;
        client.append("t", Batch::of(3).bytes()).await;
    });
    process.signal(Signal::TERM);
    assert_eq!(process.wait(), Some(0));
    let meta = dir.path().join("@raft/log/0/00000000000000000000.wal");
    let segment = dir.path().join("t/0/00000000000000000000.wal");
    let open =
        |path: &Path, flags| rustix::fs::open(path, flags, rustix::fs::Mode::empty()).unwrap();
    let mut before = Vec::new();
    std::fs::File::from(open(&meta, rustix::fs::OFlags::RDONLY))
        .read_to_end(&mut before)
        .unwrap();

    for damage in 0..2 {
        let flags = rustix::fs::OFlags::WRONLY | rustix::fs::OFlags::TRUNC;
        let damaged = if damage == 0 {
            Vec::new()
        } else {
            let mut bent = before.clone();
            bent[100] ^= 1;
            bent
        };
        rustix::io::write(open(&meta, flags), &damaged).unwrap();
        let refused = output(&["serve", "--listen", "127.0.0.1:0", "--data-dir", data_dir]);
        assert_eq!(refused.status.code(), Some(1));
        let message = String::from_utf8(refused.stderr).unwrap();
        assert!(message.contains("@raft"), "{message}");
        open(&segment, rustix::fs::OFlags::RDONLY);
    }
    rustix::io::write(
        open(
            &meta,
            rustix::fs::OFlags::WRONLY | rustix::fs::OFlags::TRUNC,
        ),
        &before,
    )
    .unwrap();
    let process = Process::start(dir.path());
    let address = process.address;
    block_on(async {
        assert_eq!(
            Client::connect(address).await.fetch("t", 0).await.1.len(),
            3
        );
    });
}
