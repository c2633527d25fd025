//! Whole control planes on simulated disks and an in-memory network, in virtual time.

mod bootstrap;
mod connections;
mod copies;
mod features;
mod handover;
mod moves;
mod recovery;
mod stalls;
mod upgrade;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use futures_util::future::join_all;
use sq_meta::{
    Broker, MemberState, MetaLog, MetaLogConfig, Operation, Outcome, Rejection, StoreConfig,
};
use sq_sim::test_network::TestNetwork;
use sq_sim::{InMemoryFileSystem, Keep, SystemClock};
use sq_storage::SegmentIds;
use sq_storage::journal::unjournaled;

use super::admission::Exclusion;
use super::recovery::{QuorumRecoveryError, RecoveryPlan};
use super::*;
use crate::peer::Secret;

const ONE_ID: Operation = Operation::AllocateProducerIds { count: 1 };

type Files = BTreeMap<PathBuf, Vec<u8>>;

#[derive(Default)]
pub(crate) struct World {
    pub(crate) network: TestNetwork,
    disks: BTreeMap<usize, InMemoryFileSystem>,
    nodes: BTreeMap<usize, Cluster>,
    starts: u64,
    _panics: sq_sim::task::PanicCheck,
}

fn address(host: usize) -> String {
    format!("127.0.0.1:{}", host + 1)
}

async fn sleep(ms: u64) {
    SystemClock.sleep(Duration::from_millis(ms)).await;
}

async fn allocate(node: &Cluster) -> i64 {
    let outcome = node.propose(ONE_ID).await;
    let Ok(Outcome::ProducerIds(ids)) = outcome else {
        panic!("{outcome:?}")
    };
    assert!(node.state().next_producer_id() >= ids.end);
    ids.start
}

impl World {
    pub(crate) async fn of(count: usize) -> Self {
        let mut world = Self::default();
        for host in 0..count {
            world.start(host).await.unwrap();
        }
        sleep(1000).await;
        world
    }

    /// The host's disk, with its data directory.
    pub(crate) async fn disk(&mut self, host: usize) -> InMemoryFileSystem {
        let fs = self
            .disks
            .entry(host)
            .or_insert_with(|| InMemoryFileSystem::with_clock(self.starts, Arc::new(SystemClock)))
            .for_this_process();
        sq_sim::create_dir_durably(&fs, Path::new("/data"))
            .await
            .unwrap();
        fs
    }

    async fn prepare(&mut self, host: usize) -> (Arc<InMemoryFileSystem>, ClusterConfig) {
        self.starts += 1;
        let fs = self.disk(host).await;
        let mut log = MetaLogConfig::new(BrokerId(0), "/data/@raft");
        log.store.segment_ids = SegmentIds::seeded(self.starts);
        log.snapshot_every = 100;
        let broker = Broker {
            id: BrokerId(0),
            incarnation: self.starts,
            host: "host".into(),
            port: 1,
            rack: None,
        };
        let mut config = ClusterConfig::new("/data", log, broker, self.network.host(host));
        config.listen = address(host);
        config.mode = match host {
            0 => StartMode::Bootstrap(format!("cluster-{}", self.starts)),
            _ => StartMode::Join(vec![address(host - 1)]),
        };
        (Arc::new(fs), config)
    }

    pub(crate) async fn start_with(
        &mut self,
        host: usize,
        change: impl FnOnce(&mut ClusterConfig),
    ) -> Result<u32, StartError> {
        let (fs, mut config) = self.prepare(host).await;
        change(&mut config);
        let node = timeout(
            &SystemClock,
            Duration::from_mins(2),
            Box::pin(Cluster::start(unjournaled(fs), config, |_| {})),
        )
        .await
        .unwrap()?;
        assert_eq!(
            node.state().broker(node.id()).unwrap().incarnation,
            self.starts
        );
        self.nodes.insert(host, node.clone());
        Ok(node.id().0)
    }

    async fn start(&mut self, host: usize) -> Result<u32, StartError> {
        self.start_with(host, |_| {}).await
    }

    pub(crate) async fn kill(&mut self, host: usize) {
        self.disks[&host].power_loss(Keep::None);
        self.nodes.remove(&host).unwrap().shut_down().await;
    }

    /// Starts hosts together, as a quorum needs.
    async fn start_all(
        &mut self,
        hosts: &[usize],
        change: impl Fn(usize, &mut ClusterConfig),
    ) -> Vec<Result<(), StartError>> {
        let mut starting = Vec::new();
        for host in hosts {
            let (fs, mut config) = self.prepare(*host).await;
            change(*host, &mut config);
            starting.push(Cluster::start(unjournaled(fs), config, |_| {}));
        }
        let started = timeout(&SystemClock, PROPOSE_TIMEOUT, join_all(starting)).await;
        let started = started.unwrap().into_iter().zip(hosts);
        started
            .map(|(node, host)| node.map(|node| drop(self.nodes.insert(*host, node))))
            .collect()
    }

    async fn kill_all(&mut self) {
        while let Some(host) = self.nodes.keys().next().copied() {
            self.kill(host).await;
        }
    }

    /// A snapshot of the host's disk.
    pub(crate) fn copy(&self, host: usize) -> Files {
        let disk = &self.disks[&host];
        let read = |file: PathBuf| (file.clone(), disk.read_file(file).unwrap());
        disk.files().into_iter().map(read).collect()
    }

    pub(crate) fn restore(&mut self, host: usize, files: &Files) {
        let disk = InMemoryFileSystem::with_clock(self.starts, Arc::new(SystemClock));
        for (file, content) in files {
            disk.write_file(file, content.clone()).unwrap();
        }
        self.disks.insert(host, disk);
    }

    /// Recovers the quorum from a stopped host.
    pub(crate) async fn recover(
        &mut self,
        host: usize,
        lost: &[u32],
    ) -> Result<RecoveryPlan, QuorumRecoveryError> {
        self.starts += 1;
        let fs = Arc::new(self.disks[&host].for_this_process());
        let mut store = StoreConfig::new("/data/@raft");
        store.segment_ids = SegmentIds::seeded(self.starts);
        let lost = messages::broker_ids(lost);
        let plan = RecoveryPlan::read(
            unjournaled(fs.clone()),
            Path::new("/data"),
            &store,
            &lost,
            None,
        )
        .await?;
        plan.apply(unjournaled(fs), &store).await.map(|()| plan)
    }

    pub(crate) fn node(&self, host: usize) -> &Cluster {
        &self.nodes[&host]
    }

    fn alive(&self, host: usize) -> Vec<u32> {
        let liveness = self.node(host).liveness().borrow().clone();
        assert!(liveness.in_session);
        liveness.alive.iter().map(|id| id.0).collect()
    }

    async fn voters(&self, host: usize) -> Vec<u32> {
        let nodes = self.node(host).quorum().await.unwrap().nodes;
        nodes
            .iter()
            .filter(|node| node.is_voter)
            .map(|node| node.id)
            .collect()
    }
}

#[tokio::test(start_paused = true)]
async fn a_standalone_log_grows_to_five_voters_and_a_learner() {
    let mut world = World::default();
    let (fs, config) = world.prepare(0).await;
    let log = MetaLog::start(unjournaled(fs), config.log).await.unwrap();
    for _ in 0..400 {
        log.submit(ONE_ID).await.unwrap();
    }
    log.shut_down().await;
    let joined = world
        .start_with(0, |config| config.mode = StartMode::Join(vec![address(1)]))
        .await;
    assert!(matches!(joined, Err(StartError::NotEmpty)));
    for host in 0..6 {
        assert_eq!(
            world
                .start_with(host, |config| config.voters = 5)
                .await
                .unwrap() as usize,
            host
        );
    }
    assert_eq!(allocate(world.node(5)).await, 400);
    assert_eq!(world.voters(5).await, [0, 1, 2, 3, 4]);
}

#[tokio::test(start_paused = true)]
async fn concurrent_proposals_share_entries_and_wait_only_for_the_commit_delay() {
    let mut world = World::of(3).await;
    world
        .start_with(3, |config| {
            config.log.commit_delay = Duration::from_millis(50);
        })
        .await
        .unwrap();
    let node = world.node(3);
    let (before, started) = (
        node.quorum().await.unwrap().high_watermark,
        SystemClock.now(),
    );
    let ids: BTreeSet<_> = join_all((0..1000).map(|_| allocate(node)))
        .await
        .into_iter()
        .collect();
    assert_eq!(ids, (0..1000).collect());
    assert_eq!(started.elapsed().as_millis(), 50);
    assert!(node.quorum().await.unwrap().high_watermark - before < 20);
}

#[tokio::test(start_paused = true)]
async fn a_refused_connection_is_a_death_and_starts_an_election() {
    let mut world = World::of(4).await;
    world.kill(3).await;
    sleep(10).await;
    assert_eq!(world.alive(1), [0, 1, 2]);
    world.kill(0).await;
    sleep(150).await;
    assert_eq!(world.alive(2), [1, 2]);
    world
        .start_with(0, |config| config.listen = address(9))
        .await
        .unwrap();
    assert_eq!(world.alive(0), [0, 1, 2]);
}

#[tokio::test(start_paused = true)]
async fn a_silent_controller_is_replaced_without_false_deaths() {
    let world = World::of(4).await;
    world.network.isolate(&[0]);
    for _ in 0..300 {
        sleep(10).await;
        assert!((1..4).all(|host| world.alive(host).ends_with(&[1, 2, 3])));
    }
    assert_eq!(world.alive(3), [1, 2, 3]);
    assert!(matches!(
        world.node(0).propose(ONE_ID).await,
        Err(ProposeError::Unknown(_))
    ));
    let isolated = world.node(0).liveness().borrow().clone();
    assert!(!isolated.in_session && isolated.alive.len() == 4 && !world.node(0).is_controller());
    world.network.isolate(&[3]);
    sleep(2000).await;
    assert!(world.alive(1).contains(&3));
    sleep(2500).await;
    assert_eq!(world.alive(0), [0, 1, 2]);
}

#[tokio::test(start_paused = true)]
async fn a_stopping_controller_hands_off_at_once() {
    let world = World::of(3).await;
    world.node(0).announce_stopping();
    let started = SystemClock.now();
    for expected in 0..50 {
        assert_eq!(allocate(world.node(0)).await, expected);
        sleep(1).await;
    }
    assert!(started.elapsed().as_millis() < 200 && !world.node(0).is_controller());
    assert_eq!(
        world.node(2).liveness().borrow().stopping,
        [BrokerId(0)].into()
    );
}

#[tokio::test(start_paused = true)]
async fn a_wiped_voter_cannot_vote_and_rejoins_under_a_new_id() {
    let mut world = World::of(3).await;
    world.network.isolate(&[1]);
    for _ in 0..20 {
        allocate(world.node(0)).await;
    }
    world.kill(2).await;
    world.disks.remove(&2);
    world.network.isolate(&[0]);
    assert!(matches!(world.start(2).await, Err(StartError::Join(..))));
    world.network.isolate(&[]);
    assert_eq!(world.start(2).await.unwrap(), 3);
    assert_eq!(allocate(world.node(1)).await, 20);
    sleep(3000).await;
    assert_eq!(world.voters(2).await, [0, 1, 3]);
}

#[tokio::test(start_paused = true)]
async fn dead_and_decommissioned_voters_are_replaced() {
    let mut world = World::of(5).await;
    world.kill(1).await;
    sleep(20_000).await;
    assert_eq!(world.voters(2).await, [0, 1, 2]);
    sleep(11_000).await;
    assert_eq!(world.voters(2).await, [0, 2, 3]);
    for broker in [0, 1].map(BrokerId) {
        world
            .node(0)
            .propose(Operation::SetMemberState {
                broker,
                state: MemberState::Removed,
                force: false,
            })
            .await
            .unwrap();
    }
    timeout(&SystemClock, SESSION_TIMEOUT, world.node(0).removed())
        .await
        .unwrap();
    assert_eq!(world.voters(2).await, [2, 3, 4]);
    assert_eq!(world.alive(2), [2, 3, 4]);
    assert!(matches!(
        world.start(1).await,
        Err(StartError::Rejected(Rejection::MemberRemoved(_)))
    ));
}

#[tokio::test(start_paused = true)]
async fn acknowledged_entries_survive_power_loss_and_log_compaction() {
    let mut world = World::of(3).await;
    world.network.isolate(&[2]);
    for _ in 0..400 {
        allocate(world.node(1)).await;
    }
    for host in [1, 0, 2] {
        world.kill(host).await;
    }
    // Broker 1 is the only member of the next quorum that has the entries.
    world.network.isolate(&[]);
    let configs = [world.prepare(2).await, world.prepare(1).await];
    let starting =
        join_all(configs.map(|(fs, config)| Cluster::start(unjournaled(fs), config, |_| {})));
    let nodes = timeout(&SystemClock, PROPOSE_TIMEOUT, starting)
        .await
        .unwrap();
    assert_eq!(allocate(nodes[0].as_ref().unwrap()).await, 400);
}

#[tokio::test(start_paused = true)]
async fn a_corrupt_snapshot_or_missing_log_stops_the_start_and_deletes_nothing() {
    let mut world = World::of(3).await;
    for _ in 0..400 {
        allocate(world.node(2)).await;
    }
    world.nodes.remove(&2).unwrap().shut_down().await;
    let disk = world.disks[&2].for_this_process();
    let files = disk.files();
    for file in &files {
        if let Some(at) = disk
            .read_file(file)
            .unwrap()
            .windows(4)
            .rposition(|bytes| bytes == b"SQMS")
        {
            disk.flip_bit(file, at as u64 + 20, 0).unwrap();
        }
    }
    assert!(matches!(world.start(2).await, Err(StartError::Log(_))));
    assert_eq!(disk.files(), files);
    for file in files.iter().filter(|file| file.starts_with("/data/@raft")) {
        disk.delete_file(file).unwrap();
    }
    assert!(matches!(world.start(2).await, Err(StartError::StateLost)));
}

#[tokio::test(start_paused = true)]
async fn misconfigured_brokers_do_not_start() {
    let mut world = World::of(1).await;
    let exposed = world
        .start_with(1, |config| config.listen = "0.0.0.0:2".into())
        .await;
    assert!(matches!(exposed, Err(StartError::SecretRequired(_))));
    let stranger = world
        .start_with(1, |config| config.secret = Some(Secret::new("other")))
        .await;
    assert!(stranger.unwrap_err().to_string().contains("secrets differ"));
    let resumed = world
        .start_with(1, |config| config.mode = StartMode::Resume)
        .await;
    assert!(matches!(resumed, Err(StartError::NotMember)));
    assert_eq!(world.node(0).state().members().len(), 1);
}

#[tokio::test(start_paused = true)]
async fn each_proposal_applies_once_through_crashes_and_partitions() {
    let mut world = World::of(4).await;
    let (learner, random) = (world.node(3).clone(), SegmentIds::seeded(5));
    let client = tokio::spawn(async move {
        for expected in 0..600 {
            assert_eq!(allocate(&learner).await, expected);
            sleep(200).await;
        }
    });
    while !client.is_finished() {
        let host = usize::try_from(random.draw() % 3).unwrap();
        if random.draw().is_multiple_of(2) {
            world.kill(host).await;
            sleep(random.draw() % 2000).await;
            world
                .start_with(host, |config| config.link_delay = Duration::from_millis(40))
                .await
                .unwrap();
        } else {
            world.network.isolate(&[host]);
            sleep(random.draw() % 4000).await;
            world.network.isolate(&[]);
            sleep(6000).await;
        }
    }
    client.await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_change_is_not_repeated_after_a_snapshot() {
    let world = World::of(3).await;
    let acl = sq_meta::Acl {
        principal: "User:a".into(),
        name: "t".into(),
        is_prefix: false,
        resource_type: 2,
        host: "*".into(),
        operation: 3,
        allows: true,
    };
    let add = Operation::ChangeAccess(vec![sq_meta::AccessChange::AddAcl(acl.clone())]);
    let remove = Operation::ChangeAccess(vec![sq_meta::AccessChange::RemoveAcl(acl)]);
    let has_acl = |state: &MetaState| state.access().acls().next().is_some();
    // Broker 2 is still storing the entry when it is cut off, so it does not learn of the commit.
    world.disks[&2].inject(sq_sim::Fault::delay(Duration::from_millis(100)).times(1));
    let others = async {
        let mut states = world.node(0).watch();
        states.wait_for(|state| has_acl(state)).await.unwrap();
        world.network.isolate(&[2]);
        world.node(0).propose(remove).await.unwrap();
        for _ in 0..400 {
            allocate(world.node(0)).await;
        }
        assert!(!has_acl(&world.node(2).state()));
        world.network.isolate(&[]);
    };
    let (added, ()) = tokio::join!(world.node(2).propose(add), others);
    assert_eq!(added.unwrap(), Outcome::Done);
    assert!(!has_acl(&world.node(2).state()));
}
