//! Shared unit test fixtures on the simulated disk.

use std::sync::Arc;
use std::time::Duration;

use rand::SeedableRng;
use rand::rngs::StdRng;
use sq_partition::Appends;
use sq_partition::local::inline_flush::InlineFlushPolicy;
pub(crate) use sq_partition::testing::{Stop, batch, cut_short_anywhere};
use sq_sim::{Clock, Effect, Errno, Fault, InMemoryFileSystem, OpKind, PathPattern, VirtualClock};
use sq_storage::TopicName;
use sq_storage::log::Executor;
pub(crate) use sq_util::testing::{DIR, Logged, block_on, disk, in_time, pass};

use sq_config::{Config, HostPort, RollConfig, Settings, TopicOverrides};

use crate::broker::{Broker, BrokerEnv, StartError};
use crate::topics::NewTopic;

/// A topic of one partition, with the broker's settings.
pub(crate) fn new_topic(name: &str) -> NewTopic {
    NewTopic {
        name: TopicName::new(name).unwrap(),
        partitions: 1,
        overrides: TopicOverrides::default(),
    }
}

/// Fails every write, sync and file creation of the metadata log.
pub(crate) fn failing_metadata() -> Fault {
    Fault::new(Effect::Fail(Errno::Io))
        .on(&[OpKind::WriteAt, OpKind::SyncData, OpKind::CreateNew])
        .path(PathPattern::Under("/data/@raft".into()))
        .always()
}

pub(crate) type TestBroker = Arc<Broker<InMemoryFileSystem>>;

/// Starts a broker on `fs` as a new simulated process.
pub(crate) async fn try_start_with(
    fs: &InMemoryFileSystem,
    seed: u64,
    clock: Arc<dyn Clock>,
    set: impl FnOnce(&mut Config),
) -> Result<TestBroker, StartError> {
    let mut config = Config {
        data_dir: DIR.into(),
        // Large allocations are slow on the simulated disk.
        reserve_bytes: 64 << 10,
        ..Config::default()
    };
    // Fail fast when a faulty disk cannot provide a successor.
    config.roll.longest_wait = Duration::from_millis(1);
    set(&mut config);
    let mut settings = Settings::from(config);
    // Most tests are about the deletion that follows a release.
    settings.undo_window_ms = 0;
    try_start_on(fs, seed, clock, settings).await
}

pub(crate) async fn try_start_on(
    fs: &InMemoryFileSystem,
    seed: u64,
    clock: Arc<dyn Clock>,
    settings: Settings,
) -> Result<TestBroker, StartError> {
    let fs = Arc::new(fs.for_this_process());
    let surroundings = BrokerEnv {
        fs: Arc::clone(&fs),
        appends: Appends {
            fs,
            executor: Executor::Runtime(tokio::runtime::Handle::current()),
        },
        in_place: InlineFlushPolicy::never(),
        clock,
        rng: StdRng::seed_from_u64(seed),
    };
    let advertised = HostPort::new("localhost", 9092);
    Box::pin(Broker::start_with(settings, advertised, surroundings)).await
}

/// Starts a broker on a simulated disk and clock, without a reserve or time-based retention.
pub(crate) async fn broker(
    fs: &InMemoryFileSystem,
    clock: &VirtualClock,
    set: impl FnOnce(&mut Config),
) -> TestBroker {
    let set = |config: &mut Config| {
        config.reserve_bytes = 0;
        config.roll = RollConfig::default();
        // The test batches have timestamps from 1970.
        config.topic.retention_ms = None;
        set(config);
    };
    let started = try_start_with(fs, 1, Arc::new(clock.clone()), set).await;
    started.unwrap()
}
