//! In which epoch a partition's leader is, and in which its records were written.

use std::sync::atomic::Ordering;

use sq_sim::FileSystem;

use super::state::snapshot::lock;
use super::{LifecycleState, Open, Partition, Unavailable};
use crate::partition::state::leader_epochs::EpochEnd;

impl<F: FileSystem> Partition<F> {
    /// The epoch in which its records are written now.
    pub fn leader_epoch(&self) -> i32 {
        self.shared.leader_epoch.load(Ordering::Acquire)
    }

    /// The same, and whether there is a leader in it. There is none while the log could not be opened and is yet to be
    /// tried again.
    pub fn leadership(&self) -> (i32, bool) {
        // Under the gate's lock, or there might be none in the epoch that has one.
        let gate = self.shared.gate.borrow();
        (
            self.leader_epoch(),
            !matches!(&*gate, LifecycleState::Failed(_)),
        )
    }

    /// The epoch that an offset belongs to, if the log is open and knows.
    pub fn epoch_at(&self, offset: u64) -> Option<i32> {
        let open = self.shared.log_now().ok()?;
        let producers = lock(&open.producers);
        producers.epochs.at(offset)
    }

    /// Up to where what was read in an epoch is what is there; see
    /// [`LeaderEpochs::end_of`](crate::partition::state::leader_epochs::LeaderEpochs::end_of). It waits for the log as
    /// [`reader_soon`](Self::reader_soon) does.
    ///
    /// # Errors
    /// As there.
    pub async fn end_of_epoch(&self, epoch: i32) -> Result<Option<EpochEnd>, Unavailable> {
        Ok(self.shared.log_soon().await?.end_of_epoch(epoch))
    }

    /// The same, if the log is open now.
    ///
    /// # Errors
    /// Why there is none.
    pub fn end_of_epoch_now(&self, epoch: i32) -> Result<Option<EpochEnd>, Unavailable> {
        Ok(self.shared.log_now()?.end_of_epoch(epoch))
    }
}

impl<F: FileSystem> Open<F> {
    fn end_of_epoch(&self, epoch: i32) -> Option<EpochEnd> {
        let log = self.reader.start_offset()..self.reader.end_offset();
        lock(&self.producers).epochs.end_of(epoch, &log)
    }
}
