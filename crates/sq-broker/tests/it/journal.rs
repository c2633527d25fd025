//! The shared journal in the real binary.

use std::path::Path;
use std::process::Command;

use rustix::process::Signal;
use tempfile::TempDir;

use crate::process::{Process, output, serve};
use crate::support::child::RunToExit;
use crate::support::{Batch, Client, FETCH, PRODUCE, block_on, fetch, produce, values};

const PARTITIONS: i32 = 12;

fn start(dir: &Path, setting: &str) -> Process {
    let settings = ["--set", setting, "--set", "limits.tail_cache_bytes=0"];
    Process::run(serve(dir).args(settings))
}

async fn append_to_each(client: &mut Client) {
    for partition in 0..PARTITIONS {
        let response = client
            .call(PRODUCE, &produce("t", partition, -1, Batch::of(1).bytes()))
            .await;
        assert_eq!(response.responses[0].partition_responses[0].error_code, 0);
    }
}

/// Appends until some records are only in the journal. Returns the records per partition.
async fn fill(process: &Process, dir: &Path) -> usize {
    let mut client = Client::connect(process.address).await;
    assert_eq!(client.create("t", PARTITIONS, &[]).await, 0);
    let (mut rounds, mut journaled) = (0, 0);
    while journaled < 5 {
        journaled += usize::from(dir.join("@journal-in-use").exists());
        append_to_each(&mut client).await;
        rounds += 1;
    }
    rounds
}

async fn check(process: &Process, records: usize) {
    let mut client = Client::connect(process.address).await;
    for partition in 0..PARTITIONS {
        let mut response = client
            .call(FETCH, &fetch("t", partition, 0).with_max_wait_ms(30_000))
            .await;
        assert_eq!(
            values(response.responses[0].partitions[0].records.take()).len(),
            records
        );
    }
}

fn verify(dir: &Path, records: usize) {
    let mut sq = Command::new(env!("CARGO_BIN_EXE_sq"));
    let output = sq
        .args(["segment", "verify"])
        .arg(dir.join("t"))
        .run_to_exit();
    let expected = format!(" {} records, 0 problems\n", records * PARTITIONS as usize);
    assert!(output.stdout.ends_with(expected.as_bytes()), "{output:?}");
}

#[test]
fn journaled_records_are_read_verified_and_replayed() {
    let dir = TempDir::new().unwrap();
    let process = start(dir.path(), "journal.enabled=true");
    let records = block_on(fill(&process, dir.path()));
    block_on(check(&process, records));
    drop(process);
    verify(dir.path(), records);
    let process = start(dir.path(), "journal.enabled=false");
    block_on(check(&process, records));
    assert!(!dir.path().join("@journal/log").exists());
}

#[test]
#[expect(
    clippy::disallowed_methods,
    reason = "copies the marker as an operator would"
)]
fn a_copy_cannot_use_a_running_brokers_linked_journal() {
    let [dir, copy, disk] = [(); 3].map(|()| TempDir::new().unwrap());
    for dir in [&dir, &copy] {
        drop(start(dir.path(), "journal.enabled=true"));
        std::os::unix::fs::symlink(disk.path(), dir.path().join("@journal")).unwrap();
    }
    let process = start(dir.path(), "journal.enabled=true");
    let records = block_on(fill(&process, dir.path()));
    std::fs::write(copy.path().join("@journal-in-use"), "").unwrap();
    let copy = copy.path().to_str().unwrap();
    let refused = output(&["serve", "--listen", "127.0.0.1:0", "--data-dir", copy]);
    let message = String::from_utf8(refused.stderr).unwrap();
    assert!(
        message.contains("@journal is in use by another process"),
        "{message}"
    );
    drop(process);
    block_on(check(&start(dir.path(), "journal.enabled=true"), records));
}

#[test]
fn clean_stop_leaves_the_journal_empty() {
    let dir = TempDir::new().unwrap();
    let mut process = start(dir.path(), "journal.enabled=true");
    let records = block_on(fill(&process, dir.path()));
    process.signal(Signal::TERM);
    assert_eq!(process.wait(), Some(0));
    assert_eq!(dir.path().join("@journal").read_dir().unwrap().count(), 0);
    verify(dir.path(), records);
}

#[test]
fn a_journal_directory_is_verified_and_replayed_without_its_setting() {
    let [dir, other, disk] = [(); 3].map(|()| TempDir::new().unwrap());
    let setting = format!("journal.dir={}", disk.path().display());
    let assert_refused = |reason| {
        let refused = serve(other.path()).args(["--set", &setting]).run_to_exit();
        let message = String::from_utf8(refused.stderr).unwrap();
        assert!(message.contains(reason), "{message}");
    };
    let process = start(dir.path(), &setting);
    let records = block_on(fill(&process, dir.path()));
    assert_refused("is in use by another process");
    drop(process);
    assert_refused("belongs to another data directory");
    assert!(disk.path().join("log").exists() && !dir.path().join("@journal/log").exists());
    verify(dir.path(), records);
    block_on(check(&start(dir.path(), "journal.enabled=true"), records));
    drop(start(other.path(), &setting));
}

#[test]
fn a_journal_directory_may_be_the_target_of_the_link() {
    let [dir, disk] = [(); 2].map(|()| TempDir::new().unwrap());
    std::os::unix::fs::symlink(disk.path(), dir.path().join("@journal")).unwrap();
    let records = block_on(fill(&start(dir.path(), "journal.enabled=true"), dir.path()));
    let setting = format!("journal.dir={}", disk.path().display());
    for setting in [&setting, &setting, "journal.enabled=true"] {
        block_on(check(&start(dir.path(), setting), records));
    }
}

#[test]
fn derived_sizes_are_reported() {
    let (dir, setting) = (TempDir::new().unwrap(), "limits.memory_bytes=192MiB");
    let process = Process::run(serve(dir.path()).args(["--set", setting]));
    let listed = crate::commands::sq(process.address, "config list --broker 1", "").unwrap();
    let shown = String::from_utf8(output(&["config", "show", "--set", setting]).stdout).unwrap();
    for table in [listed, shown] {
        let words = table.split_whitespace().collect::<Vec<_>>().join(" ");
        assert!(
            words.contains("journal.max_bytes 25165824 default"),
            "{words}"
        );
        assert!(
            words.contains("limits.tail_cache_bytes 12582912 default"),
            "{words}"
        );
    }
}
