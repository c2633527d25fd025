//! Shared unit test fixtures on the simulated disk.

use std::cell::Cell;
use std::sync::Arc;
use std::thread::LocalKey;
use std::time::Duration;

use rand::SeedableRng;
use rand::rngs::StdRng;
pub(crate) use sq_partition::testing::{Stop, batch, cut_short_anywhere};
use sq_sim::{Clock, Effect, Errno, Fault, InMemoryFileSystem, OpKind, PathPattern, VirtualClock};
use sq_storage::TopicName;
pub(crate) use sq_util::testing::{DIR, Logged, block_on, disk, in_time, pass};

use sq_config::{HostPort, RollConfig, Settings, TopicOverrides};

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

pub(crate) type TestBroker = Arc<Broker>;

thread_local! {
static FORCES_JOURNAL: Cell<bool> = const { Cell::new(true) };
static HAS_UNDO_WINDOW: Cell<bool> = const { Cell::new(true) };
}

/// Applies to the brokers that the test starts until this is dropped.
#[must_use]
pub(crate) struct OptOut(&'static LocalKey<Cell<bool>>);

impl Drop for OptOut {
    fn drop(&mut self) {
        self.0.set(true);
    }
}

/// Journals only what `sq serve` would. For tests that damage or inspect files, count I/O, or fill the disk.
pub(crate) fn without_forced_journal() -> OptOut {
    FORCES_JOURNAL.set(false);
    OptOut(&FORCES_JOURNAL)
}

/// For tests of the deletion that follows a release, and of its guards, which a hold would make pass.
pub(crate) fn without_undo_window() -> OptOut {
    HAS_UNDO_WINDOW.set(false);
    OptOut(&HAS_UNDO_WINDOW)
}

/// Journals every small append, because few tests write to enough partitions to start the journal.
pub(crate) fn adjust(settings: &mut Settings) {
    settings.journal.always |= FORCES_JOURNAL.get();
    if !HAS_UNDO_WINDOW.get() {
        settings.undo_window_ms = 0;
    }
}

/// The environment of a new simulated process on `disk`.
pub(crate) fn broker_env(disk: &InMemoryFileSystem, seed: u64, clock: Arc<dyn Clock>) -> BrokerEnv {
    let rng = StdRng::seed_from_u64(seed);
    BrokerEnv::new(Arc::new(disk.for_this_process()), clock, rng)
}

/// Starts a broker on `fs` as a new simulated process.
pub(crate) async fn try_start_with(
    fs: &InMemoryFileSystem,
    seed: u64,
    clock: Arc<dyn Clock>,
    set: impl FnOnce(&mut Settings),
) -> Result<TestBroker, StartError> {
    let mut config = Settings {
        data_dir: DIR.into(),
        // Large allocations are slow on the simulated disk.
        reserve_bytes: 64 << 10,
        ..Settings::default()
    };
    // Fail fast when a faulty disk cannot provide a successor.
    config.roll.longest_wait = Duration::from_millis(1);
    set(&mut config);
    try_start_on(fs, seed, clock, config).await
}

pub(crate) async fn try_start_on(
    fs: &InMemoryFileSystem,
    seed: u64,
    clock: Arc<dyn Clock>,
    mut settings: Settings,
) -> Result<TestBroker, StartError> {
    adjust(&mut settings);
    let env = broker_env(fs, seed, clock);
    let advertised = HostPort::new("localhost", 9092);
    Broker::start(settings, advertised, env).await
}

/// Starts a broker on a simulated disk and clock, without a reserve or time-based retention.
pub(crate) async fn broker(
    fs: &InMemoryFileSystem,
    clock: &VirtualClock,
    set: impl FnOnce(&mut Settings),
) -> TestBroker {
    let set = |config: &mut Settings| {
        config.reserve_bytes = 0;
        config.roll = RollConfig::default();
        // The test batches have timestamps from 1970.
        config.topic.retention_ms = None;
        set(config);
    };
    let started = try_start_with(fs, 1, Arc::new(clock.clone()), set).await;
    started.unwrap()
}

#[test]
fn the_fixture_journals_appends_and_holds_deletions() {
    block_on(async {
        let broker = broker(&disk(1).await, &VirtualClock::new(), |_| {}).await;
        let topic = broker.topics.create(new_topic("t")).await.unwrap();
        for _ in 0..3 {
            topic.partitions()[0]
                .append(batch(None, 1, 10))
                .await
                .unwrap();
        }
        assert!(broker.journal_stats().entries > 0);
        assert!(topic.undo_window_ms > 0);
    });
}
