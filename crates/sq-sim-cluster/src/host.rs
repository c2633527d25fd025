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
use rand::{RngExt, SeedableRng};
use sq_broker::broker::{Broker, BrokerEnv};
use sq_broker::config::{HostPort, Settings};
use sq_broker::partition::Appends;
use sq_broker::partition::local::inline_flush::InlineFlushPolicy;
use sq_sim::{Clock, InMemoryFileSystem, Instant, Listener, Network, Stream, SystemClock};
use sq_storage::journal::JournaledFileSystem;
use sq_storage::log::Executor;
use tokio::sync::{Notify, watch};

pub(crate) const CLIENT_PORT: u16 = 9092;
pub(crate) const SEGMENTS: &str = "/data/@segments";

const SETTINGS: &str = r#"
data_dir = "/data"
reserve_bytes = 0
auto_create_topics = false
retention_check_interval_ms = 2000
topic.retention.ms = -1
group.log_partitions = 1
cluster.peer_listen = "0.0.0.0:9093"
cluster.secret_file = "/secret"
cluster.repair_delay_ms = 2000
scrub.pause_ms = 10000
"#;

/// The settings of a cluster's brokers. The small values make rare paths run.
pub(crate) fn settings(seed: u64) -> String {
    let mut rng = StdRng::seed_from_u64(!seed);
    let mut either = |a: u32, b: u32| if rng.random() { a } else { b };
    format!(
        "{SETTINGS}
compaction.check_interval_ms = {}
compaction.memory_bytes = {}
compaction.bytes_per_second = {}
transaction.log_partitions = {}
transaction.max_aborted_ranges = {}",
        either(300, 1000),
        either(1024, 16_384),
        either(32_768, 1 << 30),
        either(1, 2),
        either(1, 65_536),
    )
}

/// A machine: its disk outlives the broker processes that run on it.
pub(crate) struct Host {
    pub(crate) name: String,
    pub(crate) disk: RefCell<InMemoryFileSystem>,
    pub(crate) broker: RefCell<Weak<Broker<JournaledFileSystem>>>,
    /// Whether the simulation has destroyed durable data here.
    pub(crate) lost_data: Cell<bool>,
    pub(crate) sigterm: Notify,
    pub(crate) clock: Arc<HostClock>,
    settings: String,
    peers: Vec<HostPort>,
    rng: RefCell<StdRng>,
}

pub(crate) fn name(index: usize) -> String {
    format!("host{index}")
}

pub(crate) fn empty_disk(seed: u64) -> InMemoryFileSystem {
    InMemoryFileSystem::with_clock(seed, Arc::new(Turmoil))
}

impl Host {
    pub(crate) fn new(index: usize, hosts: usize, settings: String, seed: u64) -> Self {
        Self {
            name: name(index),
            disk: RefCell::new(empty_disk(seed)),
            broker: RefCell::default(),
            lost_data: Cell::new(false),
            sigterm: Notify::new(),
            clock: Arc::default(),
            settings,
            peers: (0..hosts)
                .filter(|other| *other != index)
                .map(|other| HostPort::new(name(other), 9093))
                .collect(),
            rng: RefCell::new(StdRng::seed_from_u64(seed)),
        }
    }

    pub(crate) fn broker(&self) -> Option<Arc<Broker<JournaledFileSystem>>> {
        self.broker.borrow().upgrade()
    }

    /// One process. It may fail to start under faults; the simulation then restarts it.
    pub(crate) async fn run(self: Rc<Self>) -> turmoil::Result {
        if let Err(error) = Box::pin(self.serve()).await {
            tracing::warn!("broker exited: {error:#}");
        }
        Ok(())
    }

    async fn serve(&self) -> anyhow::Result<()> {
        let mut settings = Settings::from_toml(&self.settings)?;
        settings.cluster.bootstrap = self.name == name(0) && !self.lost_data.get();
        settings.cluster.join.clone_from(&self.peers);
        settings.inline_decoding = true;
        // Small enough for frequent journal checkpoints and some backpressure.
        settings.journal.max_bytes = 16_384 << self.rng.borrow_mut().random_range(0..4);
        settings.journal.always = self.rng.borrow_mut().random_ratio(2, 3);
        let fs = Arc::new(self.disk.borrow().for_this_process());
        fs.write_file("/secret", "the secret of a simulated cluster")?;
        let env = BrokerEnv {
            fs: Arc::clone(&fs),
            appends: Appends {
                fs,
                executor: Executor::Runtime(tokio::runtime::Handle::current()),
            },
            in_place: InlineFlushPolicy::never(),
            clock: self.clock.clone(),
            rng: StdRng::seed_from_u64(self.rng.borrow_mut().random()),
        };
        let advertised = HostPort::new(&self.name, CLIENT_PORT);
        let broker =
            Broker::start_on(settings, advertised, env.with_journal(), Arc::new(Turmoil)).await?;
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
        tokio::select! {
            biased;
            () = async { self.sigterm.notified().await; if let Some(replicator) = broker.replicator() { replicator.hand_over().await; } } => {}
            () = accept => {}
        }
        stop.send_replace(true);
        broker.close().await;
        Ok(())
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
