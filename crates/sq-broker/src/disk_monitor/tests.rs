use std::time::Duration;

use sq_sim::{Effect, Errno, Fault, InMemoryFileSystem, OpKind, PathPattern, SystemClock};

use super::*;
use crate::metrics::{DiskMetrics, Exposition, MeteredFileSystem};
use crate::testing::Logged;

async fn pass(seconds: u64) {
    SystemClock.sleep(Duration::from_secs(seconds)).await;
}

/// Two monitored disks, at `/data` and `/journal`.
struct Machine {
    fs: InMemoryFileSystem,
    metrics: Arc<DiskMetrics>,
}

impl Machine {
    async fn start() -> Self {
        let fs = InMemoryFileSystem::with_clock(1, Arc::new(SystemClock));
        for dir in ["/data", "/journal"] {
            fs.create_dir_all(dir.as_ref()).await.unwrap();
        }
        let mut settings = Settings::from_toml("").unwrap();
        settings.data_dir = "/data".into();
        settings.journal.dir = Some("/journal".into());
        let monitor = DiskMonitor::new(&settings);
        let probed = Arc::new(fs.for_this_process());
        task::spawn(Arc::clone(&monitor).watch(probed, Arc::new(SystemClock)));
        let metrics = DiskMetrics::new(Arc::new(SystemClock), monitor);
        Self { fs, metrics }
    }

    /// Starts a writer that pauses for a second after each write.
    async fn keep_writing(&self, path: &str) {
        let fs = MeteredFileSystem::new(
            Box::new(self.fs.for_this_process()),
            Arc::clone(&self.metrics),
        );
        let file = fs.create_new(path.as_ref()).await.unwrap();
        task::spawn(async move {
            loop {
                drop(file.write_and_sync_at(0, &["record".into()]).await);
                pass(1).await;
            }
        });
    }

    fn delay_syncs(&self, path: PathPattern, seconds: u64) {
        let delay = Fault::delay(Duration::from_secs(seconds));
        self.fs.inject(delay.on(&[OpKind::SyncData]).path(path));
    }

    /// The disks that the metrics report as hung.
    fn hung(&self) -> Vec<&'static str> {
        let mut out = Exposition::new();
        self.metrics.export(&mut out);
        let text = out.finish();
        let is_hung = |disk: &&str| text.contains(&format!("sq_disk_hung{{disk=\"{disk}\"}} 1\n"));
        ["data", "journal"].into_iter().filter(is_hung).collect()
    }

    async fn assert_ready_for(&self, seconds: u64) {
        for _ in 0..seconds {
            pass(1).await;
            assert_eq!(self.metrics.monitor.readiness(), Ok(()));
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_hung_disk_is_reported_until_it_responds() {
    for (disk, other) in [("data", "journal"), ("journal", "data")] {
        for is_in_use in [false, true] {
            let log = Logged::begin();
            let machine = Machine::start().await;
            machine.keep_writing(&format!("/{other}/a")).await;
            if is_in_use {
                machine.keep_writing(&format!("/{disk}/a")).await;
            }
            for hangs in 1..=2 {
                machine.delay_syncs(PathPattern::Under(format!("/{disk}").into()), 100);
                machine.assert_ready_for(9).await;
                pass(8).await;
                let reason = format!("the {disk} disk is not responding");
                assert_eq!(machine.metrics.monitor.readiness(), Err(reason.clone()));
                machine.fs.clear_faults();
                pass(80).await;
                assert_eq!(machine.hung(), [disk]);
                pass(12).await;
                machine.assert_ready_for(30).await;
                assert!(machine.hung().is_empty());
                assert_eq!(log.lines_with(&reason).len(), hangs);
                assert_eq!(log.lines_with("responding again").len(), hangs);
            }
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_long_queue_that_moves_is_not_a_hang() {
    let machine = Machine::start().await;
    // Every sync takes a minute, the probe's too, and one completes every ten seconds.
    machine.delay_syncs(PathPattern::Under("/data".into()), 60);
    for writer in 0..6 {
        machine.keep_writing(&format!("/data/{writer}")).await;
        pass(10).await;
    }
    pass(1).await;
    machine.assert_ready_for(300).await;
}

#[tokio::test(start_paused = true)]
async fn writes_get_more_time_while_probes_complete() {
    let machine = Machine::start().await;
    machine.delay_syncs(PathPattern::Exactly("/data/a".into()), 100);
    machine.keep_writing("/data/a").await;
    machine.assert_ready_for(29).await;
    pass(2).await;
    assert_eq!(machine.hung(), ["data"]);
}

#[tokio::test(start_paused = true)]
async fn a_disk_that_returns_errors_is_not_hung() {
    let machine = Machine::start().await;
    machine.keep_writing("/data/a").await;
    machine
        .fs
        .inject(Fault::new(Effect::Fail(Errno::Io)).always());
    machine.assert_ready_for(60).await;
}

#[tokio::test(start_paused = true)]
async fn only_an_idle_disk_is_probed() {
    let machine = Machine::start().await;
    machine.keep_writing("/data/a").await;
    machine.assert_ready_for(60).await;
    assert!(machine.fs.open("/data/@probe".as_ref()).await.is_err());
    assert!(machine.fs.open("/journal/.probe".as_ref()).await.is_ok());
}
