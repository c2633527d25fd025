//! Damages each state file of a killed broker in turn. The broker must serve every acknowledged record,
//! or report the damage.
#![expect(
    clippy::disallowed_methods,
    reason = "damages the files of real brokers"
)]

mod cuts;
mod version_10;
mod version_11;
mod version_13;
pub(crate) mod version_15;
pub(crate) mod version_16;
mod version_19;
mod version_20;
mod version_21;
mod version_8;
mod version_9;

use std::fs;
use std::io::{BufRead, BufReader};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use rand::rngs::StdRng;
use rand::seq::SliceRandom;
use rand::{RngExt, SeedableRng};
use sq_sim::{Clock, SystemClock, test_scale};
use tempfile::TempDir;

use crate::process::{delete_records, serve};
use crate::support::child::{Watched, wait_for, wait_for_exit};
use crate::support::{Batch, Client, block_on};

const CONFIG: &str = "reserve_bytes = 0
recovery_point_bytes = 1048576
auto_create_topics = false
[topic]
retention.ms = -1";
/// Name, segment size, value length and records. `t` rolls, `large` gets a recovery point, and the
/// others are enough to start the journal.
const TOPICS: [(&str, &str, usize, i64); 7] = [
    ("t", "4096", 500, 12),
    ("large", "2097152", 100_000, 12),
    ("a", "65536", 10, 12),
    ("b", "65536", 10, 12),
    ("c", "65536", 10, 12),
    ("d", "65536", 10, 12),
    ("e", "65536", 10, 12),
];
/// The start offset of `t`.
const START: i64 = 2;

#[derive(Clone, Copy, Debug)]
enum Damage {
    Flip { byte: usize, bit: u8 },
    Truncate(usize),
    Delete,
}

/// A broker that logs to `log` and keeps its data in `data`, both under one directory.
struct Broker(Watched);

impl Broker {
    /// Returns no client if the broker refuses to start.
    async fn start(dir: &Path, flags: &[&str]) -> (Self, Option<Client>) {
        fs::write(dir.join("sq.toml"), CONFIG).unwrap();
        let mut command = serve(&dir.join("data"));
        command.arg("--config").arg(dir.join("sq.toml")).args(flags);
        let mut broker = Self(Watched::with_log(&mut command, &dir.join("log")));
        let mut greeting = String::new();
        wait_for(&mut broker.0, "start", |child| {
            let mut output = BufReader::new(child.stdout.as_mut().unwrap());
            output.read_line(&mut greeting).unwrap();
        });
        let Some(address) = greeting.split_whitespace().nth(3) else {
            wait_for_exit(&mut broker.0);
            return (broker, None);
        };
        let client = Client::connect(address.parse().unwrap()).await;
        (broker, Some(client))
    }
}

async fn pause() {
    SystemClock.sleep(Duration::from_millis(10)).await;
}

async fn killed(flags: &[&str]) -> TempDir {
    let dir = TempDir::new().unwrap();
    let (_broker, client) = Broker::start(dir.path(), flags).await;
    let mut client = client.unwrap();
    for (topic, segment_bytes, ..) in TOPICS {
        assert_eq!(
            client
                .create(topic, 1, &[("segment.bytes", segment_bytes)])
                .await,
            0
        );
    }
    for offset in 0..12 {
        for (topic, _, len, _) in TOPICS {
            let batch = Batch::of(1)
                .sized(len + offset)
                .by(7, 0, offset.try_into().unwrap());
            while client.produce(topic, batch.bytes()).await.error_code != 0 {
                pause().await;
            }
        }
    }
    assert_eq!(delete_records(&mut client, START).await, (0, START));
    while !state_files(&dir.path().join("data"))
        .iter()
        .any(|path| has_extension(path, "point"))
    {
        pause().await;
    }
    // The last metadata record is one that a client depends on.
    assert_eq!(client.create("last", 1, &[]).await, 0);
    dir
}

fn has_extension(path: &Path, extension: &str) -> bool {
    path.extension() == Some(extension.as_ref())
}

/// Every file but those that hold records.
fn state_files(dir: &Path) -> Vec<PathBuf> {
    let mut files = Vec::new();
    for entry in fs::read_dir(dir).unwrap() {
        let path = entry.unwrap().path();
        let is_state_log = path.iter().any(|name| name == "@raft" || name == "catalog");
        if path.is_dir() {
            files.extend(state_files(&path));
        } else if is_state_log
            || !["wal", "prepared", "spare"]
                .iter()
                .any(|e| has_extension(&path, e))
        {
            files.push(path);
        }
    }
    files.sort();
    files
}

fn damages(path: &Path, rng: &mut StdRng) -> Vec<Damage> {
    let bytes = fs::read(path).unwrap();
    let mut damages = vec![Damage::Delete];
    let Some(last) = bytes.iter().rposition(|byte| *byte != 0) else {
        return damages;
    };
    // The second lies in the last line or record, where damage resembles a torn write.
    for byte in [
        rng.random_range(0..=last),
        last.saturating_sub(if has_extension(path, "wal") { 80 } else { 0 }),
    ] {
        let bit = rng.random_range(0..8);
        damages.push(Damage::Flip { byte, bit });
    }
    damages.push(Damage::Truncate(0));
    // A log that is cut after a kill cannot be told from a torn write.
    if !has_extension(path, "wal") {
        damages.push(Damage::Truncate(last / 2));
    }
    damages
}

async fn check(original: &Path, file: &Path, damage: Damage) {
    let dir = TempDir::new().unwrap();
    let copied = Command::new("cp")
        .arg("-a")
        .arg(original.join("data"))
        .arg(dir.path())
        .status();
    assert!(copied.unwrap().success());
    let path = dir.path().join(file);
    let mut bytes = fs::read(&path).unwrap();
    match damage {
        Damage::Flip { byte, bit } => {
            bytes[byte] ^= 1 << bit;
            fs::write(&path, bytes)
        }
        Damage::Truncate(len) => fs::write(&path, &bytes[..len]),
        Damage::Delete => fs::remove_file(&path),
    }
    .unwrap();
    let log = || fs::read_to_string(dir.path().join("log")).unwrap();
    let case = || format!("{} {damage:?}\n{}", file.display(), log());
    let (_broker, client) = Broker::start(dir.path(), &[]).await;
    let Some(mut client) = client else {
        let name = file.iter().nth(1).unwrap().to_str().unwrap();
        assert!(
            log().contains(name),
            "the refusal names no file: {}",
            case()
        );
        return;
    };
    for (topic, _, len, end) in TOPICS {
        let start = if topic == "t" { START } else { 0 };
        let (mut next, mut attempts) = (start, 0..3000);
        while next < end {
            assert!(
                attempts.next().is_some(),
                "{topic} is not served: {}",
                case()
            );
            let (code, records) = client.poll(topic, next).await;
            assert!(
                code != 0 || !records.is_empty(),
                "{topic} ends at {next}: {}",
                case()
            );
            if code != 0 {
                pause().await;
            }
            for (offset, value) in records {
                let expected = vec![0; len + usize::try_from(next).unwrap()];
                assert!(offset == next && value == expected, "{}", case());
                next += 1;
            }
        }
        assert_eq!(client.end(topic).await, end, "{}", case());
        // Only a standalone log's manifest records a start inside a segment.
        if !file.ends_with("t/0/manifest") || matches!(damage, Damage::Flip { .. }) {
            assert_eq!(
                client.list_offsets(9, topic, -2).await.offset,
                start,
                "{}",
                case()
            );
        }
    }
    assert_eq!(
        client.describe("last").await.partitions.len(),
        1,
        "{}",
        case()
    );
}

fn sweep(flags: &[&str], count: usize, threads: usize) {
    let original = block_on(killed(flags));
    let (root, mut rng) = (original.path(), StdRng::seed_from_u64(81));
    let mut cases = Vec::new();
    for path in state_files(&root.join("data")) {
        let file = path.strip_prefix(root).unwrap().to_owned();
        cases.extend(
            damages(&path, &mut rng)
                .into_iter()
                .map(|damage| (file.clone(), damage)),
        );
    }
    cases.shuffle(&mut rng);
    cases.truncate(count);
    // Starting a broker is mostly waiting.
    std::thread::scope(|scope| {
        for cases in cases.chunks(cases.len().div_ceil(threads)) {
            scope.spawn(move || {
                for (file, damage) in cases {
                    block_on(check(root, file, *damage));
                }
            });
        }
    });
}

#[test]
fn a_standalone_broker_serves_everything_or_refuses_to_start() {
    sweep(&[], test_scale(8, usize::MAX), 4);
}

/// The member is alone, so that no peer hides a loss. Its copies would refuse to run side by side.
#[test]
fn a_cluster_member_serves_everything_or_refuses_to_start() {
    sweep(&["--bootstrap-cluster"], test_scale(4, usize::MAX), 1);
}
