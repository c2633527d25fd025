//! Finds the bytes of deleted records that a partition's files still have, for a purge.

use std::ops::Range;
use std::path::Path;

use sq_macros::boxed;
use sq_protocol::batch::Unpacked;
use sq_sim::{DirEntry, FileSystem};
use sq_storage::wal::segment::{SEGMENT_HEADER_LEN, SegmentHeader, SegmentName, prepared_id};

use crate::data_dir::layout;
use crate::partition::Partition;
use crate::partition::local::LocalPartition;
use crate::partition::view::PartitionView;

/// A recycled file is zeroed up to the end of the page after its last write.
const PADDING_BYTES: u64 = 4096;

/// Where a partition still has deleted records.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Remains {
    /// The end of a segment that has both deleted and readable records. Compaction's task is asked to rewrite it.
    pub shared_end: Option<u64>,
    /// The bytes of the files that are being deleted or cut, with one more for each.
    pub pending: u64,
    /// Files that recovery has set aside.
    pub set_aside: usize,
}

impl Partition {
    /// Deletes the files that a standalone log keeps for recycling, and keeps none until its next roll.
    #[boxed]
    pub async fn discard_spares(&self) {
        if let Ok(local) = self.local() {
            // A log that is not open has none.
            let _ = local.discard_spares(false).await;
        }
    }

    /// On the leader, speeds up the deletion of what lies below the stored start, and tells what is left.
    #[boxed]
    pub async fn erase(&self, max_decompressed_bytes: usize) -> anyhow::Result<Remains> {
        self.drop_emptied().await;
        let (reader, mut remains) = (self.try_stored()?, Remains::default());
        let (live, view) = (reader.live_segments().await?, reader.view());
        // The live log's copy of archived offsets has the records that compaction has removed.
        let start = view.local_start().max(view.archive().end());
        if let Some(archive) = self.archive().filter(|_| self.is_replicated()) {
            let state = archive.metadata.applied();
            let first = state.partition(archive.view.id).map(|chain| {
                let sealed = chain.sealed.front();
                sealed.map_or(chain.active.base..reader.high_watermark(), |s| {
                    s.base..s.end
                })
            });
            let emptied = first.filter(|first| !first.is_empty() && first.end <= start);
            remains.pending += u64::from(emptied.is_some());
        }
        let mut shared = self
            .shared_in_archive(&view, max_decompressed_bytes)
            .await?;
        let is_shared = |offsets: &Range<u64>| offsets.start < start && start < offsets.end;
        if shared.is_none()
            && let Some(segment) = live.iter().find(|s| is_shared(&s.offsets))
        {
            if !segment.is_sealed {
                self.end_segment().await;
            }
            // An idle log gets no successor, so its last segment never shows as sealed.
            shared = Some(segment.offsets.end);
        }
        remains.shared_end = shared;
        if let Some(archive) = self.archive() {
            *archive.to_erase.lock() = shared;
        }
        if let Ok(local) = self.local() {
            local.discard_spares(false).await?;
            find_files(local, start, &mut remains).await?;
        }
        Ok(remains)
    }

    /// The end of the first archive segment, if that has a deleted record. A compacted one may only span their offsets.
    async fn shared_in_archive(
        &self,
        view: &PartitionView,
        max_decompressed_bytes: usize,
    ) -> anyhow::Result<Option<u64>> {
        let (Some(archive), Some(first)) = (self.archive(), view.archive().segments.first()) else {
            return Ok(None);
        };
        let (start, batch) = (view.start(), archive.first_batch(first).await?);
        let mut is_shared = false;
        if let Some(batch) = batch.filter(|batch| batch.base_offset < start) {
            // Later batches may have such records, whatever this one has.
            is_shared = batch.end_offset <= start;
            Unpacked::new(batch.to_bytes(), max_decompressed_bytes)?
                .for_each(|record| is_shared |= record.offset.cast_unsigned() < start)?;
        }
        Ok(is_shared.then_some(first.sealed.end))
    }
}

async fn find_files(
    local: &LocalPartition,
    start: u64,
    remains: &mut Remains,
) -> anyhow::Result<()> {
    let (fs, open) = (&*local.env.fs, local.log_now()?);
    let dir = local.env.wal.data_dir.join(local.id.topic.as_str());
    let dir = dir.join(local.id.partition.to_string());
    let (files, segments) = (layout::list(fs, &dir).await?, open.reader.segments());
    let mut needs_roll = false;
    for DirEntry { name, len, .. } in files {
        let (path, text) = (dir.join(&name), name.to_string_lossy());
        let (base, id) = (
            SegmentName::parse(&name).map(|n| n.base_offset),
            prepared_id(&name),
        );
        let segment = segments.iter().find(|s| s.path == path || Some(s.id) == id);
        let is_deleted = base.is_some_and(|base| base < start)
            && segment.is_none_or(|segment| segment.end_offset <= start);
        let has_tail = (base.is_some() || id.is_some())
            && len > segment.map_or(0, |segment| segment.bytes) + PADDING_BYTES;
        let has_old_frames = has_tail && is_recycled(fs, &path).await?;
        // A seal cuts the file.
        needs_roll |= has_old_frames;
        if is_deleted || has_old_frames || path.extension().is_some_and(|e| e == "spare") {
            remains.pending += len + 1;
        }
        remains.set_aside += usize::from(text.contains(".aside"));
    }
    if needs_roll {
        open.seal_idle().await;
        local.discard_spares(true).await?;
    }
    Ok(())
}

async fn is_recycled(fs: &dyn FileSystem, path: &Path) -> std::io::Result<bool> {
    let file = match fs.open_read_only(path).await {
        // It may have been renamed, so the next check decides.
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(true),
        file => file?,
    };
    let header = SegmentHeader::decode(&file.read_at(0, SEGMENT_HEADER_LEN).await?);
    Ok(header.is_ok_and(|header| header.is_recycled))
}
