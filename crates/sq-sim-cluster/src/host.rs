//! Runs the shipped broker as a turmoil host, on a simulated disk, clock and network.

use std::cell::{Cell, RefCell};
use std::io;
use std::net::SocketAddr;
use std::rc::Rc;
use std::sync::atomic::{AtomicI64, Ordering::Relaxed};
use std::sync::{Arc, Weak};
use std::time::Duration;

use async_trait::async_trait;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use sq_broker::Restore;
use sq_broker::broker::{Broker, BrokerEnv};
use sq_config::{HostPort, Settings};
use sq_meta::{BrokerId, PartitionId};
use sq_remote::Bucket;
use sq_replication::membership::Cluster;
use sq_sim::{Clock, InMemoryFileSystem, Instant, Listener, Network, Stream, SystemClock};
use sq_storage::journal::unjournaled;
use tokio::sync::{Notify, watch};

use crate::bucket::SharedBucket;

pub(crate) const CLIENT_PORT: u16 = 9092;
const FIRST_PEER_PORT: u16 = 9093;
pub(crate) const SEGMENTS: &str = "/data/@segments";
pub(crate) const SOURCE_CONFIG: &str = "/source.properties";
/// None, one that ends during a scenario, and one that outlasts it.
pub(crate) const UNDO_WINDOWS: [&str; 3] = ["0", "2000", "86400000"];

const SETTINGS: &str = r#"
data_dir = "/data"
reserve_bytes = 0
auto_create_topics = false
topic.retention.ms = -1
group.log_partitions = 1
cluster.secret_file = "/secret"
cluster.repair_delay_ms = 2000
scrub.pause_ms = 10000
"#;

/// The settings of a cluster's brokers. The small values make rare paths run.
pub(crate) fn settings(seed: u64, bucket: Option<&mut SharedBucket>) -> String {
    let retention = bucket.map_or(
        "retention_check_interval_ms = 2000".into(),
        SharedBucket::settings,
    );
    let mut windows = UNDO_WINDOWS.into_iter().cycle();
    let window_ms = windows
        .nth(usize::from(seed.to_le_bytes()[0]))
        .unwrap_or("0");
    let mut rng = StdRng::seed_from_u64(!seed);
    let mut either = |a: u32, b: u32| if rng.random() { a } else { b };
    format!(
        "{SETTINGS}{retention}
undo.window_ms = {window_ms}
compaction.check_interval_ms = {}
compaction.memory_bytes = {}
compaction.bytes_per_second = {}
transaction.log_partitions = {}
transaction.max_aborted_ranges = {}
cluster.balance_bytes_per_second = {}",
        either(300, 1000),
        either(1024, 16_384),
        either(32_768, 1 << 30),
        either(1, 2),
        either(1, 65_536),
        either(8192, 1 << 30),
    )
}

/// Where the hosts stand and how they are reached.
pub(crate) struct Layout {
    /// One letter for each host, or nothing.
    racks: &'static str,
    disk_bytes: Vec<u64>,
    peer_ports: RefCell<Vec<u16>>,
    /// The number of consecutive hosts that form one cluster.
    cluster_size: usize,
    is_standalone: bool,
    /// Whether the second cluster forms by itself, and mirrors the first.
    has_mirror: bool,
    /// Whether every host has the bootstrap flag and the same seeds: the hosts of the first cluster.
    pub(crate) has_same_flags: Cell<bool>,
    /// Without it, each process draws a small size.
    pub(crate) journal_bytes: Cell<Option<u64>>,
}

impl Layout {
    /// Three clusters in four have racks, and one in two has unequal disks.
    pub(crate) fn new(seed: u64, hosts: usize) -> Rc<Self> {
        let mut rng = StdRng::seed_from_u64(seed.rotate_left(32));
        let racks = ["", "abcab", "aabcb", "abbac"].choose(&mut rng).copied();
        let most = if rng.random() { 0 } else { 2 };
        let disk_bytes = (0..hosts).map(|_| 64 << 20 << rng.random_range(0..=most));
        Self::with(racks.unwrap_or_default(), disk_bytes.collect())
    }

    pub(crate) fn with(racks: &'static str, disk_bytes: Vec<u64>) -> Rc<Self> {
        Rc::new(Self::cluster(racks, disk_bytes))
    }

    /// The hosts of two clusters of this size, or of two standalone brokers.
    pub(crate) fn twins(cluster_size: usize, is_standalone: bool) -> Rc<Self> {
        Rc::new(Self {
            cluster_size,
            is_standalone,
            ..Self::cluster("", vec![64 << 20; 2 * cluster_size])
        })
    }

    /// A source cluster of three, and then the cluster of three or the standalone broker that mirrors it.
    pub(crate) fn with_mirror(hosts: usize) -> Rc<Self> {
        Rc::new(Self {
            cluster_size: 3,
            has_mirror: true,
            ..Self::cluster("", vec![64 << 20; 3 + hosts])
        })
    }

    fn cluster(racks: &'static str, disk_bytes: Vec<u64>) -> Self {
        Self {
            racks,
            peer_ports: RefCell::new(vec![FIRST_PEER_PORT; disk_bytes.len()]),
            cluster_size: disk_bytes.len(),
            is_standalone: false,
            has_mirror: false,
            has_same_flags: Cell::new(false),
            journal_bytes: Cell::new(None),
            disk_bytes,
        }
    }

    pub(crate) fn hosts(&self) -> usize {
        self.disk_bytes.len()
    }
}

/// A machine: its disk outlives the broker processes that run on it.
pub(crate) struct Host {
    pub(crate) name: String,
    pub(crate) disk: RefCell<InMemoryFileSystem>,
    pub(crate) broker: RefCell<Weak<Broker>>,
    /// Whether the simulation has destroyed durable data here.
    pub(crate) lost_data: Cell<bool>,
    /// Whether the next process runs a restore instead of a broker.
    pub(crate) is_restoring: Cell<bool>,
    /// The cluster to restore, if the bucket may have several.
    pub(crate) restore_source: RefCell<Option<String>>,
    pub(crate) restore_error: RefCell<Option<anyhow::Error>>,
    pub(crate) sigterm: Notify,
    /// The leader move that this host's broker is to ask for next.
    transfer: watch::Sender<Option<(PartitionId, BrokerId)>>,
    pub(crate) clock: Arc<HostClock>,
    /// The next process starts with these three.
    pub(crate) settings: RefCell<String>,
    pub(crate) bucket: RefCell<Option<Arc<dyn Bucket>>>,
    pub(crate) directory_id: Cell<Option<u64>>,
    pub(crate) index: usize,
    pub(crate) layout: Rc<Layout>,
    /// The free space that a fault has taken away.
    withheld_bytes: Cell<u64>,
    rng: RefCell<StdRng>,
}

pub(crate) fn name(index: usize) -> String {
    format!("host{index}")
}

fn empty_disk(seed: u64, bytes: Option<u64>) -> InMemoryFileSystem {
    let disk = InMemoryFileSystem::with_clock(seed, Arc::new(Turmoil));
    disk.set_free_space(bytes);
    disk
}

impl Host {
    pub(crate) fn new(
        index: usize,
        layout: Rc<Layout>,
        settings: String,
        bucket: Option<Arc<dyn Bucket>>,
        seed: u64,
    ) -> Self {
        Self {
            name: name(index),
            disk: RefCell::new(empty_disk(seed, layout.disk_bytes.get(index).copied())),
            broker: RefCell::default(),
            lost_data: Cell::new(false),
            sigterm: Notify::new(),
            transfer: watch::Sender::default(),
            clock: Arc::default(),
            settings: RefCell::new(settings),
            bucket: RefCell::new(bucket),
            directory_id: Cell::new(None),
            is_restoring: Cell::new(false),
            restore_source: RefCell::default(),
            restore_error: RefCell::default(),
            index,
            layout,
            withheld_bytes: Cell::new(0),
            rng: RefCell::new(StdRng::seed_from_u64(seed)),
        }
    }

    pub(crate) fn rack(&self) -> Option<&'static str> {
        self.layout.racks.get(self.index..=self.index)
    }

    pub(crate) fn replace_disk(&self, seed: u64) {
        let bytes = self.layout.disk_bytes.get(self.index).copied();
        self.disk.replace(empty_disk(seed, bytes));
        self.withheld_bytes.set(0);
    }

    /// Fills the disk with other files, up to `free_bytes`.
    pub(crate) fn fill_disk(&self, free_bytes: u64) {
        let disk = self.disk.borrow();
        let before = disk.free_space().unwrap_or(0);
        disk.set_free_space(Some(free_bytes.min(before)));
        self.withheld_bytes
            .update(|bytes| bytes + before.saturating_sub(free_bytes));
    }

    pub(crate) fn free_disk(&self) {
        let disk = self.disk.borrow();
        disk.set_free_space(
            disk.free_space()
                .map(|free| free + self.withheld_bytes.take()),
        );
    }

    /// The next process listens for peers elsewhere, and only later ones get that as a seed.
    pub(crate) fn change_address(&self) {
        if let Some(port) = self.layout.peer_ports.borrow_mut().get_mut(self.index) {
            *port += 1;
        }
    }

    pub(crate) fn broker(&self) -> Option<Arc<Broker>> {
        self.broker.borrow().upgrade()
    }

    pub(crate) fn cluster(&self) -> Option<Cluster> {
        self.broker()?.cluster().cloned()
    }

    /// One process. It may fail to start under faults; the simulation then restarts it.
    pub(crate) async fn run(self: Rc<Self>) -> turmoil::Result {
        let bucket = self.bucket.borrow().clone();
        if let Some(bucket) = bucket.filter(|_| self.is_restoring.get()) {
            if let Err(error) = Box::pin(self.restore(bucket)).await {
                tracing::warn!("the restore failed: {error:#}");
                self.restore_error.replace(Some(error));
            }
        } else if let Err(error) = Box::pin(self.serve()).await {
            tracing::warn!("broker exited: {error:#}");
        }
        Ok(())
    }

    async fn restore(&self, bucket: Arc<dyn Bucket>) -> anyhow::Result<()> {
        let fs = Arc::new(self.disk.borrow().for_this_process());
        let restore = Restore {
            fs: unjournaled(fs),
            clock: self.clock.clone(),
            bucket,
            cluster_id: self.restore_source.borrow().clone(),
            manifest: None,
            allows_missing: false,
        };
        let rng = StdRng::seed_from_u64(self.rng.borrow_mut().random());
        let restored = restore.run("/data".as_ref(), rng, &|_, _| {}).await?;
        tracing::info!("{restored:?}");
        self.is_restoring.set(false);
        Ok(())
    }

    fn join_cluster(&self, settings: &mut Settings) {
        let has_same_flags = self.layout.has_same_flags.get();
        let size = self.layout.cluster_size;
        let is_first = self.index == 0 || self.layout.has_mirror && self.index == size;
        settings.cluster.bootstrap = has_same_flags || is_first && !self.lost_data.get();
        settings.cluster.has_join_flag = has_same_flags;
        settings.cluster.rack = self.rack().map(str::to_owned);
        for (index, port) in self.layout.peer_ports.borrow().iter().enumerate() {
            if index == self.index {
                settings.cluster.peer_listen = Some(HostPort::new("0.0.0.0", *port));
            }
            let is_seed = if has_same_flags {
                index < size
            } else {
                index != self.index && index / size == self.index / size
            };
            if is_seed {
                settings
                    .cluster
                    .join
                    .push(HostPort::new(name(index), *port));
            }
        }
    }

    async fn serve(&self) -> anyhow::Result<()> {
        let mut settings = Settings::from_toml(&self.settings.borrow())?;
        let layout = &self.layout;
        let is_lone_mirror = layout.has_mirror
            && layout.hosts() - 1 == layout.cluster_size
            && self.index == layout.cluster_size;
        if !layout.is_standalone && !is_lone_mirror {
            self.join_cluster(&mut settings);
        }
        settings.remote.directory_id = self.directory_id.get();
        settings.inline_decoding = true;
        // A broker whose clock is set back would refuse every record.
        settings.topic.timestamp_after_max_ms = i64::MAX.cast_unsigned();
        // Small enough for frequent journal checkpoints and some backpressure.
        let small = || 16_384 << self.rng.borrow_mut().random_range(0..4);
        settings.journal.max_bytes = layout.journal_bytes.get().unwrap_or_else(small);
        settings.journal.always = self.rng.borrow_mut().random_ratio(2, 3);
        let fs = Arc::new(self.disk.borrow().for_this_process());
        fs.write_file("/secret", "the secret of a simulated cluster")?;
        if layout.has_mirror {
            let is_first = |index| index < layout.cluster_size;
            let others =
                (0..layout.hosts()).filter(|index| is_first(*index) != is_first(self.index));
            let servers = others.map(|index| format!("{}:{CLIENT_PORT}", name(index)));
            let text = format!(
                "bootstrap.servers={}",
                servers.collect::<Vec<_>>().join(",")
            );
            fs.write_file(SOURCE_CONFIG, text)?;
        }
        let rng = StdRng::seed_from_u64(self.rng.borrow_mut().random());
        let env = BrokerEnv {
            network: Arc::new(Turmoil),
            bucket: self.bucket.borrow().clone(),
            ..BrokerEnv::new(fs, self.clock.clone(), rng)
        };
        let broker = Broker::start(settings, HostPort::new(&self.name, CLIENT_PORT), env).await?;
        self.broker.replace(Arc::downgrade(&broker));
        let listener = turmoil::net::TcpListener::bind(("0.0.0.0", CLIENT_PORT)).await?;
        let (stop, stopped) = watch::channel(false);
        let accept = async {
            while let Ok((stream, peer)) = listener.accept().await {
                let (broker, stopped) = (Arc::clone(&broker), stopped.clone());
                let (reader, writer) = stream.into_split();
                tokio::spawn(async move {
                    sq_broker::server::serve_connection(&broker, peer, reader, writer, stopped)
                        .await
                });
            }
        };
        sq_broker::server::serve_forwarded(&broker);
        let hand_over = async {
            let Some(replicator) = broker.replicator() else {
                return self.sigterm.notified().await;
            };
            tokio::select! {
                biased;
                () = self.sigterm.notified() => {}
                () = replicator.cluster().removed() => {}
            }
            broker.hand_over().await;
        };
        tokio::select! {
            biased;
            () = hand_over => {}
            () = accept => {}
            () = self.run_transfers(&broker) => {}
        }
        stop.send_replace(true);
        broker.close().await;
        Ok(())
    }

    /// Has the broker ask for a leader move, unless it is down.
    pub(crate) fn request_transfer(&self, partition: PartitionId, to: BrokerId) {
        self.transfer.send_replace(Some((partition, to)));
    }

    async fn run_transfers(&self, broker: &Broker) {
        let mut requests = self.transfer.subscribe();
        while requests.changed().await.is_ok() {
            let request = *requests.borrow_and_update();
            if let Some(((partition, to), replicator)) = request.zip(broker.replicator()) {
                let timeout = Duration::from_millis(400);
                replicator.transfer(partition, to, timeout).await;
            }
        }
    }
}

/// A host's clock, whose wall time may be wrong. The error survives a restart.
#[derive(Debug, Default)]
pub(crate) struct HostClock {
    pub(crate) error_ms: AtomicI64,
}

#[async_trait]
impl Clock for HostClock {
    fn now(&self) -> Instant {
        Turmoil.now()
    }

    fn wall_ms(&self) -> u64 {
        Turmoil
            .wall_ms()
            .saturating_add_signed(self.error_ms.load(Relaxed))
    }

    async fn sleep(&self, duration: Duration) {
        Turmoil.sleep(duration).await;
    }
}

/// The clock and network of the current turmoil host.
#[derive(Debug)]
pub(crate) struct Turmoil;

#[async_trait]
impl Clock for Turmoil {
    fn now(&self) -> Instant {
        SystemClock.now()
    }

    fn wall_ms(&self) -> u64 {
        1_800_000_000_000 + u64::try_from(crate::trace::now().as_millis()).unwrap_or(0)
    }

    async fn sleep(&self, duration: Duration) {
        SystemClock.sleep(duration).await;
    }
}

#[async_trait]
impl Network for Turmoil {
    async fn listen(&self, address: &str) -> io::Result<Box<dyn Listener>> {
        Ok(Box::new(Socket(
            turmoil::net::TcpListener::bind(address).await?,
        )))
    }

    async fn connect(&self, address: &str) -> io::Result<Box<dyn Stream>> {
        Ok(Box::new(turmoil::net::TcpStream::connect(address).await?))
    }
}

struct Socket(turmoil::net::TcpListener);

#[async_trait]
impl Listener for Socket {
    async fn accept(&mut self) -> io::Result<(Box<dyn Stream>, SocketAddr)> {
        let (stream, peer) = self.0.accept().await?;
        Ok((Box::new(stream), peer))
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        self.0.local_addr()
    }
}
