//! The staging log holds the entries of replicas that have no files yet, so that no append waits
//! for those to be created. A **replica** uses it in four steps:
//!
//! 1. Stage. Its appends are synced here and kept in memory, where reads and fences find them.
//! 2. Register. Before its first append is confirmed, the **catalog** records that it exists.
//! 3. Unstage. Later, its entries are copied to its own files. Its directory has a marker until
//!    the copy is durable.
//! 4. Release. A record here voids its entries. Only then do appends go to its files.
//!
//! Invariant: a replica's files hold all of it if they exist without the marker. Otherwise this log
//! does, or else the replica counts as damaged.
//!
//! Rules:
//! - A replica may have no files yet. Ask this log first, and trust no directory that is marked `@incomplete`.
//!   Checked by `queries_get_the_same_answers_from_memory_and_from_files` and
//!   `losing_the_log_or_the_files_at_any_step_shortens_no_replica`.

use std::collections::BTreeMap;
use std::io;
use std::ops::Range;
use std::path::Path;

use bytes::{Buf, Bytes};
use prost::Message;
use sq_meta::SegmentId;
use sq_sim::FileSystem;
use sq_storage::frame::Frame;
use sq_storage::journal::JournaledFileSystem;
use sq_storage::wal::segment::{SEGMENT_HEADER_LEN, SegmentName};
use sq_storage::{WalConfig, WalWriter};

use super::disk::{CATALOG, Disk, list};
use super::envelope::stored_bytes;
use super::pace::Pressure;
use super::shared_log::{SharedLog, State, has_lost_end, log_bytes, replay, rewrite};
use crate::model::entry::{Entry, are_large};
use crate::model::messages::{Append, Extent, ReplicaError};
use crate::model::segment::SegmentKey;

/// The log's directory within the catalog's.
const PARTITION: u32 = 1;
/// The memory of an entry, besides its payload.
const ENTRY_OVERHEAD_BYTES: u64 = 256;
/// An append that takes a replica beyond this waits for its files. Small appends would wait for it here.
const MAX_REPLICA_BYTES: u64 = 1 << 20;
/// From this size on, a replica gets its files even during a burst.
const LARGE_REPLICA_BYTES: u64 = MAX_REPLICA_BYTES / 4;
/// A new file of the log begins with this many zeros.
const FIRST_ZEROS_BYTES: u64 = 256 << 10;
/// The log is rewritten once it exceeds four times its live contents by this much.
const COMPACTION_SLACK_BYTES: u64 = 4 << 20;

/// When new replicas are staged. By default, none is.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct StagingLimits {
    /// The memory of all staged entries.
    pub(crate) bytes: u64,
    /// Above this rate, new replicas are a burst, and get their files once it is over.
    pub(crate) burst_per_second: u32,
}

/// How many obsolete records the log may keep.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Obsolete {
    /// A rewrite holds up appends, so it waits until most of the log is obsolete.
    Many,
    /// The same, but none once no replica is staged.
    NoneIfEmpty,
    None,
}

#[derive(Clone, PartialEq, Message)]
pub(super) struct Record {
    #[prost(message, required, tag = "1")]
    key: SegmentKey,
    /// `None` releases the replica. Entries that start at the base replace all earlier ones.
    #[prost(message, optional, tag = "2")]
    append: Option<Append>,
    #[prost(bool, tag = "3")]
    is_damaged: bool,
}

#[derive(Clone, Debug, Default)]
pub(super) struct Staged {
    /// All its appends as one.
    pub(super) append: Append,
    /// Entries may be missing, between these or after them.
    pub(super) is_damaged: bool,
    memory_bytes: u64,
}

impl Staged {
    pub(super) fn end(&self) -> u64 {
        self.append
            .entries
            .last()
            .map_or(self.append.base, Entry::end)
    }

    pub(super) fn extent(&self) -> Extent {
        let (base, damaged) = (self.append.base, self.is_damaged);
        let (end, high_watermark) = if damaged {
            (self.end() - base, 0)
        } else {
            (self.end(), self.append.high_watermark)
        };
        Extent {
            base: Some(base),
            end,
            high_watermark,
            damaged,
            ..Extent::default()
        }
    }

    pub(super) fn is_large(&self) -> bool {
        self.memory_bytes >= LARGE_REPLICA_BYTES
    }

    /// The size that its file will have.
    pub(super) fn file_bytes(&self) -> u64 {
        SEGMENT_HEADER_LEN as u64 + self.append.entries.iter().map(stored_bytes).sum::<u64>()
    }
}

fn memory_bytes(entry: &Entry) -> u64 {
    entry.payload.len() as u64 + ENTRY_OVERHEAD_BYTES
}

#[derive(Debug, Default)]
pub(super) struct Contents {
    replicas: BTreeMap<SegmentKey, Staged>,
    /// Includes the entries that are being written.
    memory_bytes: u64,
}

impl Contents {
    fn remove(&mut self, key: SegmentKey) {
        self.memory_bytes -= self.replicas.remove(&key).map_or(0, |s| s.memory_bytes);
    }

    fn records(&self) -> Vec<Record> {
        let records = self.replicas.iter().map(|(key, staged)| Record {
            key: *key,
            append: Some(staged.append.clone()),
            is_damaged: staged.is_damaged,
        });
        records.collect()
    }
}

impl State for Contents {
    type Record = Record;

    /// A replica writes one record at a time, so none passes its own.
    fn is_large(record: &Record) -> bool {
        (record.append.as_ref()).is_some_and(|append| are_large(&append.entries))
    }

    fn apply(&mut self, record: Record) {
        let Some(append) = record.append else {
            return self.remove(record.key);
        };
        if append.entries.first().map(|first| first.offset) == Some(append.base) {
            self.remove(record.key);
        }
        let staged = self.replicas.entry(record.key).or_default();
        let entries = std::mem::take(&mut staged.append.entries);
        staged.append = Append { entries, ..append };
        staged.is_damaged |= record.is_damaged;
        for mut entry in append.entries {
            if entry.offset >= staged.end() {
                staged.is_damaged |= entry.offset > staged.end();
                staged.memory_bytes += memory_bytes(&entry);
                self.memory_bytes += memory_bytes(&entry);
                // A copy, so that the connection's read buffer is not pinned.
                entry.payload = Bytes::copy_from_slice(&entry.payload);
                staged.append.entries.push(entry);
            }
        }
    }
}

pub(super) type Staging = SharedLog<Contents>;

impl Staging {
    /// Loads the log. Its file is created by [`prepare_file`](Self::prepare_file) or the first write.
    pub(super) async fn open(disk: &Disk) -> Result<Self, ReplicaError> {
        let mut writer = disk
            .open_shared(PARTITION, disk.config.reserve.clone())
            .await?;
        let mut contents = Contents::default();
        let visit = |record| match record {
            Some(record) => contents.apply(record),
            // The lost records may have been those of any replica.
            None => contents
                .replicas
                .values_mut()
                .for_each(|s| s.is_damaged = true),
        };
        replay(&writer, visit).await?;
        // The next append would hide the loss from a later start.
        if has_lost_end(&writer)
            && let Err(error) = rewrite(&mut writer, contents.records()).await
            && !error.is_disk_full()
        {
            return Err(error);
        }
        let staging = Self::new(writer, contents);
        for key in staging.keys() {
            if disk.has_complete_files(key).await? {
                staging.forget(key);
            }
        }
        let replicas = staging.keys().len() - staging.keys_by_size().len();
        if replicas > 0 {
            tracing::error!(
                replicas,
                "the staging log is damaged; these replicas will be repaired from their peers"
            );
        }
        Ok(staging)
    }

    pub(super) fn keys(&self) -> Vec<SegmentKey> {
        self.contents.lock().replicas.keys().copied().collect()
    }

    /// The intact replicas, largest first.
    pub(super) fn keys_by_size(&self) -> Vec<SegmentKey> {
        let contents = self.contents.lock();
        let intact = contents.replicas.iter().filter(|(_, s)| !s.is_damaged);
        let mut sized: Vec<_> = intact.map(|(key, s)| (s.memory_bytes, *key)).collect();
        drop(contents);
        sized.sort_unstable();
        sized.into_iter().rev().map(|(_, key)| key).collect()
    }

    pub(super) fn memory_bytes(&self) -> u64 {
        self.contents.lock().memory_bytes
    }

    /// Full once half of the memory is used.
    pub(super) fn memory_pressure(&self, limits: StagingLimits) -> Pressure {
        Pressure::of(self.memory_bytes(), limits.bytes / 2)
    }

    /// Also counts the replicas that wait.
    pub(super) fn pressure(&self, limits: StagingLimits) -> Pressure {
        let waiting = Pressure::of_waiting(self.contents.lock().replicas.len());
        self.memory_pressure(limits).max(waiting)
    }

    /// `None` unless the replica is staged. Ask before its files: it has those before it leaves.
    pub(super) fn with<T>(&self, key: SegmentKey, read: impl FnOnce(&Staged) -> T) -> Option<T> {
        self.contents.lock().replicas.get(&key).map(read)
    }

    /// Makes the entries durable, or returns `false` if they are too large or there is no room for them.
    pub(super) async fn append(
        &self,
        key: SegmentKey,
        append: Append,
        limit_bytes: u64,
    ) -> Result<bool, ReplicaError> {
        let bytes: u64 = append.entries.iter().map(memory_bytes).sum();
        // Its replica would get its files at once, and the small appends of others would wait behind it.
        if bytes >= LARGE_REPLICA_BYTES {
            return Ok(false);
        }
        {
            let mut contents = self.contents.lock();
            let own = contents.replicas.get(&key).map_or(0, |s| s.memory_bytes);
            if own + bytes > MAX_REPLICA_BYTES || contents.memory_bytes + bytes > limit_bytes {
                return Ok(false);
            }
            contents.memory_bytes += bytes;
        }
        let record = Record {
            key,
            append: Some(append),
            is_damaged: false,
        };
        let written = self.write(record).await;
        self.contents.lock().memory_bytes -= bytes;
        written.map(|()| true)
    }

    /// Voids the entries of a replica whose files are complete. After an error, it must not grow.
    pub(super) async fn release(&self, key: SegmentKey) -> Result<(), ReplicaError> {
        let record = Record {
            key,
            ..Record::default()
        };
        self.write(record).await.inspect_err(|_| self.forget(key))
    }

    /// Not logged: a restart finds the replica's files, or garbage collection removes it again.
    pub(super) fn forget(&self, key: SegmentKey) {
        self.contents.lock().remove(key);
    }

    /// The number of records that have been written.
    pub(super) async fn end(&self) -> u64 {
        self.writer.lock().await.next_offset()
    }

    /// Gives the log a file unless it has one, so that the next append need not create it.
    pub(super) async fn prepare_file(&self, disk: &Disk) -> Result<(), ReplicaError> {
        if disk.is_full() || self.writer.lock().await.active_segment().is_some() {
            return Ok(());
        }
        self.arm().await?;
        let writer = &mut *self.writer.lock().await;
        if writer.active_segment().is_none() && writer.switch() {
            // The manifest proves that the file existed.
            writer.maintenance().run().await?;
        }
        Ok(())
    }

    /// Creates the log's next file, without holding up appends.
    async fn arm(&self) -> Result<(), ReplicaError> {
        let preparation = {
            let writer = &mut *self.writer.lock().await;
            if writer.armed().is_some() {
                return Ok(());
            }
            // The file is allocated for its first appends only.
            let config = writer.config().clone();
            writer.reconfigure(&WalConfig {
                max_segment_bytes: FIRST_ZEROS_BYTES,
                ..config.clone()
            });
            let preparation = writer.preparation(None);
            writer.reconfigure(&config);
            preparation
        };
        let prepared = preparation.run().await?;
        // A file that is not needed any more is deleted when it is dropped.
        let _ = self.writer.lock().await.arm(prepared);
        Ok(())
    }

    fn needs_rewrite(
        &self,
        disk: &Disk,
        writer: &WalWriter<JournaledFileSystem>,
        obsolete: Obsolete,
    ) -> bool {
        let most_bytes = match (self.memory_bytes(), obsolete) {
            (0, Obsolete::NoneIfEmpty) | (_, Obsolete::None) => 0,
            (1.., _) if disk.is_full() => u64::MAX,
            (live, _) => 4 * live + COMPACTION_SLACK_BYTES,
        };
        writer.reader().start_offset() < writer.next_offset() && log_bytes(writer) > most_bytes
    }

    /// Like [`clean_up`](Self::clean_up), for a log that goes on taking appends.
    pub(super) async fn maintain(
        &self,
        disk: &Disk,
        obsolete: Obsolete,
    ) -> Result<(), ReplicaError> {
        if !disk.is_full() && self.needs_rewrite(disk, &*self.writer.lock().await, obsolete) {
            // The rewrite frees space, and can do without it.
            let _ = self.arm().await;
        }
        self.clean_up(disk, obsolete).await?;
        self.prepare_file(disk).await
    }

    /// Rewrites the log if too much of it is obsolete, and writes a sync marker.
    pub(super) async fn clean_up(
        &self,
        disk: &Disk,
        obsolete: Obsolete,
    ) -> Result<(), ReplicaError> {
        let removal = {
            let writer = &mut *self.writer.lock().await;
            if self.needs_rewrite(disk, writer, obsolete) {
                let records = self.contents.lock().records();
                writer.allow_writes();
                rewrite(writer, records).await?;
            }
            writer.mark().await?;
            writer.removal()
        };
        Ok(removal.run().await?)
    }
}

/// The replicas that are staged in the store at `dir`, as far as its log is readable. Writes nothing.
pub(super) async fn staged_keys(fs: &dyn FileSystem, dir: &Path) -> io::Result<Vec<SegmentKey>> {
    let (dir, mut contents) = (
        dir.join(CATALOG).join(PARTITION.to_string()),
        Contents::default(),
    );
    let mut files = list(fs, &dir).await?;
    files.retain(|file| SegmentName::parse(&file.name).is_some());
    files.sort_by(|a, b| a.name.cmp(&b.name));
    for file in files {
        let file = fs.open_read_only(&dir.join(file.name)).await?;
        let bytes = file.read_at(0, usize::MAX).await?;
        records_in(bytes).for_each(|record| contents.apply(record));
    }
    Ok(contents.replicas.into_keys().collect())
}

/// The offsets, from the segment's base, that one file of a staging log holds of a segment.
pub fn staged_offsets(file: Bytes, segment: SegmentId) -> Vec<Range<u64>> {
    let records = records_in(file).filter(|record| record.key.id == segment.0);
    let mut offsets = Vec::new();
    for Append { base, entries, .. } in records.filter_map(|record| record.append) {
        offsets.extend(entries.iter().map(|e| e.offset - base..e.end() - base));
    }
    offsets
}

/// The records of a file, up to the first unreadable one.
fn records_in(mut file: Bytes) -> impl Iterator<Item = Record> {
    file.advance(SEGMENT_HEADER_LEN.min(file.len()));
    std::iter::from_fn(move || {
        let frame = Frame::decode(&file).ok()?;
        file.advance(frame.encoded_len());
        Record::decode(frame.body).ok()
    })
}
