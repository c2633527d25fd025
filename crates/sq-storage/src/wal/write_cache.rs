//! What a log needs from the cache that holds its unsynced writes, and the mark that it keeps meanwhile.

use std::fmt::Debug;
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use bytes::{Buf, Bytes};
use sq_sim::FileHandle;
use sq_sim::task::Boxed;

/// The most unsynced offsets in one segment.
pub(super) const MAX_OFFSETS: u64 = 1 << 19;
/// The most offsets that a log can lose. It has at most two segments with unsynced records.
pub const MAX_UNSYNCED_OFFSETS: u64 = 2 * MAX_OFFSETS;
/// The pauses of a stopping broker before it tries again to sync cached writes.
pub const PAUSES_AT_STOP: [Duration; 8] = [Duration::from_secs(1); 8];

/// The content of a log's [`CACHED_MARK`](super::CACHED_MARK).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Mark {
    /// The cache applies its entries only to a log whose mark has their id.
    pub(crate) id: u64,
    /// The cache's run, or 0 if the log may be short whatever the cache has kept.
    pub(crate) run: u64,
    /// The first record that the process wrote in that run.
    pub(crate) process: u64,
}

impl Mark {
    pub(crate) const LEN: usize = 24;

    pub(crate) fn encode(self) -> Bytes {
        let fields = [self.id, self.run, self.process];
        fields.map(u64::to_be_bytes).concat().into()
    }

    /// Version 20 leaves the file empty. A damaged mark matches no entry and no run, so it needs no checksum.
    pub(crate) fn decode(mut bytes: &[u8]) -> Option<Self> {
        (bytes.len() == Self::LEN).then(|| Self {
            id: bytes.get_u64(),
            run: bytes.get_u64(),
            process: bytes.get_u64(),
        })
    }
}

/// A file system that can acknowledge a segment's writes before they are synced.
pub trait WriteCache: Debug + Send + Sync {
    /// A mark with a new id. `None` if it has no cache.
    fn new_mark(&self) -> Option<Mark>;

    /// Caches the later [`write_at`](FileHandle::write_at) calls of `file`, whose final name is `path`. None of them is
    /// synced before `predecessor` has returned true.
    fn adopt(
        &self,
        file: &dyn FileHandle,
        path: &Path,
        mark: Mark,
        predecessor: Option<Boxed<'static, bool>>,
    ) -> Option<Arc<dyn CachedFile>>;
}

/// A segment file whose writes are synced in the background.
pub trait CachedFile: Debug + Send + Sync {
    /// Sets the time after which a write's sync begins at the latest. `None` has each write synced.
    fn set_interval(&self, interval: Option<Duration>);

    /// The writes that end at or before this position are durable.
    fn synced_bytes(&self) -> u64;

    /// Makes the writes before `end` durable, while appends go on. Cancelling is safe.
    fn sync_until(&self, end: u64) -> Boxed<'static, io::Result<()>>;

    /// Whether its last sync has failed, or its writer has taken its writes back.
    fn has_failed(&self) -> bool;

    /// Ends the use of the file. Returns its [durable length](Self::synced_bytes) and the bytes after that.
    fn take_back(&self) -> (u64, Bytes);
}

#[cfg(test)]
mod tests {
    use super::Mark;

    #[test]
    fn a_mark_round_trips_and_has_one_size() {
        let mark = Mark {
            id: 1,
            run: 2,
            process: 3,
        };
        let bytes = mark.encode();
        assert_eq!(Mark::decode(&bytes), Some(mark));
        assert!((0..Mark::LEN).all(|len| Mark::decode(&bytes[..len]).is_none()));
        for index in 0..Mark::LEN {
            let mut flipped = bytes.to_vec();
            flipped[index] ^= 1;
            assert_ne!(Mark::decode(&flipped), Some(mark));
        }
    }
}
