//! Local retention: deletes the brokers' copy of uploaded records. The partition's **leader**:
//!
//! 1. finds the segments that have expired and are uploaded;
//! 2. checks that the bucket is the cluster's, and reads back the objects that hold their records;
//! 3. deletes the segments, unless the objects or the topic's settings have changed meanwhile.
//!
//! Rules:
//! - Delete from the brokers only what was just read back, because the bucket may have lost an object. `evict` takes
//!   the proofs. Compaction waits for the tier's commit.
//!   Checked by `local_retention_waits_until_the_bucket_returns_the_records`,
//!   `an_eviction_needs_the_proof_of_each_object_and_of_its_offsets` and the planted bug `EvictUnseen`.

use anyhow::{Result, ensure};
use sq_storage::Retention;

use super::plan::{Done, object_bytes};
use super::upload::{Outdated, Upload};

impl Upload<'_> {
    pub(super) async fn evict(&self, retention: Retention) -> Result<Done> {
        let (tiering, partition, id) = (self.tiering, self.partition, self.archive.view.id);
        // More than one upload's worth, so that this keeps up while the two take turns.
        let max_bytes = 2 * object_bytes(&self.topic.config);
        let Some(eviction) = partition
            .plan_eviction(self.archive, retention, max_bytes)
            .await?
        else {
            return Ok(Done::Fully);
        };
        #[cfg(feature = "mutants")]
        if sq_replication::mutants::Mutant::EvictUnseen.is_planted() {
            partition.evict(self.archive, &eviction, &[]).await?;
            return Ok(Done::Partly);
        }
        tiering.check_writer().await?;
        let mut proofs = Vec::new();
        for object in &eviction.objects {
            let _permit = tiering.verifications.acquire().await?;
            let throttle = Some(&tiering.read_back_throttle);
            proofs.push(
                tiering
                    .read_back(id, object, &eviction.offsets, throttle)
                    .await?,
            );
        }
        let latest = tiering
            .topics()?
            .current()
            .by_id(id.topic)
            .map(|topic| topic.tiering);
        ensure!(latest == Some(self.topic.tiering), Outdated);
        ensure!(
            partition.evict(self.archive, &eviction, &proofs).await?,
            Outdated
        );
        Ok(Done::Partly)
    }
}
