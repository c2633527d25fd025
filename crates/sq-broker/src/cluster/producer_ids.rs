//! Allocates producer ids from blocks reserved in the metadata.

use std::ops::Range;

use sq_meta::Command;
use sq_sim::FileSystem;
use tokio::sync::Mutex;

use crate::cluster::metadata::{MetaError, Metadata};

/// Ids reserved at a time, as in Kafka. The rest of a block is discarded when the broker stops.
const BLOCK: u32 = 1_000;

/// An allocator of unique producer ids.
#[derive(Debug)]
pub struct ProducerIds<F: FileSystem> {
    meta: Metadata<F>,
    block: Mutex<Range<i64>>,
    /// No id below this is assigned.
    floor: i64,
}

impl<F: FileSystem> ProducerIds<F> {
    /// Creates an allocator backed by `meta`.
    pub fn new(meta: Metadata<F>) -> Self {
        Self {
            meta,
            block: Mutex::new(0..0),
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
            self.meta.state().next_producer_id(),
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
        if block.is_empty() {
            if block.end < self.floor {
                self.meta
                    .submit(Command::SkipProducerIds { below: self.floor })
                    .await?;
            }
            *block = self.meta.allocate_producer_ids(BLOCK).await?;
        }
        block.next().ok_or(MetaError::ProducerIdsExhausted)
    }
}
