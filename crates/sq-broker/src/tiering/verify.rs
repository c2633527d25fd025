//! Checks that the bucket has what the metadata lists. Each partition's **leader**:
//!
//! 1. lists its objects for every backup and at intervals, and reads them back on request and slowly
//!    in the background;
//! 2. notes an object that is missing or corrupt as a suspect, as does any read;
//! 3. reads a suspect again, and if it is still not intact, uploads its records again.

use std::ops::Range;
use std::sync::Arc;

use anyhow::{Context, Result};
use sq_meta::{PartitionId, TierObject};
use sq_partition::ReadError;
use sq_remote::{Error, ObjectKey};
use sq_util::throttle::Throttle;

use super::Tiering;
use super::plan::Job;
use super::progress::FIRST_CHECK_WITHIN;
use super::upload::Upload;

const ALL: Range<u64> = 0..u64::MAX;
/// A background pass starts at most once in this many listings.
const LISTINGS_PER_SCRUB: u32 = 4;

impl Upload<'_> {
    pub(super) async fn list_objects(&self) -> Result<()> {
        let (remote, id) = (&self.tiering.remote, self.archive.view.id);
        let tier = self.archive.view.tier().unwrap_or_default();
        let stored = remote
            .list(&remote.keys.partition(id), Box::new(|_| true))
            .await?;
        for object in tier.objects.iter().chain(&tier.state) {
            let key = remote.keys.object(ObjectKey::of(id, object));
            if stored.get(&key) != Some(&object.bytes) {
                let reason = format!("{key} is missing from the bucket, or has the wrong size");
                remote.suspects.lock().insert((id, object.id), reason);
            }
        }
        Ok(())
    }

    /// Whether the object has all its records. If not, it is now a suspect.
    pub(super) async fn verify(&self, object: &TierObject) -> Result<bool> {
        let _permit = self.tiering.verifications.acquire().await?;
        match (self.tiering)
            .read_back(self.archive.view.id, object, &ALL, None)
            .await
        {
            Err(error @ Error::Failed(_)) => Err(error.into()),
            outcome => Ok(outcome.is_ok()),
        }
    }

    pub(super) async fn repair(&self, object: &TierObject, log_end: u64) -> Result<()> {
        let (id, suspects) = (self.archive.view.id, &self.tiering.remote.suspects);
        if !self.verify(object).await? {
            let reason = suspects
                .lock()
                .get(&(id, object.id))
                .cloned()
                .unwrap_or_default();
            let job = if super::is_offsets(self.topic) {
                Job::Offsets(log_end)
            } else {
                Job::Rewrite(object.base..object.end)
            };
            let written = self.write_object(&job).await;
            if let Err(Some(ReadError::Damaged(_))) = written.as_ref().map_err(|e| e.downcast_ref())
            {
                return written.with_context(|| {
                    format!(
                        "offsets {}..{} of {} cannot all be uploaded again; put the object back from a copy, \
                         or give up its records with `sq topic skip-damage`",
                        object.base,
                        object.end,
                        self.partition.id()
                    )
                });
            }
            written?;
            tracing::warn!(id = %self.partition.id(), reason, "uploaded an object again");
        }
        suspects.lock().remove(&(id, object.id));
        Ok(())
    }
}

impl Tiering {
    /// Fails unless the object has the records at `offsets`, and notes it as a suspect if it has not.
    pub(super) async fn read_back(
        &self,
        id: PartitionId,
        object: &TierObject,
        offsets: &Range<u64>,
        throttle: Option<&Throttle>,
    ) -> Result<sq_remote::ReadBack, Error> {
        let pace = |bytes| async move {
            if let Some(throttle) = throttle {
                throttle.pass(bytes).await;
            }
        };
        let proof = Box::pin(self.remote.verify(id, object, offsets, pace)).await?;
        // An empty entry stands for lost records only among records.
        let tier = self.meta.applied().tier(id).cloned();
        let Some(offset) = proof
            .lost
            .filter(|_| tier.is_some_and(|tier| tier.state.is_none()))
        else {
            return Ok(proof);
        };
        let error = Error::Damaged {
            key: self.remote.keys.object(ObjectKey::of(id, object)),
            reason: format!("the records from offset {offset} were unreadable during its upload"),
        };
        self.remote
            .suspects
            .lock()
            .insert((id, object.id), error.to_string());
        Err(error)
    }

    /// Reads back the objects of the partitions led here, again and again, unless the rate is 0.
    pub(super) async fn scrub(self: Arc<Self>, bytes_per_second: u64) {
        if bytes_per_second == 0 {
            return;
        }
        let throttle = Throttle::new(&self.clock, bytes_per_second);
        self.clock
            .sleep(self.list_interval().min(FIRST_CHECK_WITHIN))
            .await;
        loop {
            let pause = self.clock.sleep(self.list_interval() * LISTINGS_PER_SCRUB);
            for (id, object) in self.scrub_order() {
                let is_listed = self.meta.applied().tier(id).is_some_and(|tier| {
                    let mut candidates = tier
                        .from(object.base)
                        .first()
                        .into_iter()
                        .chain(&tier.state);
                    candidates.any(|listed| listed.id == object.id)
                });
                if is_listed
                    && self.partitions.lock().contains_key(&id)
                    && let Err(Error::Failed(_)) =
                        self.read_back(id, &object, &ALL, Some(&throttle)).await
                {
                    // The other checks report a failing bucket.
                    self.clock.sleep(self.grace_period()).await;
                }
            }
            pause.await;
        }
    }

    /// A random order, so that a broker that restarts often still reaches every object.
    fn scrub_order(&self) -> Vec<(PartitionId, TierObject)> {
        let (state, salt) = (self.meta.applied(), self.meta.new_segment().id.0);
        let mut all = Vec::new();
        for id in self.partitions.lock().keys() {
            let tier = state.tier(*id).into_iter();
            let objects = tier.flat_map(|tier| tier.objects.iter().chain(&tier.state));
            all.extend(objects.map(|object| (*id, object.clone())));
        }
        all.sort_unstable_by_key(|(_, object)| object.id ^ salt);
        all
    }
}
