//! The state snapshot file (`.sidecar`): application state at a seal or a recovery point.
//!
//! ```text
//! file:   {segment's name without .wal}.sidecar
//!
//!  0       4   6   8               16              24
//!  +-------+---+---+---------------+---------------+---------+-------+
//!  | "SQSC"|ver| 0 |  segment id   |  end offset   | content |  CRC  |
//!  +-------+---+---+---------------+---------------+---------+-------+
//! ```
//!
//! The CRC-32 covers all preceding bytes. Integers are big-endian. The segment id and end offset
//! identify the records covered, so a truncation invalidates the snapshot.
//!
//! A snapshot is durable before its [recovery point](super::recovery_point) is written, and the final one
//! before the manifest records the seal. If it is missing or invalid, the segment is replayed.
//!
//! When a segment's deletion is durable, its snapshot becomes `start.sidecar`. That file is used while
//! the log starts at its end offset.

use std::io;
use std::ops::RangeInclusive;
use std::path::Path;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use sq_sim::FileSystem;

use super::companion::Companion;
use super::stored_frame::StoredFrame;
use crate::wal::segment::SegmentName;

/// Magic, version and two zero bytes.
const SIDECAR_HEADER: [u8; 8] = *b"SQSC\x00\x01\x00\x00";

/// The snapshot of the last purged segment.
pub(crate) const AT_START: &str = "start.sidecar";

const CONTENT_POSITION: usize = 24;

const CRC_LEN: usize = 4;

/// Larger snapshots are discarded.
pub(crate) const MAX_CONTENT_BYTES: usize = 256 << 20;

pub(crate) const MAX_FILE_LEN: usize = CONTENT_POSITION + MAX_CONTENT_BYTES + CRC_LEN;

/// Opaque application state derived from all records below an offset.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StateSnapshot {
    /// The offset after the last record covered.
    pub end_offset: u64,
    /// The encoded state.
    pub content: Bytes,
}

impl StateSnapshot {
    fn encode(&self, id: u64) -> Bytes {
        let mut file = BytesMut::with_capacity(CONTENT_POSITION + self.content.len() + CRC_LEN);
        file.put_slice(&SIDECAR_HEADER);
        file.put_u64(id);
        file.put_u64(self.end_offset);
        file.put_slice(&self.content);
        file.put_u32(crc32fast::hash(&file));
        file.freeze()
    }

    /// Returns the segment id and the snapshot.
    pub(super) fn decode(file: &Bytes) -> Option<(u64, Self)> {
        let covered = file.len().checked_sub(CRC_LEN)?;
        let (body, crc) = file.split_at_checked(covered)?;
        let (mut head, _) = body.split_at_checked(CONTENT_POSITION)?;
        let is_whole =
            head.starts_with(&SIDECAR_HEADER) && crc == crc32fast::hash(body).to_be_bytes();
        head.advance(SIDECAR_HEADER.len());
        let (id, end_offset) = (head.get_u64(), head.get_u64());
        let content = file.slice(CONTENT_POSITION..covered);
        let sidecar = Self {
            end_offset,
            content,
        };
        is_whole.then_some((id, sidecar))
    }
}

/// Reads a segment's final snapshot; `None` if it is missing or invalid.
pub(crate) async fn read<F: FileSystem>(
    fs: &F,
    dir: &Path,
    name: &SegmentName,
    id: u64,
    end_offset: u64,
) -> Option<StateSnapshot> {
    let path = Companion::StateSnapshot.path(dir, name);
    read_at(fs, &path, Some(id), end_offset..=end_offset).await
}

/// Reads the active segment's snapshot, if it ends at or after `offset`.
pub(crate) async fn read_from<F: FileSystem>(
    fs: &F,
    dir: &Path,
    name: &SegmentName,
    id: u64,
    offset: u64,
) -> Option<StateSnapshot> {
    let path = Companion::StateSnapshot.path(dir, name);
    read_at(fs, &path, Some(id), offset..=u64::MAX).await
}

/// Reads the last purged segment's snapshot, if it ends at `end_offset`.
pub(crate) async fn read_at_start<F: FileSystem>(
    fs: &F,
    dir: &Path,
    end_offset: u64,
) -> Option<StateSnapshot> {
    read_at(fs, &dir.join(AT_START), None, end_offset..=end_offset).await
}

async fn read_at<F: FileSystem>(
    fs: &F,
    path: &Path,
    id: Option<u64>,
    ends: RangeInclusive<u64>,
) -> Option<StateSnapshot> {
    let is_it = |of: u64, sidecar: &StateSnapshot| {
        id.is_none_or(|id| id == of) && ends.contains(&sidecar.end_offset)
    };
    // Read twice, in case of a transient bit flip.
    for _ in 0..2 {
        let file = Companion::StateSnapshot.read_at(fs, path).await?;
        if let Some((of, sidecar)) = StateSnapshot::decode(&file)
            && is_it(of, &sidecar)
        {
            return Some(sidecar);
        }
    }
    None
}

/// Renames the file at `path` to `start.sidecar` if it is this segment's final snapshot. The durable log start offset
/// must be at least `end_offset`.
pub(crate) async fn keep<F: FileSystem>(
    fs: &F,
    path: &Path,
    id: u64,
    end_offset: u64,
) -> io::Result<()> {
    match read_at(fs, path, Some(id), end_offset..=end_offset).await {
        Some(_) => fs.rename(path, &path.with_file_name(AT_START)).await,
        None => Ok(()),
    }
}

/// Writes a segment's snapshot, and syncs the file and its directory.
pub(crate) async fn write<F: FileSystem>(
    fs: &F,
    dir: &Path,
    name: &SegmentName,
    id: u64,
    sidecar: &StateSnapshot,
) -> io::Result<()> {
    let file = sidecar.encode(id);
    Companion::StateSnapshot
        .write(fs, dir, name, file, true)
        .await?;
    fs.sync_dir(dir).await
}

/// Rebuilds application state during recovery, from a snapshot and the frames after it.
///
/// ```
/// # use std::sync::Arc;
/// # use sq_sim::{OsFileSystem, SystemClock};
/// # use sq_storage::{RecoveryVisitor, StateSnapshot, StoredFrame, TopicName, WalConfig, WalWriter};
/// # use std::sync::atomic::{AtomicU64, Ordering};
/// /// Tracks the total bytes appended and the next offset.
/// #[derive(Default)]
/// struct Total {
///     bytes: u64,
///     offset: u64,
/// }
///
/// impl RecoveryVisitor for Total {
///     fn begin(&mut self, sidecar: Option<&StateSnapshot>) -> Option<u64> {
///         *self = Self::default();
///         if let Some(StateSnapshot { end_offset, content }) = sidecar {
///             self.bytes = u64::from_be_bytes(content.as_ref().try_into().ok()?);
///             self.offset = *end_offset;
///         }
///         Some(self.offset)
///     }
///
///     fn frame(&mut self, frame: &StoredFrame) {
///         self.bytes += frame.payload.len() as u64;
///         self.offset = frame.end_offset();
///     }
///
///     fn sidecar(&mut self, end_offset: u64) -> Option<bytes::Bytes> {
///         let is_there = self.offset == end_offset;
///         is_there.then(|| self.bytes.to_be_bytes().to_vec().into())
///     }
/// }
///
/// # tokio::runtime::Builder::new_current_thread().build()?.block_on(async {
/// # let dir = tempfile::tempdir()?;
/// # let (fs, clock) = (Arc::new(OsFileSystem::inline()), Arc::new(SystemClock));
/// # let config = WalConfig { max_segment_bytes: 1 << 20, ..WalConfig::new(dir.path()) };
/// # let orders = TopicName::new("orders")?;
/// let mut total = Total::default();
/// let mut log = WalWriter::visited(fs, config, orders, 0, clock, &mut total).await?;
/// let total = Arc::new(std::sync::Mutex::new(total));
/// let shared = Arc::clone(&total);
/// log.set_snapshot_source(move |end_offset| shared.lock().ok()?.sidecar(end_offset));
///
/// let start = log.next_offset();
/// log.append(None, b"two of them", &[], 0).await?;
/// for frame in log.reader().read(start, 1 << 20).await? {
///     total.lock().unwrap().frame(&frame);
/// }
/// log.close_active_segment().await?; // Also writes the snapshot.
/// # assert!(dir.path().join("orders/0/00000000000000000000.sidecar").exists());
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// # })?;
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
pub trait RecoveryVisitor: Send {
    /// Resets the state to a snapshot, or to empty. Returns the offset to replay from, usually
    /// [`StateSnapshot::end_offset`], or `None` to reject the snapshot and try an older one.
    ///
    /// Recovery may call this again at any time, which discards all frames seen so far.
    fn begin(&mut self, sidecar: Option<&StateSnapshot>) -> Option<u64>;

    /// Applies the next frame in offset order. Sync markers and damaged frames are skipped.
    fn frame(&mut self, frame: &StoredFrame);

    /// Returns a snapshot at `end_offset` for a replayed segment that lacks one. The default is `None`.
    fn sidecar(&mut self, end_offset: u64) -> Option<Bytes> {
        let _ = end_offset;
        None
    }
}

/// Returns the application state for all records below an offset.
pub(crate) type SnapshotSource = Box<dyn FnMut(u64) -> Option<Bytes> + Send + Sync>;

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn snapshot_round_trips_and_rejects_corruption(
            id: u64, end_offset: u64, content: Vec<u8>, bit: prop::sample::Index, cut: prop::sample::Index,
        ) {
            let sidecar = StateSnapshot { end_offset, content: content.into() };
            let file = sidecar.encode(id);
            prop_assert_eq!(StateSnapshot::decode(&file), Some((id, sidecar)));
            let mut flipped = file.to_vec();
            let bit = bit.index(flipped.len() * 8);
            flipped[bit / 8] ^= 1 << (bit % 8);
            prop_assert_eq!(StateSnapshot::decode(&flipped.into()), None);
            let short = file.slice(..cut.index(file.len()));
            prop_assert_eq!(StateSnapshot::decode(&short), None);
        }
    }
}
