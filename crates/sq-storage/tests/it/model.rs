//! Random operations, faults and crashes against an oracle. A failure prints its seed.

use std::fmt::Write as _;
use std::future::{Future, poll_fn};
use std::ops::Range;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::PathBuf;
use std::pin::pin;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use sq_sim::{
    Clock as _, Effect, Errno, Fault, FileSystem as _, Keep, Op, OpKind, SyncFailure,
    poll_n_then_drop,
};
use sq_storage::frame::{FRAME_HEADER_LEN, FrameHeader, FrameKind};
use sq_storage::wal::SegmentSync;
use sq_storage::wal::manifest::{ManifestContent, ManifestEntry};
use sq_storage::{
    Action, Batch, DamageReason, MaintenanceMode, Prepared, ReadError, Result, Rotation, Spares,
    SyncPolicy, TailCache, Zeroing,
};

use crate::disk::{Disk, Habits};
use crate::journal;
use crate::layer::{Layer, SharedLayer, attach};
use crate::oracle::Oracle;
use crate::support::{Machine, Reader, Stop, Writer, block_on, is_crash};

/// The number of steps in a run. Every fiftieth run is long.
fn steps_of(seed: u64) -> usize {
    if seed % 50 == 49 { 2_000 } else { 160 }
}

/// The operations that faults can hit.
const KINDS: [OpKind; 18] = [
    OpKind::CreateNew,
    OpKind::Open,
    OpKind::OpenReadOnly,
    OpKind::Rename,
    OpKind::RemoveFile,
    OpKind::ListDir,
    OpKind::CreateDirAll,
    OpKind::SyncDir,
    OpKind::ReadAt,
    OpKind::WriteAt,
    OpKind::WriteAt,
    OpKind::SyncData,
    OpKind::SyncData,
    OpKind::SyncAll,
    OpKind::Len,
    OpKind::SetLen,
    OpKind::Allocate,
    OpKind::ZeroRange,
];

/// The sync interval, in runs that use one.
const INTERVAL: Duration = Duration::from_mins(1);

/// One partition: its writer, if open, and its expected contents.
struct Log {
    partition: u32,
    writer: Option<Writer>,
    /// A successor that is ready and not armed.
    spare: Option<Prepared<Disk>>,
    oracle: Oracle,
    /// The source of state snapshots.
    layer: SharedLayer,
}

/// Creates a run from a seed, a step count and I/O habits.
type Begin = fn(u64, usize, Habits) -> Life;

/// One simulated run.
struct Life {
    rng: StdRng,
    machine: Machine,
    logs: Vec<Log>,
    appended: u64,
    length: usize,
    steps: usize,
    /// The poll of the next open before which clean pages are evicted.
    evict_at: usize,
    /// Whether the log rolls often, and only to prepared successors.
    rolls: bool,
    /// Whether segments are purged often and their files recycled.
    recycles: bool,
    /// How often recovery began at a recovery point.
    resumed: usize,
    /// Acknowledged records lost within the sync interval.
    lost: u64,
    /// Whether segment files are sometimes deleted and the log opened without them.
    is_robbed: bool,
    /// The deleted files.
    robbed: Vec<PathBuf>,
    /// The size of the shared journal, if this run has one.
    journal_bytes: Option<u64>,
    /// The syncs that unsynced switches left; `None` if this run makes no such switches.
    syncs: Option<Vec<SegmentSync>>,
    started_syncs: Vec<SegmentSync>,
}

impl Life {
    fn new(seed: u64, length: usize, habits: Habits) -> Self {
        let mut rng = StdRng::seed_from_u64(seed);
        let bytes = *[600, 900, 5_000, 50_000].choose(&mut rng).unwrap();
        let mut machine = Machine::new(seed).with_segment_bytes(bytes);
        machine.habits = habits;
        // No cache, one that a few records fill, and one that holds all.
        machine.config.tail_cache = TailCache::new([0, 3_000, 1 << 26][seed as usize % 3]);
        machine.habits.detached |= rng.random_range(0..2) == 0;
        if rng.random_range(0..5) == 0 {
            machine.config.rotation = Rotation::External;
        }
        if rng.random_range(0..2) == 0 {
            machine.config.maintenance = MaintenanceMode::Handed;
        }
        machine.config.zero_ahead_bytes = *[0, 700, 20_000].choose(&mut rng).unwrap();
        machine.config.zeroing = Zeroing::new(*[9_000, 1 << 20].choose(&mut rng).unwrap());
        let recycles = rng.random_range(0..2) == 0;
        if recycles {
            machine.config.spares = Spares::new(*[30_000, 1 << 20].choose(&mut rng).unwrap());
        }
        machine.config.recovery_point_bytes = [0, 300, 2_500][seed as usize / 3 % 3];
        if seed / 9 % 4 == 2 {
            machine.config.sync = SyncPolicy::Every(INTERVAL);
        }
        let partitions = rng.random_range(1..=2);
        let log = |partition| Log {
            partition,
            writer: None,
            spare: None,
            oracle: Oracle::default(),
            layer: SharedLayer::default(),
        };
        Self {
            rng,
            machine,
            logs: (0..partitions).map(log).collect(),
            appended: 0,
            length,
            steps: 0,
            evict_at: usize::MAX,
            rolls: false,
            recycles,
            resumed: 0,
            lost: 0,
            is_robbed: seed % 7 == 3,
            robbed: Vec::new(),
            journal_bytes: None,
            syncs: None,
            started_syncs: Vec::new(),
        }
    }

    /// A run in which every segment but the first is a prepared successor.
    fn of_successors(seed: u64, length: usize, habits: Habits) -> Self {
        let mut life = Self::new(seed, length, habits);
        life.machine.config.rotation = Rotation::External;
        life.rolls = true;
        life
    }

    fn of_unsynced_switches(seed: u64, length: usize, habits: Habits) -> Self {
        let mut life = Self::new(seed, length, habits);
        life.machine.config.sync = SyncPolicy::Every(INTERVAL);
        life.syncs = Some(Vec::new());
        life
    }

    /// Switches without a sync, or advances the sync of an earlier switch, which often fails.
    async fn switch_unsynced(&mut self, log: &mut Writer) {
        let syncs = self.syncs.as_mut().unwrap();
        if let Some(sync) = syncs.pop() {
            if self.rng.random_range(0..3) == 0 {
                let failure = *SyncFailure::ALL.choose(&mut self.rng).unwrap();
                self.machine
                    .fs
                    .inject(Fault::new(Effect::FailSync(failure)));
            }
            poll_n_then_drop(sync.run(), self.rng.random_range(0..6)).await;
            self.started_syncs.push(sync);
            return;
        }
        if log.armed().is_none()
            && let Ok(prepared) = log.preparation(None).run().await
        {
            let _ = log.arm(prepared);
        }
        syncs.extend(log.switch_unsynced());
    }

    fn of_journal(seed: u64, length: usize, habits: Habits) -> Self {
        let mut life = [Self::new, Self::of_successors][seed as usize % 2](seed, length, habits);
        life.machine.config.sync = SyncPolicy::Always;
        life.is_robbed = false;
        life.journal_bytes = [8_000, 40_000, 400_000].choose(&mut life.rng).copied();
        life
    }

    async fn live(&mut self) {
        self.open_all().await;
        while self.steps < self.length {
            self.steps += 1;
            let which = self.rng.random_range(0..self.logs.len());
            let mut writer = self.logs[which].writer.take().unwrap();
            let end = writer.next_offset();
            self.step(which, &mut writer).await;
            self.settle(which, &writer);
            let log = &self.logs[which];
            log.layer.lock().unwrap().follow(&log.oracle);
            writer.allow_writes();
            let failed = writer.next_offset() == end && self.logs[which].oracle.is_open();
            if failed && self.rng.random_range(0..3) == 0 {
                // Before anything else is written.
                self.machine.fs.crash_after(0);
            }
            if self.rng.random_range(0..40) == 0 {
                Box::pin(self.close(which, writer)).await;
            } else {
                self.logs[which].writer = Some(writer);
            }
            if is_crash(&self.machine.fs) || self.rng.random_range(0..40) == 0 {
                self.crash();
                self.open_all().await;
                self.lose_power_at_once().await;
            }
        }
        self.crash();
        self.open_all().await;
        self.lose_power_at_once().await;
    }

    /// Sometimes loses power right after an open; the recovered records must survive.
    async fn lose_power_at_once(&mut self) {
        while self.rng.random_range(0..2) == 0 {
            for log in &mut self.logs {
                (log.writer, log.spare) = (None, None);
            }
            self.machine.journal = None;
            self.machine.fs.power_loss(Keep::None);
            self.open_all().await;
        }
    }

    /// Records the durable offset in the oracle.
    fn settle(&mut self, which: usize, log: &Writer) {
        let interval = match self.machine.config.sync {
            SyncPolicy::Always => Duration::ZERO,
            SyncPolicy::Every(interval) => interval,
        };
        let now = self.machine.clock.now();
        self.logs[which].oracle.settle(log, now, interval);
    }

    async fn step(&mut self, which: usize, log: &mut Writer) {
        if self.syncs.is_some() && self.rng.random_range(0..4) == 0 {
            return self.switch_unsynced(log).await;
        }
        if self.rolls && self.rng.random_range(0..3) == 0 {
            return self.roll(which, log).await;
        }
        if self.recycles && self.rng.random_range(0..12) == 0 {
            return self.recycle(which, log).await;
        }
        match self.rng.random_range(0..100) {
            0..30 => {
                let (value, time) = (self.payload(), self.time());
                let oracle = &mut self.logs[which].oracle;
                let _ = oracle.append_at(log, value, time).await;
            }
            30..43 => {
                let batches = self.batches();
                let oracle = &mut self.logs[which].oracle;
                let _ = oracle.append_batches(log, &batches).await;
            }
            43..46 => self.roll(which, log).await,
            46..52 => self.drop_an_append(which, log).await,
            52..62 => self.take_out(which, log).await,
            62..65 => {
                let _ = log.mark().await;
            }
            65..67 => self.sync(which, log).await,
            67..71 => {
                let _ = log.close_active_segment().await;
            }
            71..80 => self.inject(),
            80..84 => self.turn_the_clock(),
            84..86 => self.machine.fs.evict_clean_pages(),
            86..89 => self.squeeze(),
            89..95 => self.read(which, log).await,
            95..97 => self.maintain(log).await,
            _ => {
                let operations = self.rng.random_range(0..25);
                self.machine.fs.crash_after(operations);
            }
        }
    }

    /// A unique payload, often of a common length or one that fills a page. Some embed a forged frame.
    fn payload(&mut self) -> Vec<u8> {
        self.appended += 1;
        let mut payload = format!("record {} ", self.appended).into_bytes();
        if self.rng.random_range(0..5) == 0 {
            payload.extend(forged(self.rng.random()));
        }
        let lengths = [16, 16, 16, 40, 188, 900, 3_988, 4_000, 4_032];
        let length = *lengths.choose(&mut self.rng).unwrap();
        payload.resize(payload.len().max(length), (self.appended % 256) as u8);
        payload
    }

    fn time(&mut self) -> u64 {
        self.rng.random_range(0..1000)
    }

    fn batches(&mut self) -> Vec<Batch> {
        let count = self.rng.random_range(1..=6);
        let batch = |_| {
            let payload = Bytes::from(self.payload());
            let middle = self.rng.random_range(0..=payload.len());
            Batch {
                payload: vec![payload.slice(..middle), payload.slice(middle..)],
                record_count: self.rng.random_range(1..=3),
                max_timestamp_ms: self.time().cast_signed() - 1,
                leader_epoch: self.rng.random_range(0..3),
            }
        };
        (0..count).map(batch).collect()
    }

    async fn drop_an_append(&mut self, which: usize, log: &mut Writer) {
        let polls = self.rng.random_range(0..14);
        let before = log.next_offset();
        if self.rng.random_range(0..2) == 0 {
            let (value, time) = (self.payload(), self.time());
            let call = log.append(None, &value, &[], time);
            let done = poll_n_then_drop(call, polls).await;
            let oracle = &mut self.logs[which].oracle;
            match done {
                Some(Ok(offset)) => {
                    assert_eq!(offset, before);
                    oracle.acknowledge(&value, time.cast_signed());
                }
                _ => oracle.may_hold(&value, time.cast_signed()),
            }
        } else {
            let batches = self.batches();
            let done = poll_n_then_drop(log.append_batches(&batches), polls).await;
            let oracle = &mut self.logs[which].oracle;
            match done {
                Some(Ok(count)) => oracle.acknowledge_batches(&batches[..count]),
                _ => oracle.may_hold_batches(&batches),
            }
        }
        assert_eq!(log.next_offset(), self.logs[which].oracle.end());
    }

    /// Syncs the log, sometimes cancelling the call.
    async fn sync(&mut self, which: usize, log: &mut Writer) {
        let polls = self.rng.random_range(0..8);
        let done = if self.rng.random_range(0..4) == 0 {
            poll_n_then_drop(log.sync(), polls).await
        } else {
            Some(log.sync().await)
        };
        if matches!(done, Some(Ok(()))) {
            assert_eq!(log.durable_offset(), self.logs[which].oracle.end());
        }
    }

    /// Prepares a successor, fully or partly, or arms, disarms, discards or switches to it.
    async fn roll(&mut self, which: usize, log: &mut Writer) {
        let spare = self.logs[which].spare.take();
        self.logs[which].spare = match (self.rng.random_range(0..6), spare) {
            (0..3, None) => {
                let id = (self.rng.random_range(0..4) == 0).then(|| self.rng.random_range(1..4));
                let preparation = log.preparation(id).run();
                if self.rng.random_range(0..4) == 0 {
                    let polls = self.rng.random_range(0..20);
                    poll_n_then_drop(preparation, polls)
                        .await
                        .and_then(Result::ok)
                } else {
                    preparation.await.ok()
                }
            }
            (0, Some(spare)) => {
                if self.rng.random_range(0..2) == 0 {
                    let _ = spare.discard().await;
                }
                None
            }
            (1..4, Some(spare)) => log.arm(spare).err(),
            (4, None) => log.disarm(),
            (_, spare) => {
                let (armed, before) = (log.armed(), log.reader().segments().len());
                let after = before + usize::from(log.switch());
                assert_eq!(log.reader().segments().len(), after);
                assert!(after == before || armed.is_some() && log.armed().is_none());
                spare
            }
        };
    }

    /// Runs pending maintenance, fully or partly.
    async fn maintain(&mut self, log: &Writer) {
        let maintenance = log.maintenance();
        if self.rng.random_range(0..2) == 0 {
            let _ = maintenance.run().await;
        } else {
            let polls = self.rng.random_range(0..20);
            let _ = poll_n_then_drop(maintenance.run(), polls).await;
        }
    }

    /// Truncates, purges or deletes leftover files, sometimes cancelling the call.
    async fn take_out(&mut self, which: usize, log: &mut Writer) {
        let polls = match self.rng.random_range(0..4) {
            0 => self.rng.random_range(0..25),
            _ => usize::MAX,
        };
        let oracle = &mut self.logs[which].oracle;
        match self.rng.random_range(0..5) {
            0 | 1 => {
                let offset = if self.rng.random_range(0..8) == 0 {
                    self.rng.random_range(0..=oracle.end() + 2)
                } else {
                    // Usually near the end.
                    let boundaries = oracle.boundaries();
                    let most = self.rng.random_range(1..=boundaries.len().min(12));
                    boundaries[boundaries.len() - most]
                };
                let done = poll_n_then_drop(log.truncate_from(offset), polls).await;
                if let Some(Err(e)) = &done
                    && e.action() == Action::GiveUp
                {
                    let at_a_boundary = oracle.boundaries().contains(&offset);
                    assert!(!at_a_boundary, "{e}");
                }
                oracle.truncated(log, offset, matches!(done, Some(Ok(()))));
            }
            2 | 3 => {
                let beyond = self.rng.random_range(0..12) == 0;
                let most = oracle.end() + if beyond { 5 } else { 0 };
                let least = oracle.start().saturating_sub(1);
                // Usually a short range.
                let most = most.min(least + *[4, 4, 20, 1 << 30].choose(&mut self.rng).unwrap());
                let offset = self.rng.random_range(least..=most.max(least));
                if self.rng.random_range(0..2) == 0 {
                    let done = poll_n_then_drop(log.advance_start(offset), polls).await;
                    let offset = offset.min(oracle.end());
                    oracle.purged(log, offset, matches!(done, Some(Ok(()))));
                    return;
                }
                let done = poll_n_then_drop(log.purge_to(offset), polls).await;
                oracle.purged(log, offset, matches!(done, Some(Ok(()))));
            }
            _ => {
                let removal = log.removal();
                if let Some(Ok(())) = poll_n_then_drop(removal.run(), polls).await {
                    assert!(!removal.is_pending());
                }
            }
        }
    }

    /// Switches to a successor and purges most of the log before it.
    async fn recycle(&mut self, which: usize, log: &mut Writer) {
        if log.armed().is_none()
            && let Ok(prepared) = log.preparation(None).run().await
        {
            let _ = log.arm(prepared);
        }
        if !log.switch() {
            return;
        }
        let _ = log.maintenance().run().await;
        let base = log.next_offset() - self.rng.random_range(0..2).min(log.next_offset());
        if base >= log.reader().start_offset() {
            let done = log.purge_to(base).await.is_ok();
            self.logs[which].oracle.purged(log, base, done);
        }
        let _ = log.removal().run().await;
    }

    fn inject(&mut self) {
        let errno = *[Errno::Io, Errno::NoSpace, Errno::TooManyOpenFiles]
            .choose(&mut self.rng)
            .unwrap();
        let kind = *KINDS.choose(&mut self.rng).unwrap();
        let bytes = self.rng.random_range(0..400);
        let skip = self.rng.random_range(0..5);
        let fault = match self.rng.random_range(0..6) {
            0 => Fault::new(Effect::Fail(errno)).on(&[kind]),
            1 => Fault::new(Effect::FailAfterwards(errno)).on(&[kind]),
            2 => Fault::new(Effect::ShortWrite { bytes, errno }),
            3 => Fault::new(Effect::Crash { bytes }),
            _ => Fault::new(Effect::FailSync(
                *SyncFailure::ALL.choose(&mut self.rng).unwrap(),
            )),
        };
        self.machine.fs.inject(fault.skip(skip));
    }

    fn turn_the_clock(&mut self) {
        let clock = &self.machine.clock;
        if self.rng.random_range(0..3) == 0 {
            clock.set_wall_ms(self.rng.random_range(0..4_000_000_000_000));
        } else {
            clock.advance(Duration::from_mins(15));
        }
    }

    /// Limits free space or handles, or lifts the limit.
    fn squeeze(&mut self) {
        let fs = &self.machine.fs;
        match self.rng.random_range(0..4) {
            0 => fs.set_free_space(Some(self.rng.random_range(0..20_000))),
            1 => fs.set_max_open_files(Some(fs.open_files() + self.rng.random_range(0..3))),
            _ => self.relieve(),
        }
    }

    fn relieve(&self) {
        self.machine.fs.set_free_space(None);
        self.machine.fs.set_max_open_files(None);
        self.machine.fs.clear_faults();
    }

    /// Exercises every read path while the writer is open.
    async fn read(&mut self, which: usize, log: &mut Writer) {
        if is_crash(&self.machine.fs) {
            return;
        }
        self.relieve();
        // A crash that is still due would hit the comparison.
        self.machine.fs.crash_after(u64::MAX);
        // Readers learn of lost pages only when the failed sync returns.
        for sync in self.started_syncs.drain(..) {
            sync.run().await;
        }
        let oracle = &self.logs[which].oracle;
        let reader = log.reader();
        let written = reader.segments().last().map(|last| last.end_offset);
        if let Some(end) = written.filter(|end| *end < reader.end_offset()) {
            // A failed sync left the rest in memory, and no file has taken it yet.
            match reader.read(end, 1).await {
                Ok(frames) => assert_eq!(frames[0].base_offset, end),
                Err(error) => assert!(matches!(error, ReadError::Unwritten { .. }), "{error}"),
            }
            log.allow_writes();
            log.sync().await.unwrap();
        }
        oracle.verify(&reader).await;
        for _ in 0..4 {
            let offset = self.rng.random_range(oracle.start()..=oracle.end());
            let time = self.rng.random_range(-2..1001);
            oracle.look_up(&reader, offset, time).await;
        }
    }

    /// Closes one log and opens it again, in the same process.
    async fn close(&mut self, which: usize, log: Writer) {
        self.logs[which].spare = None;
        let reader = log.reader();
        if log.close().await.is_ok() {
            self.logs[which].oracle.settle_all();
            if self.is_robbed {
                self.rob(which, &reader).await;
            }
        }
        self.open(which).await;
    }

    /// Deletes a closed log's newest segment, if only its frames record its contents.
    async fn rob(&mut self, which: usize, reader: &Reader) {
        let (fs, oracle) = (&self.machine.fs, &mut self.logs[which].oracle);
        let newest = reader.segments().pop();
        let Some(newest) = newest.filter(|newest| newest.base_offset >= oracle.start()) else {
            return;
        };
        let dir = newest.path.parent().unwrap();
        let manifest = fs.read_file(dir.join("manifest")).unwrap_or_default();
        let mut listed = ManifestContent::decode(&manifest);
        let of_newest = |e: &&mut ManifestEntry| newest.path.ends_with(e.name.file_name());
        let entry = listed.entries.iter_mut().rfind(of_newest);
        let Some(entry) = entry.filter(|e| e.seal.is_none()) else {
            return;
        };
        if is_crash(fs) || self.robbed.contains(&newest.path) {
            return;
        }
        // As written by a version that did not record the end on close.
        entry.closed_at = None;
        fs.crash_after(u64::MAX);
        fs.clear_faults();
        fs.write_file(dir.join("manifest"), listed.encode())
            .unwrap();
        fs.remove_file(&newest.path).await.unwrap();
        for companion in ["point", "sidecar", "index"] {
            let _ = fs.remove_file(&newest.path.with_extension(companion)).await;
        }
        fs.sync_dir(dir).await.unwrap();
        oracle.lose_from(newest.base_offset);
        self.machine.config.serve_around_missing = true;
        self.robbed.push(newest.path);
    }

    /// Drops everything that the process ran.
    fn crash(&mut self) {
        self.machine.journal = None;
        for log in &mut self.logs {
            log.writer = None;
            log.spare = None;
        }
        self.started_syncs.clear();
        self.machine.fs.clear_faults();
        Stop::ALL
            .choose(&mut self.rng)
            .unwrap()
            .strike(&self.machine.fs);
    }

    async fn open_all(&mut self) {
        for which in 0..self.logs.len() {
            self.open(which).await;
        }
    }

    /// Reopens a log under further faults and crashes. It must open if there are none, and be correct whenever it
    /// opens.
    async fn open(&mut self, which: usize) {
        loop {
            let disturbed = self.rng.random_range(0..3) == 0;
            if disturbed {
                self.disturb_opening();
            } else {
                self.relieve();
                self.machine.fs.crash_after(u64::MAX);
            }
            let mut layer = Layer::default();
            if self.rng.random_range(0..10) == 0 {
                layer.refuses = self.rng.random_range(1..3);
            }
            // A recovery point must work both alone and with a state snapshot.
            let alone =
                self.machine.config.recovery_point_bytes > 0 && self.steps.is_multiple_of(3);
            let opened = self.try_open(which, (!alone).then_some(&mut layer)).await;
            let crashed = is_crash(&self.machine.fs);
            match opened {
                Ok(log) if !crashed => {
                    assert!(disturbed || !self.has_prepared(which));
                    return self.opened(which, log, (!alone).then_some(layer)).await;
                }
                Err(e) if !crashed => {
                    assert!(disturbed, "a log that only crashed can't be opened: {e}");
                    assert_eq!(e.action(), Action::Retry, "{e}");
                }
                // The crash took the other logs too.
                _ => {
                    self.crash();
                    for other in 0..self.logs.len() {
                        if other != which {
                            Box::pin(self.open(other)).await;
                        }
                    }
                }
            }
        }
    }

    fn has_prepared(&self, which: usize) -> bool {
        let dir = format!("/data/orders/{}", self.logs[which].partition);
        let files = self.machine.fs.files();
        let mut of_log = files.iter().filter(|path| path.starts_with(&dir));
        of_log.any(|path| path.extension().is_some_and(|e| e == "prepared"))
    }

    fn disturb_opening(&mut self) {
        match self.rng.random_range(0..4) {
            0 => self.evict_at = self.rng.random_range(0..120),
            1 => self.machine.fs.crash_after(self.rng.random_range(0..30)),
            2 => self.inject(),
            _ => {
                let flip = Fault::new(Effect::FlipBitOfRead);
                let skip = self.rng.random_range(0..8);
                self.machine.fs.inject(flip.skip(skip));
            }
        }
    }

    async fn try_open(&mut self, which: usize, layer: Option<&mut Layer>) -> Result<Writer> {
        if let Some(process) = &self.machine.journal
            && process.journal.stats().failed_checkpoints > 0
        {
            // Stands in for the retry timer, which this clock does not reach.
            let _ = process.journal.checkpoint().await;
        }
        if let (Some(bytes), None) = (self.journal_bytes, &self.machine.journal) {
            let started =
                journal::Process::with(&self.machine, journal::config(&self.machine, bytes)).await;
            let path = PathBuf::new();
            self.machine.journal = Some(
                started
                    .map_err(|source| sq_storage::Error::Sync { path, source })?
                    .into(),
            );
        }
        let (machine, partition) = (self.machine.clone(), self.logs[which].partition);
        let evict_at = std::mem::replace(&mut self.evict_at, usize::MAX);
        let opening = async {
            match layer {
                Some(layer) => machine.open_as_with("orders", partition, layer).await,
                None => machine.open_as("orders", partition).await,
            }
        };
        at_poll(evict_at, opening, || machine.fs.evict_clean_pages()).await
    }

    async fn opened(&mut self, which: usize, mut log: Writer, layer: Option<Layer>) {
        self.machine.fs.crash_after(u64::MAX);
        self.relieve();
        for damage in &log.recovery_report().damage {
            let is_robbed = self.robbed.contains(&damage.path);
            let is_known = damage.reason == DamageReason::Missing && damage.offsets.is_empty();
            assert!(is_robbed && is_known, "a crash is no damage: {damage:?}");
        }
        let acknowledged = self.logs[which].oracle.end();
        self.logs[which].oracle.check(&log).await;
        self.lost += acknowledged.saturating_sub(log.next_offset());
        self.resumed += log.recovery_report().recovery_points.len();
        let layer = layer.unwrap_or_else(|| {
            let mut layer = Layer::default();
            layer.follow(&self.logs[which].oracle);
            layer
        });
        layer.check(&log.reader()).await;
        self.logs[which].layer = attach(layer, &mut log);
        self.read(which, &mut log).await;
        self.logs[which].writer = Some(log);
    }
}

/// Calls `act` before the `n`th poll of a future.
async fn at_poll<T>(n: usize, future: impl Future<Output = T>, mut act: impl FnMut()) -> T {
    let mut future = pin!(future);
    let mut polls = 0;
    poll_fn(move |cx| {
        if polls == n {
            act();
        }
        polls += 1;
        future.as_mut().poll(cx)
    })
    .await
}

/// A frame of a nonexistent segment that claims everything is committed.
fn forged(id: u64) -> Vec<u8> {
    let header = FrameHeader {
        segment_id: id,
        base_offset: 1 << 40,
        committed_before: 1 << 40,
        max_timestamp_ms: 1 << 40,
        append_time_ms: 0,
        record_count: 1,
        leader_epoch: 0,
        ordinal: 1 << 20,
        kind: FrameKind::Batch,
    };
    let mut out = BytesMut::with_capacity(FRAME_HEADER_LEN);
    header.encode(&[], &mut out).unwrap();
    out.to_vec()
}

/// Runs one seed with these habits and returns whether it passed.
pub(crate) fn survives(seed: u64, habits: Habits) -> bool {
    let mut life = Life::new(seed, steps_of(seed), habits);
    catch_unwind(AssertUnwindSafe(|| block_on(life.live()))).is_ok()
}

/// The same with successors.
pub(crate) fn survives_with_successors(seed: u64, habits: Habits) -> bool {
    let mut life = Life::of_successors(seed, steps_of(seed), habits);
    catch_unwind(AssertUnwindSafe(|| block_on(life.live()))).is_ok()
}

/// Statistics of a run.
struct Lived {
    steps: usize,
    /// The number of recycled files.
    recycled: usize,
    /// How often recovery began at a recovery point.
    resumed: usize,
    /// Acknowledged records lost within the sync interval.
    lost: u64,
}

/// Runs one seed. On a failure, prints the seed and the I/O trace.
fn live(seed: u64, begin: Begin) -> Lived {
    let mut life = begin(seed, steps_of(seed), Habits::default());
    let fs = life.machine.fs.clone();
    let lived = catch_unwind(AssertUnwindSafe(|| block_on(life.live())));
    if let Err(cause) = lived {
        let mut tail = String::new();
        let trace = fs.trace();
        let shown = number("SQ_TRACE").map_or(60, |n| usize::try_from(n).unwrap());
        for op in trace.iter().skip(trace.len().saturating_sub(shown)) {
            let _ = writeln!(tail, "  {op}");
        }
        println!("the last operations:\n{tail}seed {seed} failed; to see it again:");
        println!("  SQ_SEED={seed} cargo test -p sq-storage --test it model::");
        std::panic::resume_unwind(cause);
    }
    let trace = fs.trace();
    let is_spare = |op: &&Op| op.path.extension().is_some_and(|e| e == "spare");
    let recycled = trace
        .iter()
        .filter(|op| op.kind == OpKind::Rename)
        .filter(is_spare);
    Lived {
        steps: life.steps,
        recycled: recycled.count(),
        resumed: life.resumed,
        lost: life.lost,
    }
}

fn number(name: &str) -> Option<u64> {
    std::env::var(name).ok().and_then(|n| n.parse().ok())
}

fn seeds() -> Range<u64> {
    match (number("SQ_SEED"), number("SQ_SEEDS")) {
        (Some(seed), _) => seed..seed + 1,
        (None, seeds) => 0..seeds.unwrap_or(sq_sim::test_scale(6, 500)),
    }
}

fn live_all(begin: Begin) {
    let seeds = seeds();
    let many = seeds.end - seeds.start > 100;
    let (count, expected) = (seeds.end - seeds.start, seeds.clone().map(steps_of).sum());
    let (mut steps, mut recycled, mut resumed, mut lost) = (0, 0, 0, 0);
    for lived in seeds.map(|seed| live(seed, begin)) {
        steps += lived.steps;
        recycled += lived.recycled;
        resumed += lived.resumed;
        lost += lived.lost;
    }
    println!(
        "{steps} steps, {count} seeds, {recycled} files written again, {resumed} openings at a recovery point, \
         {lost} records lost before their sync was due"
    );
    assert!(recycled as u64 > count / 6 || !many);
    assert!(resumed as u64 > count || !many);
    assert!(lost > count / 4 || !many);
    assert_eq!(steps, expected);
}

/// `SQ_SEED` selects one seed and `SQ_SEEDS` sets the count. `SQ_TRACE` sets how many operations a failure prints.
#[test]
fn nothing_acknowledged_is_lost_and_nothing_is_invented() {
    live_all(Life::new);
}

#[test]
fn nothing_is_lost_or_invented_where_every_segment_was_prepared() {
    live_all(Life::of_successors);
}

#[test]
fn nothing_is_lost_or_invented_through_the_journal() {
    for seed in seeds() {
        live(seed, Life::of_journal);
    }
}

#[test]
fn the_same_seed_gives_the_same_trace() {
    let trace = |seed| {
        let mut life = Life::new(seed, 160, Habits::default());
        let fs = life.machine.fs.clone();
        block_on(life.live());
        fs.trace_text()
    };
    assert_eq!(trace(3), trace(3));
    assert_ne!(trace(3), trace(4));
}

#[test]
fn unsynced_switches_match_the_oracle() {
    for seed in seeds() {
        live(seed, Life::of_unsynced_switches);
    }
}
