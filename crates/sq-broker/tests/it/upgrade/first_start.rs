//! The first start of a stopped cluster of an earlier version, on simulated disks and in virtual time.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use rand::SeedableRng;
use rand::rngs::StdRng;
use sq_broker::broker::{Broker, BrokerEnv};
use sq_meta::AUTOMATIC_LEVEL;
use sq_sim::task::timeout;
use sq_sim::test_network::TestNetwork;
use sq_sim::{
    EntryKind, FileSystem, InMemoryFileSystem, Keep, OsFileSystem, SystemClock, test_scale,
};

use super::cluster::with_cluster;
use super::{Expected, FixtureClock, check_and_extend, settings, unpack};
use crate::support::block_on;

/// Those below [`AUTOMATIC_LEVEL`].
const OLD: [&str; 9] = [
    "v3-four-brokers",
    "v11-features-cluster",
    "v4-four-brokers",
    "v6-four-brokers",
    "v7-backup-cluster",
    "v12-features-cluster",
    "v13-features-cluster",
    "v14-staging",
    "v16-features-cluster",
];
const RECENT: [&str; 5] = [
    "v17-features-cluster",
    "v17-holds-cluster",
    "v17-reassignment",
    "v18-features-cluster",
    "v20-features-cluster",
];

struct Fixture {
    dir: tempfile::TempDir,
    expected: Expected,
    disks: Vec<InMemoryFileSystem>,
    starts: u64,
}

async fn copy(from: &dyn FileSystem, to: &dyn FileSystem, dir: &Path) {
    let Ok(entries) = from.list_dir(dir).await else {
        return;
    };
    sq_sim::create_dir_durably(to, dir).await.unwrap();
    for entry in entries {
        let path = dir.join(entry.name);
        if entry.kind == EntryKind::Directory {
            Box::pin(copy(from, to, &path)).await;
            continue;
        }
        let file = from.open_read_only(&path).await.unwrap();
        let len = file.len().await.unwrap().try_into().unwrap();
        let (content, target) = (file.read_at(0, len).await, to.create_new(&path).await);
        target
            .unwrap()
            .write_and_sync_at(0, &[content.unwrap()])
            .await
            .unwrap();
    }
    to.sync_dir(dir).await.unwrap();
}

impl Fixture {
    fn load(name: &str) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let expected = unpack(name, dir.path());
        let disks = (expected.peers.iter())
            .map(|_| InMemoryFileSystem::new(1))
            .collect();
        let this = Self {
            dir,
            expected,
            disks,
            starts: 0,
        };
        for (disk, dir) in this.dirs() {
            block_on(copy(&OsFileSystem::inline(), disk, &dir));
        }
        this
    }

    fn dirs(&self) -> impl Iterator<Item = (&InMemoryFileSystem, PathBuf)> {
        (1..).zip(&self.disks).flat_map(|(id, disk)| {
            ["", "journals/"]
                .map(|parent| (disk, self.dir.path().join(format!("{parent}broker-{id}"))))
        })
    }

    fn files(&self) -> BTreeMap<PathBuf, Vec<u8>> {
        let read = |file: PathBuf| (file.clone(), self.disks[0].read_file(file).unwrap());
        self.disks[0].files().into_iter().map(read).collect()
    }

    /// Starts the first `count` brokers, and cuts the power. Returns the feature levels at which they began to serve.
    fn start(&mut self, count: usize) -> Vec<Option<u32>> {
        self.starts += 1;
        let network = TestNetwork::default();
        let start = async |(index, peer): (usize, &String)| {
            let mut settings = settings(self.dir.path(), &format!("broker-{}", index + 1));
            settings.cluster.peer_listen = Some(peer.parse().unwrap());
            (settings.reserve_bytes, settings.inline_decoding) = (0, true);
            settings.security.authorization = true;
            settings.security.allow_weaker_than_cluster = true;
            settings.remote = sq_config::RemoteSettings::default();
            let fs = Arc::new(self.disks[index].for_this_process());
            let clock = Arc::new(FixtureClock(self.expected.written_at_ms));
            let rng = StdRng::seed_from_u64(100 * self.starts + index as u64);
            let env = BrokerEnv {
                network: network.host(index),
                ..BrokerEnv::new(fs, clock, rng)
            };
            let starting = Broker::start(settings, "127.0.0.1:1".parse().unwrap(), env);
            let broker = timeout(&SystemClock, Duration::from_secs(20), starting)
                .await?
                .ok()?;
            Some((broker.cluster()?.applied().feature_level(), broker))
        };
        let mut runtime = tokio::runtime::Builder::new_current_thread();
        let runtime = runtime.enable_time().start_paused(true).build().unwrap();
        runtime.block_on(async {
            let started = join_all(
                self.expected
                    .peers
                    .iter()
                    .enumerate()
                    .take(count)
                    .map(start),
            )
            .await;
            self.disks
                .iter()
                .for_each(|disk| disk.power_loss(Keep::None));
            started.into_iter().map(|broker| Some(broker?.0)).collect()
        })
    }

    /// The last broker is absent at first. With it, the cluster must have all of the fixture's data.
    #[expect(clippy::disallowed_methods, reason = "replaces the unpacked files")]
    fn check(mut self) {
        let levels = self.start(self.disks.len() - 1);
        assert!(
            levels.iter().all(|level| *level >= Some(AUTOMATIC_LEVEL)),
            "{levels:?}"
        );
        for (disk, dir) in self.dirs() {
            let _ = std::fs::remove_dir_all(&dir);
            block_on(copy(disk, &OsFileSystem::inline(), &dir));
        }
        let (peers, now_ms) = (self.expected.peers.clone(), self.expected.written_at_ms);
        with_cluster(self.dir.path(), &peers, now_ms, 0, async |brokers| {
            check_and_extend(brokers, &mut self.expected).await;
        });
    }
}

#[test]
fn an_old_cluster_waits_for_a_quorum_and_starts_without_an_absent_member() {
    for name in OLD.into_iter().take(test_scale(1, OLD.len())) {
        let mut fixture = Fixture::load(name);
        let before = fixture.files();
        assert_eq!(fixture.start(1), [None], "{name}");
        assert!(fixture.files() == before, "{name}");
        fixture.check();
    }
}

#[test]
fn a_first_start_can_be_repeated_after_a_crash() {
    for (name, first) in OLD
        .into_iter()
        .chain(RECENT)
        .zip(0..)
        .skip(test_scale(1, 0))
        .take(test_scale(1, 14))
    {
        for at in (test_scale(150, first)..)
            .step_by(14)
            .take(test_scale(1, usize::MAX))
        {
            let mut fixture = Fixture::load(name);
            fixture.disks[0].crash_after(at);
            let is_started = fixture.start(fixture.disks.len() - 1)[0].is_some();
            fixture.check();
            if is_started {
                break;
            }
        }
    }
}
