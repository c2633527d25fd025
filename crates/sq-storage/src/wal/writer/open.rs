//! Opens a writer on a recovered log.

use std::sync::Arc;
use std::time::Duration;

use sq_sim::{Clock, FileSystem, SystemClock};

use super::caching::Cache;
use super::truncate::Uncommitted;
use super::{Opens, Unsynced, WalWriter};
use crate::error::Result;
use crate::topic::TopicName;
use crate::wal::config::WalConfig;
use crate::wal::format::snapshot::RecoveryVisitor;
use crate::wal::maintenance::{Backlog, MaintenanceJob};
use crate::wal::recovery::{LogLocation, Recovered, RecoveredActive, recover};
use crate::wal::segment::SegmentHeader;
use crate::wal::state::LogState;

impl<F: FileSystem> WalWriter<F> {
    /// Recovers and opens a log, using the system clock. Files are created on the first append.
    ///
    /// # Errors
    /// [`MissingSegment`], [`SegmentHeader`](crate::Error::SegmentHeader), [`Damaged`] or
    /// [`ManifestVersion`](crate::Error::ManifestVersion) if files are missing, misplaced, inconsistent
    /// or too new; nothing is changed. [`Io`] if the file system fails. Other damage is listed in
    /// [`recovery_report`](Self::recovery_report).
    ///
    /// [`MissingSegment`]: crate::Error::MissingSegment
    /// [`Damaged`]: crate::Error::Damaged
    /// [`Io`]: crate::Error::Io
    pub async fn new(
        fs: Arc<F>,
        config: WalConfig,
        topic: TopicName,
        partition: u32,
    ) -> Result<Self> {
        Self::with_clock(fs, config, topic, partition, Arc::new(SystemClock)).await
    }

    /// Like [`new`](Self::new), with a custom clock.
    ///
    /// # Errors
    /// As for [`new`](Self::new).
    pub async fn with_clock(
        fs: Arc<F>,
        config: WalConfig,
        topic: TopicName,
        partition: u32,
        clock: Arc<dyn Clock>,
    ) -> Result<Self> {
        Self::open_as(fs, config, (topic, None), partition, clock, None).await
    }

    /// Like [`with_clock`](Self::with_clock), and rebuilds application state through `visitor`.
    ///
    /// # Errors
    /// As for [`new`](Self::new).
    pub async fn visited(
        fs: Arc<F>,
        config: WalConfig,
        topic: TopicName,
        partition: u32,
        clock: Arc<dyn Clock>,
        visitor: &mut dyn RecoveryVisitor,
    ) -> Result<Self> {
        Self::open_as(fs, config, (topic, None), partition, clock, Some(visitor)).await
    }

    /// Opens the log in the directory of `topic`. Its segment headers have the `former` name, if any.
    #[doc(hidden)]
    pub async fn open_as(
        fs: Arc<F>,
        config: WalConfig,
        (topic, former): (TopicName, Option<TopicName>),
        partition: u32,
        clock: Arc<dyn Clock>,
        visitor: Option<&mut dyn RecoveryVisitor>,
    ) -> Result<Self> {
        let place = LogLocation {
            dir: config
                .data_dir
                .join(topic.as_str())
                .join(partition.to_string()),
            header: SegmentHeader::new(former.as_ref().unwrap_or(&topic), partition),
        };
        // Boxed to keep the caller's future small: this one is several kilobytes.
        let recovered = Box::pin(recover(&fs, &config, &place, &*clock, visitor)).await?;
        Ok(Self::continue_from(
            fs, config, topic, partition, clock, place, recovered,
        ))
    }

    fn continue_from(
        fs: Arc<F>,
        config: WalConfig,
        topic: TopicName,
        partition: u32,
        clock: Arc<dyn Clock>,
        place: LogLocation,
        recovered: Recovered,
    ) -> Self {
        let start = recovered.start;
        let next_offset = recovered.next_offset;
        let times = recovered.segments.iter().filter_map(|s| s.times());
        let appended_before_ms = times.map(|times| times.last_append_ms).max().unwrap_or(0);
        let tail_cache = config.tail_cache.clone();
        let segment_cache = config.segment_cache.clone();
        let mut writer = Self {
            segment_base_offset: next_offset,
            segment_position: 0,
            segment_opened_at: clock.now(),
            opened_at: clock.now(),
            last_point: (0, clock.now()),
            opened_ms: clock.wall_ms(),
            appended_before_ms,
            background_fs: Arc::clone(&fs),
            fs,
            config,
            topic,
            partition,
            clock,
            place,
            active_segment: None,
            next_offset,
            segment_age_when_opened: Duration::ZERO,
            segment: None,
            recorded_commit: 0,
            has_unsynced_write: false,
            unsynced: Unsynced::default(),
            cache: recovered.is_marked.then(|| Cache::found().into()),
            previous: None,
            undone_successor: None,
            write_under_way: false,
            closed: Vec::new(),
            armed: None,
            opens: Opens::Itself,
            last_attempt: None,
            outlived_at: None,
            leftover_bases: recovered.leftover_bases,
            has_jobs: false,
            deferred_jobs: Vec::new(),
            next_point_check: u64::MAX,
            next_ordinal: recovered.next_ordinal,
            poisoned_in_a_row: 0,
            deletes: Arc::clone(recovered.manifest.deletes()),
            uncommitted: Uncommitted::Nothing,
            backlog: Arc::new(Backlog::new(recovered.manifest)),
            state: Arc::new(LogState::new(
                recovered.segments,
                start,
                next_offset,
                tail_cache,
                segment_cache,
            )),
            snapshot_source: None,
            reclaimer: None,
            report: recovered.report,
        };
        let untrimmed = recovered.untrimmed.iter().map(|(segment, _)| segment);
        for segment in untrimmed.chain(&recovered.retired) {
            writer
                .backlog
                .space()
                .add_untrimmed(segment.id, segment.extent().bytes);
        }
        for (segment, length) in recovered.untrimmed {
            writer.backlog.push(MaintenanceJob::Trim {
                segment,
                length,
                written_through: Arc::default(),
            });
        }
        if let Some(retired) = recovered.retired {
            let cache = writer.config.segment_cache.clone();
            let segment = Arc::clone(&retired);
            writer
                .backlog
                .push(MaintenanceJob::WriteIndex(segment, cache));
            writer.backlog.push(MaintenanceJob::ListSealed(retired));
        }
        if let Some(active) = recovered.active {
            writer.resume(active);
        }
        writer.offer_space();
        writer
    }

    fn resume(&mut self, active: RecoveredActive) {
        self.segment_base_offset = active.segment.name.base_offset;
        self.segment_position = active.segment.extent().bytes;
        self.segment_age_when_opened = active.age;
        self.recorded_commit = active.recorded_commit;
        self.begin_points(active.segment.id, active.read_from);
        let idle = Duration::from_millis(self.opened_ms.saturating_sub(self.appended_before_ms));
        self.backlog.space().resume(
            active.segment.id,
            self.segment_position,
            active.file_len,
            idle,
            self.opened_at,
        );
        self.zero_ahead(&active.segment, self.segment_position, None);
        self.active_segment = Some(active.file);
        self.segment = Some(active.segment);
    }
}
