//! New connections with failing name servers and a changing secret.

use std::io;
use std::net::SocketAddr;

use async_trait::async_trait;
use sq_sim::{Listener, Network, Resolver, Stream};
use sq_storage::journal::unjournaled;

use super::*;

/// The milliseconds that a lookup takes, and whether it then succeeds.
#[derive(Clone)]
struct NameServer(Arc<Mutex<(u64, bool)>>);

const HEALTHY: (u64, bool) = (0, true);
const SLOW: (u64, bool) = (5000, true);
const SILENT: (u64, bool) = (20_000, false);

fn name(host: usize) -> String {
    format!("broker-{host}.test:{}", host + 1)
}

impl NameServer {
    fn new(behavior: (u64, bool)) -> Self {
        Self(Arc::new(Mutex::new(behavior)))
    }

    /// Gives a broker a name, and a resolver with an empty cache.
    fn configure(&self, host: usize, config: &mut ClusterConfig) {
        let server = self.clone();
        let resolver = Resolver::new(Arc::new(SystemClock), move |lookup| {
            let (delay_ms, succeeds) = *server.0.lock();
            tokio::spawn(async move {
                sleep(delay_ms).await;
                let error = io::Error::other("failed to lookup address information: try again");
                lookup.finish(
                    succeeds
                        .then(|| vec![([127, 0, 0, 1], 0).into()])
                        .ok_or(error),
                );
            });
        });
        config.network = Arc::new(Resolving(config.network.clone(), resolver));
        config.seed_network = config.network.clone();
        config.advertise = Some(name(host));
        if host > 0 {
            config.mode = StartMode::Join(vec![name(0)]);
        }
    }

    async fn start(&self, world: &mut World, host: usize) -> Result<u32, StartError> {
        world
            .start_with(host, |config| self.configure(host, config))
            .await
    }

    async fn cluster(&self) -> World {
        let mut world = World::default();
        for host in 0..3 {
            self.start(&mut world, host).await.unwrap();
        }
        sleep(10_000).await;
        world
    }
}

#[derive(Debug)]
struct Resolving(Arc<dyn Network>, Resolver);

#[async_trait]
impl Network for Resolving {
    async fn listen(&self, address: &str) -> io::Result<Box<dyn Listener>> {
        self.0.listen(address).await
    }

    async fn connect(&self, address: &str) -> io::Result<Box<dyn Stream>> {
        let open = |all: Vec<SocketAddr>| async move { self.0.connect(&all[0].to_string()).await };
        self.1.connect(address, open).await
    }

    fn resolver(&self) -> Option<&Resolver> {
        Some(&self.1)
    }
}

#[tokio::test(start_paused = true)]
async fn a_failover_does_not_wait_for_the_name_server() {
    for (behavior, unreachable) in [(SLOW, 0), (SILENT, 2)] {
        let names = NameServer::new(HEALTHY);
        let mut world = names.cluster().await;
        *names.0.lock() = behavior;
        sleep(40_000).await;
        assert_eq!(world.node(1).unreachable_peers(), unreachable);
        world.kill(0).await;
        let killed = SystemClock.now();
        allocate(world.node(1)).await;
        assert!(killed.elapsed() < Duration::from_secs(1));
        *names.0.lock() = SLOW;
        names.start(&mut world, 0).await.unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn with_slow_lookups_a_cluster_forms_and_refuses_a_copy() {
    let names = NameServer::new(SLOW);
    let mut world = names.cluster().await;
    assert_eq!(world.voters(0).await, [0, 1, 2]);
    world.restore(3, &world.copy(2));
    let started = names.start(&mut world, 3).await;
    assert!(
        matches!(started, Err(StartError::AlreadyRunning(..))),
        "{started:?}"
    );
}

#[tokio::test(start_paused = true)]
async fn a_silent_name_server_causes_no_second_cluster() {
    for behavior in [SILENT, (1000, false)] {
        let mut world = World::default();
        let (fs, mut config) = world.prepare(0).await;
        NameServer::new(behavior).configure(0, &mut config);
        config.seeds = (0..3).map(name).collect();
        let starting = Box::pin(Cluster::start(unjournaled(fs), config, |_| {}));
        assert!(
            timeout(&SystemClock, Duration::from_mins(2), starting)
                .await
                .is_none()
        );
    }
}

#[tokio::test(start_paused = true)]
async fn the_secret_changes_one_broker_at_a_time() {
    let old = Secret::new("old");
    let new = Secret::new("new").with_fallback(b"new as saved");
    let mut world = World::default();
    for secret in [old.clone(), new.clone().with_previous(&old), new] {
        for host in 0..3 {
            if world.nodes.contains_key(&host) {
                world.kill(host).await;
            }
            let started = world.start_with(host, |config| config.secret = Some(secret.clone()));
            started.await.unwrap();
            sleep(1000).await;
            let all = world.nodes.values().map(Cluster::id).collect();
            for node in world.nodes.values() {
                assert_eq!(node.check_connections(&all).await, BTreeMap::new());
            }
        }
    }
    let joined = world
        .start_with(3, |config| config.secret = Some(old))
        .await;
    assert!(joined.unwrap_err().to_string().contains("secrets differ"));
}
