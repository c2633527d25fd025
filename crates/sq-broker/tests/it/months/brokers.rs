//! Brokers with default settings, on simulated disks and an in-memory network.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use rand::SeedableRng;
use rand::rngs::StdRng;
use sq_broker::broker::{Broker, BrokerEnv};
use sq_broker::server::serve_connection;
use sq_client::{ClusterClient, Config, Credentials, Dialer};
use sq_config::{HostPort, Settings};
use sq_sim::{FileSystem, InMemoryFileSystem, Listener, Network, Stop};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio_util::task::AbortOnDropHandle;

use super::clock::SkippingClock;
use sq_sim::test_network::TestNetwork;

/// Room for a whole segment. The simulated disk keeps allocated space in memory.
const DISK_BYTES: u64 = 2 << 30;

type Running = Arc<Broker>;

pub(super) struct Brokers {
    pub(super) clock: Arc<SkippingClock>,
    pub(super) disks: Vec<InMemoryFileSystem>,
    running: BTreeMap<usize, (Running, AbortOnDropHandle<()>)>,
    network: Arc<TestNetwork>,
    rng: StdRng,
}

fn address(port: usize) -> HostPort {
    HostPort::new("127.0.0.1", port.try_into().unwrap())
}

async fn serve(broker: Running, mut listener: Box<dyn Listener>) {
    let (_stop, stopped) = watch::channel(false);
    let mut connections = JoinSet::new();
    while let Ok((stream, peer)) = listener.accept().await {
        while let Some(ended) = connections.try_join_next() {
            ended.unwrap();
        }
        let broker = Arc::clone(&broker);
        let stopped = stopped.clone();
        connections.spawn(async move {
            let (reader, writer) = tokio::io::split(stream);
            let _ = serve_connection(&broker, peer, reader, writer, stopped).await;
        });
    }
}

impl Brokers {
    /// A single broker is standalone.
    pub(super) async fn start(count: u64) -> Self {
        let mut brokers = Self {
            clock: Arc::new(SkippingClock::new()),
            disks: (0..count).map(InMemoryFileSystem::new).collect(),
            running: BTreeMap::new(),
            network: Arc::default(),
            rng: StdRng::seed_from_u64(count),
        };
        for index in 0..brokers.disks.len() {
            brokers.disks[index].set_free_space(Some(DISK_BYTES));
            brokers.boot(index).await;
        }
        brokers
    }

    async fn boot(&mut self, index: usize) {
        let mut settings = Settings::from_toml("data_dir = '/data'").unwrap();
        // Memory is measured on this thread.
        settings.inline_decoding = true;
        if self.disks.len() > 1 {
            settings.cluster.peer_listen = Some(address(9100 + index));
            settings.cluster.bootstrap = index == 0;
            settings
                .cluster
                .join
                .extend((index > 0).then(|| address(9100)));
        }
        let fs = Arc::new(self.disks[index].for_this_process());
        let rng = StdRng::from_rng(&mut self.rng);
        let env = BrokerEnv {
            network: self.network.clone(),
            ..BrokerEnv::new(fs, self.clock.clone(), rng)
        };
        let advertised = address(9000 + index);
        let listener = self.network.listen(&advertised.to_string()).await.unwrap();
        let broker = Broker::start(settings, advertised, env).await.unwrap();
        let server = tokio::spawn(serve(Arc::clone(&broker), listener));
        self.running
            .insert(index, (broker, AbortOnDropHandle::new(server)));
    }

    /// Stops a broker, cleanly without `stop`, and starts it again.
    pub(super) async fn restart(&mut self, index: usize, stop: Option<Stop>) {
        let (broker, _) = self.running.remove(&index).unwrap();
        if let Some(stop) = stop {
            stop.strike(&self.disks[index]);
        }
        broker.close().await;
        drop(broker);
        self.disks[index].process_crash();
        super::pass(2).await;
        self.boot(index).await;
    }

    /// Commits directory changes, as a real file system does within seconds. Until then, the simulated disk keeps
    /// every replaced file in memory.
    pub(super) async fn sync_directories(&self) {
        for disk in &self.disks {
            let files = disk.files();
            let dirs: BTreeSet<_> = files.iter().filter_map(|path| path.parent()).collect();
            for dir in dirs {
                // The broker may have removed it meanwhile.
                let _ = disk.sync_dir(dir).await;
            }
        }
    }

    pub(super) fn running(&self) -> impl Iterator<Item = &Running> {
        self.running.values().map(|(broker, _)| broker)
    }

    pub(super) async fn client(&self) -> ClusterClient {
        let dialer = Dialer {
            network: self.network.clone(),
            ..Dialer::system(Credentials::default(), Duration::from_secs(30))
        };
        let bootstrap = vec![address(9000)];
        ClusterClient::connect(&Config { bootstrap, dialer })
            .await
            .unwrap()
    }
}
