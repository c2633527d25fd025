//! Finalizing an upgrade.

use std::io;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU32};

use sq_meta::{AUTOMATIC_LEVEL, FEATURE_LEVEL};
use sq_storage::journal::unjournaled;

use super::*;
use crate::membership::upgrade::{DirectoryLevel, FinalizeError};
use crate::peer::tests::older_broker;

#[derive(Debug, Default)]
struct Directory {
    level: AtomicU32,
    fails: AtomicBool,
}

#[async_trait::async_trait]
impl DirectoryLevel for Directory {
    fn level(&self) -> u32 {
        self.level.load(Relaxed).max(AUTOMATIC_LEVEL)
    }

    fn refuses_older_releases(&self) -> bool {
        false
    }

    async fn raise(&self, level: u32) -> io::Result<()> {
        if self.fails.load(Relaxed) {
            return Err(io::Error::other("the disk failed"));
        }
        self.level.fetch_max(level, Relaxed);
        Ok(())
    }
}

#[derive(Default)]
struct Upgrade {
    world: World,
    directories: BTreeMap<usize, Arc<Directory>>,
}

impl Upgrade {
    /// Three members, whose founder had been a standalone broker of the previous release.
    async fn open() -> Self {
        let mut this = Self::default();
        let (fs, config) = this.world.prepare(0).await;
        let standalone = MetaLog::start(unjournaled(fs), config.log).await.unwrap();
        standalone.propose(ONE_ID).await.unwrap();
        standalone.shut_down().await;
        for host in 0..3 {
            this.start(host).await;
        }
        this
    }

    async fn start(&mut self, host: usize) {
        let directory = Arc::clone(self.directories.entry(host).or_default());
        let change = |config: &mut ClusterConfig| config.directory = directory;
        self.world.start_with(host, change).await.unwrap();
        sleep(2000).await;
    }

    fn assert_level(&self, level: u32) {
        assert_eq!(self.world.node(0).state().feature_level(), level);
        assert!(self.directories.values().all(|dir| dir.level() == level));
    }
}

#[tokio::test(start_paused = true)]
async fn the_level_rises_only_when_the_upgrade_is_finalized() {
    let mut upgrade = Upgrade::open().await;
    upgrade.assert_level(AUTOMATIC_LEVEL);
    let both = [0, 1].map(|host| upgrade.world.node(host).finalize_upgrade());
    assert!(join_all(both).await.iter().all(Result::is_ok));
    upgrade.start(3).await;
    upgrade.assert_level(FEATURE_LEVEL);
}

#[tokio::test(start_paused = true)]
async fn a_member_that_is_down_keeps_the_way_back_open_for_all() {
    let mut upgrade = Upgrade::open().await;
    let id = upgrade.world.node(2).id();
    upgrade.world.kill(2).await;
    let refusal = upgrade.world.node(0).finalize_upgrade().await;
    assert!(matches!(refusal, Err(FinalizeError::Silent(ids)) if ids == [id]));
    assert_eq!(upgrade.world.node(0).releases().await.len(), 2);
    upgrade.start(2).await;
    upgrade.assert_level(AUTOMATIC_LEVEL);
}

#[tokio::test(start_paused = true)]
async fn the_level_waits_for_the_last_directory() {
    let mut upgrade = Upgrade::open().await;
    upgrade.directories[&2].fails.store(true, Relaxed);
    let node = upgrade.world.node(0).clone();
    let failure = node.finalize_upgrade().await.unwrap_err();
    assert!(failure.to_string().contains("the disk failed"), "{failure}");
    upgrade.world.kill(1).await;
    upgrade.start(1).await;
    assert_eq!(node.state().feature_level(), AUTOMATIC_LEVEL);
    upgrade.directories[&2].fails.store(false, Relaxed);
    node.finalize_upgrade().await.unwrap();
    upgrade.assert_level(FEATURE_LEVEL);
}

#[tokio::test(start_paused = true)]
async fn an_empty_founder_starts_at_the_newest_level() {
    let mut upgrade = Upgrade::default();
    upgrade.start(0).await;
    upgrade.assert_level(FEATURE_LEVEL);
}

#[tokio::test(start_paused = true)]
async fn brokers_that_start_together_found_a_cluster_at_the_newest_level() {
    // The others join at different steps of the founder's start.
    for sync_ms in [0, 5, 10, 20, 30] {
        let mut upgrade = Upgrade::default();
        let slow = sq_sim::Fault::delay(Duration::from_millis(sync_ms));
        let disk = upgrade.world.disk(0).await;
        disk.inject(slow.on(&[sq_sim::OpKind::SyncData]));
        upgrade.directories = (0..3).map(|host| (host, Arc::default())).collect();
        let Upgrade { world, directories } = &mut upgrade;
        let change =
            |host, config: &mut ClusterConfig| config.directory = directories[&host].clone();
        let started = world.start_all(&[0, 1, 2], change).await;
        assert!(started.iter().all(Result::is_ok), "{started:?}");
        sleep(2000).await;
        upgrade.assert_level(FEATURE_LEVEL);
    }
}

#[tokio::test(start_paused = true)]
async fn an_older_broker_is_refused_and_stops_no_restart() {
    async fn may_start(world: &mut World, host: usize) -> Result<(), StartError> {
        let ((fs, config), before) = (world.prepare(host).await, world.copy(host));
        let waited = await_upgraded_members(&*fs, &config).await;
        assert_eq!(world.copy(host), before);
        waited
    }
    let mut upgrade = Upgrade::open().await;
    let member = upgrade.world.node(2).clone();
    upgrade.world.kill(2).await;
    let older = older_broker(member.endpoint()).await;
    let (node, ask) = (upgrade.world.node(0).clone(), || Request::FeatureLevel(()));
    let refusal = node.ask(member.id(), ask()).await.unwrap_err().to_string();
    assert!(
        refusal.contains("127.0.0.1:3 runs a version before 0.1.4"),
        "{refusal}"
    );
    assert!(messages::ask(&older, node.id(), ask()).await.is_err());

    upgrade.world.kill(1).await;
    may_start(&mut upgrade.world, 1).await.unwrap();
    upgrade.start(1).await;
    assert_eq!(upgrade.world.alive(1), [0, 1]);
    // Its only seed is the older broker.
    let joined = upgrade.world.start(3).await;
    assert!(matches!(
        joined,
        Err(StartError::Excluded(Exclusion::Older(_)))
    ));

    upgrade.world.kill_all().await;
    let first = may_start(&mut upgrade.world, 0).await;
    assert!(matches!(first, Err(StartError::Unchanged(_))));
}

#[tokio::test(start_paused = true)]
async fn a_broker_that_waits_for_a_quorum_exits_when_an_older_one_starts() {
    let mut upgrade = Upgrade::open().await;
    let member = upgrade.world.node(2).clone();
    upgrade.world.kill_all().await;
    let later = async {
        sleep(5000).await;
        older_broker(member.endpoint()).await
    };
    let (started, _older) = tokio::join!(upgrade.world.start(0), later);
    assert!(matches!(
        started,
        Err(StartError::Excluded(Exclusion::Older(_)))
    ));
}
