//! Allocates producer ids from blocks reserved in the metadata.

use std::ops::Range;

use sq_meta::Operation;
use sq_partition::metadata::{MetaError, Metadata};
use tokio::sync::Mutex;
use tokio_util::task::AbortOnDropHandle;

/// Ids reserved at a time, as in Kafka. The rest of a block is discarded when the broker stops.
const BLOCK: u32 = 1_000;

/// An allocator of unique producer ids.
#[derive(Debug)]
pub struct ProducerIds {
    meta: Metadata,
    block: Mutex<Block>,
    /// No id below this is assigned.
    floor: i64,
}

#[derive(Debug, Default)]
struct Block {
    ids: Range<i64>,
    /// Outlives a caller that gives up. Otherwise each waiting caller would start another, with ever
    /// less of its time left.
    reservation: Option<AbortOnDropHandle<Result<Range<i64>, MetaError>>>,
}

impl ProducerIds {
    /// Creates an allocator backed by `meta`.
    pub fn new(meta: Metadata) -> Self {
        Self {
            meta,
            block: Mutex::default(),
            floor: 0,
        }
    }

    /// Skips the ids that may have been assigned after a backup of the metadata was taken.
    ///
    /// Ids start at the time in microseconds. That outruns any allocation rate and stays below
    /// 2^53, so JavaScript clients represent them exactly.
    pub(crate) fn starting_at(self, now_ms: u64) -> Self {
        let now_ms = i64::try_from(now_ms).unwrap_or(0);
        let (next, by_clock) = (
            self.meta.applied().next_producer_id(),
            now_ms.saturating_mul(1000),
        );
        // If the clock was set back, a skip that depends on the time still separates two copies.
        let floor = if next <= by_clock {
            by_clock
        } else {
            next.saturating_add(now_ms)
        };
        Self { floor, ..self }
    }

    /// The next id.
    ///
    /// # Errors
    /// A new block could not be reserved.
    pub async fn next(&self) -> Result<i64, MetaError> {
        let mut block = self.block.lock().await;
        if block.ids.is_empty() {
            let floor = (block.ids.end < self.floor).then_some(self.floor);
            let start =
                || AbortOnDropHandle::new(sq_sim::task::spawn(reserve(self.meta.clone(), floor)));
            let reserved = block.reservation.get_or_insert_with(start).await;
            block.reservation = None;
            block.ids = reserved.map_err(|error| MetaError::InDoubt(error.to_string()))??;
        }
        block.ids.next().ok_or(MetaError::ProducerIdsExhausted)
    }
}

async fn reserve(meta: Metadata, floor: Option<i64>) -> Result<Range<i64>, MetaError> {
    if let Some(below) = floor {
        meta.submit(Operation::SkipProducerIds { below }).await?;
    }
    meta.allocate_producer_ids(BLOCK).await
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::time::Duration;

    use sq_sim::{Clock, Fault, FileSystem, InMemoryFileSystem, OpKind, SystemClock};

    use super::BLOCK;
    use crate::testing::{DIR, try_start_with};

    #[tokio::test(start_paused = true)]
    async fn callers_that_give_up_share_one_reservation() {
        let fs = InMemoryFileSystem::with_clock(1, Arc::new(SystemClock));
        fs.create_dir_all(DIR.as_ref()).await.unwrap();
        let broker = try_start_with(&fs, 1, Arc::new(SystemClock), |_| {}).await;
        let broker = broker.unwrap();
        fs.inject(Fault::delay(Duration::from_millis(300)).on(&[OpKind::SyncData]));
        let mut found = None;
        for _ in 0..50 {
            tokio::select! {
                biased;
                id = broker.producer_ids.next() => found = found.or(id.ok()),
                () = SystemClock.sleep(Duration::from_millis(100)) => {}
            }
        }
        let reserved_end = broker.meta.state().next_producer_id();
        assert_eq!(found, Some(reserved_end - i64::from(BLOCK)));
    }
}
