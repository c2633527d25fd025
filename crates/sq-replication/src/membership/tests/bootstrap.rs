//! Brokers that all have the same settings: bootstrap, and a list of seeds.

use std::io;

use async_trait::async_trait;
use sq_sim::{Listener, Network, Stream, test_sample};
use sq_storage::journal::unjournaled;
use tokio::task::JoinHandle;

use super::*;

type Starting = JoinHandle<Result<Cluster, StartError>>;

/// A network with host names. Any other name, and one that leads nowhere, fails to resolve.
#[derive(Debug)]
pub(super) struct Named(
    pub(super) Arc<dyn Network>,
    pub(super) Arc<Mutex<BTreeMap<String, Option<String>>>>,
);

#[async_trait]
impl Network for Named {
    async fn listen(&self, address: &str) -> io::Result<Box<dyn Listener>> {
        self.0.listen(address).await
    }

    async fn connect(&self, address: &str) -> io::Result<Box<dyn Stream>> {
        let literal = || address.starts_with("127.").then(|| address.to_owned());
        let resolved = self.1.lock().get(address).cloned().unwrap_or_else(literal);
        let unresolved = || io::Error::other("failed to lookup address information: unknown");
        self.0.connect(&resolved.ok_or_else(unresolved)?).await
    }
}

impl World {
    /// Begins a start with the first three hosts as seeds.
    async fn launch_with(
        &mut self,
        host: usize,
        change: impl FnOnce(&mut ClusterConfig),
    ) -> Starting {
        let (fs, mut config) = self.prepare(host).await;
        config.mode = StartMode::Bootstrap(format!("cluster-{}", self.starts));
        config.seeds = (0..3).map(address).collect();
        change(&mut config);
        tokio::spawn(Cluster::start(unjournaled(fs), config, |_| {}))
    }

    async fn launch(&mut self, host: usize) -> Starting {
        self.launch_with(host, |_| {}).await
    }

    /// Waits for a start, and returns the cluster id.
    async fn finish(&mut self, host: usize, starting: Starting) -> String {
        let node = outcome(starting).await.unwrap();
        let cluster_id = node.cluster_id().to_owned();
        self.nodes.insert(host, node);
        cluster_id
    }

    async fn run_alike(&mut self, host: usize) -> String {
        let starting = self.launch(host).await;
        self.finish(host, starting).await
    }

    async fn wipe(&mut self, host: usize) {
        self.kill(host).await;
        self.disks.remove(&host);
    }
}

async fn outcome(starting: Starting) -> Result<Cluster, StartError> {
    let started = timeout(&SystemClock, Duration::from_secs(30), starting).await;
    started.unwrap().unwrap()
}

async fn assert_waits(starting: &Starting) {
    sleep(15_000).await;
    assert!(!starting.is_finished());
}

#[tokio::test(start_paused = true)]
async fn the_same_settings_make_one_cluster_in_any_order() {
    // Host 3 is not among the seeds.
    let orders = [
        ([3, 2, 1, 0], 6000),
        ([0, 1, 2, 3], 0),
        ([0, 3, 2, 1], 4900),
        ([1, 0, 3, 2], 2100),
    ];
    for (order, pause_ms) in test_sample(2, orders) {
        let (mut world, mut all) = (World::default(), Vec::new());
        for host in order {
            all.push((host, world.launch(host).await));
            sleep(pause_ms).await;
        }
        let mut clusters = BTreeSet::new();
        for (host, starting) in all {
            clusters.insert(world.finish(host, starting).await);
        }
        assert_eq!((clusters.len(), world.node(0).id().0), (1, 0));
        assert_eq!(world.node(0).state().members().len(), 4);
    }
}

#[tokio::test(start_paused = true)]
async fn names_may_resolve_late() {
    let (mut world, names) = (World::default(), Arc::new(Mutex::new(BTreeMap::new())));
    let name = |host| format!("sq-{host}:1");
    let change = |config: &mut ClusterConfig| {
        config.seed_network = Arc::new(Named(config.network.clone(), names.clone()));
        config.seeds = (0..3).map(name).collect();
    };
    let first = world.launch_with(0, change).await;
    let second = world.launch_with(1, change).await;
    names.lock().insert(name(1), Some(address(1)));
    // Neither knows who the first seed is.
    assert_waits(&first).await;
    assert!(!second.is_finished());
    names.lock().insert(name(0), Some(address(0)));
    assert_eq!(world.finish(0, first).await, "cluster-1");
    assert_eq!(world.finish(1, second).await, "cluster-1");
}

#[tokio::test(start_paused = true)]
async fn brokers_that_each_list_themselves_first_make_one_cluster() {
    let mut world = World::default();
    let first = world
        .launch_with(0, |config| config.seeds = [0, 1].map(address).into())
        .await;
    let second = world
        .launch_with(1, |config| config.seeds = [1, 0].map(address).into())
        .await;
    assert_eq!(world.finish(0, first).await, world.finish(1, second).await);
}

#[tokio::test(start_paused = true)]
async fn a_wiped_broker_joins() {
    let mut world = World::default();
    for host in 0..3 {
        assert_eq!(world.run_alike(host).await, "cluster-1");
    }
    sleep(1000).await;
    world.wipe(0).await;
    assert_eq!(world.run_alike(0).await, "cluster-1");
    assert_eq!(world.node(0).id().0, 3);
    sleep(1000).await;
    // All restart, and the wiped one is the quickest.
    world.wipe(0).await;
    world.kill_all().await;
    let mut all = vec![world.launch(0).await];
    sleep(4000).await;
    all.extend([world.launch(1).await, world.launch(2).await]);
    for (host, starting) in all.into_iter().enumerate() {
        assert_eq!(world.finish(host, starting).await, "cluster-1");
    }
}

#[tokio::test(start_paused = true)]
async fn a_wiped_broker_joins_the_member_that_calls_it() {
    let mut world = World::of(3).await;
    world.wipe(0).await;
    let starting = world
        .launch_with(0, |config| config.seeds = vec![address(0)])
        .await;
    assert_eq!(world.finish(0, starting).await, "cluster-1");
}

#[tokio::test(start_paused = true)]
async fn a_seed_that_may_be_a_member_prevents_a_new_cluster() {
    let mut world = World::of(3).await;
    world.wipe(0).await;
    world.kill(2).await;
    let stranger = world
        .launch_with(0, |config| config.secret = Some(Secret::new("other")))
        .await;
    assert_waits(&stranger).await;
    stranger.abort();
    world.network.isolate(&[1]);
    let starting = world.launch(0).await;
    assert_waits(&starting).await;
    // The seed now answers, but has no quorum.
    world.network.isolate(&[]);
    assert_waits(&starting).await;
    world.run_alike(2).await;
    assert_eq!(world.finish(0, starting).await, "cluster-1");
}

#[tokio::test(start_paused = true)]
async fn initial_brokers_that_are_down_prevent_a_second_cluster() {
    for seeds in [3, 0] {
        let mut world = World::of(3).await;
        world.wipe(0).await;
        world.kill_all().await;
        let change = |config: &mut ClusterConfig| {
            config.initial_brokers = (0..3).map(address).collect();
            config.seeds.truncate(seeds);
        };
        let first = world.launch_with(0, change).await;
        assert_waits(&first).await;
        let all = [first, world.launch(1).await, world.launch(2).await];
        for (host, starting) in all.into_iter().enumerate() {
            assert_eq!(world.finish(host, starting).await, "cluster-1");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn initial_brokers_found_a_cluster_once_all_have_started() {
    // Host 3 is not among the seeds.
    let change =
        |config: &mut ClusterConfig| config.initial_brokers = (0..4).map(address).collect();
    let (mut world, mut all) = (World::default(), Vec::new());
    for host in 0..3 {
        all.push(world.launch_with(host, change).await);
    }
    assert_waits(&all[0]).await;
    all.push(world.launch_with(3, change).await);
    for (host, starting) in all.into_iter().enumerate() {
        assert_eq!(world.finish(host, starting).await, "cluster-1");
    }
}

#[tokio::test(start_paused = true)]
async fn a_cluster_that_was_seen_is_never_founded_again() {
    let mut world = World::of(3).await;
    world.wipe(0).await;
    world.kill(2).await;
    let interrupted = world.launch(0).await;
    sleep(1000).await;
    interrupted.abort();
    world.kill(1).await;
    assert_waits(&world.launch(0).await).await;
}

#[tokio::test(start_paused = true)]
async fn a_second_cluster_stops_when_the_first_returns() {
    let mut world = World::of(3).await;
    world.wipe(0).await;
    world.kill_all().await;
    assert_ne!(world.run_alike(0).await, "cluster-1");
    let second = world.launch(1).await;
    sleep(4000).await;
    assert_eq!(
        (world.node(0).foreign_seeds(), world.node(0).exclusion()),
        (1, None)
    );
    // The seeds disagree, so a new broker joins neither cluster.
    let added = world.launch(3).await;
    assert_waits(&added).await;
    assert_eq!(world.run_alike(2).await, "cluster-1");
    assert_eq!(world.finish(1, second).await, "cluster-1");
    assert_eq!(world.finish(3, added).await, "cluster-1");
    assert_eq!(world.node(0).exclusion(), Some(Exclusion::SecondCluster));
    world.kill(0).await;
    let again = outcome(world.launch(0).await).await;
    assert!(matches!(
        again,
        Err(StartError::Excluded(Exclusion::SecondCluster))
    ));
}

#[tokio::test(start_paused = true)]
async fn a_second_cluster_stops_for_the_only_other_seed() {
    let mut world = World::of(2).await;
    world.wipe(0).await;
    world.kill_all().await;
    let two_seeds = |config: &mut ClusterConfig| config.seeds.truncate(2);
    let first = world.launch_with(0, two_seeds).await;
    assert_ne!(world.finish(0, first).await, "cluster-1");
    let _second = world.launch_with(1, two_seeds).await;
    sleep(4000).await;
    assert_eq!(world.node(0).exclusion(), Some(Exclusion::SecondCluster));
}

#[tokio::test(start_paused = true)]
async fn existing_data_never_joins() {
    let mut world = World::of(1).await;
    let (fs, config) = world.prepare(1).await;
    let log = MetaLog::start(unjournaled(fs), config.log).await.unwrap();
    log.submit(ONE_ID).await.unwrap();
    log.shut_down().await;
    let refused = outcome(world.launch(1).await).await.unwrap_err();
    assert!(refused.to_string().contains("data of its own"), "{refused}");
    // As after a restore: the machine of the first seed is gone.
    world.network.isolate(&[0]);
    assert_ne!(world.run_alike(1).await, "cluster-1");
    assert_eq!(allocate(world.node(1)).await, 1);
}
