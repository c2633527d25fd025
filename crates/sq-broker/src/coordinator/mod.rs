//! The group and transaction coordinators.
//!
//! Each hashes its keys to the partitions of an internal topic, its state log. The leader of a
//! partition coordinates that partition's keys in a [`Shard`].

mod eviction;
pub(crate) mod forwarding;
mod groups;
mod host;
mod lifecycle;
mod matcher;
mod participants;
mod shard;
mod state_log;
#[cfg(test)]
mod tests;
mod transactions;

use std::collections::BTreeSet;
use std::fmt;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, OnceLock};

pub(crate) use groups::GroupCoordinator;
use kafka_protocol::ResponseError;
use lifecycle::ShardHandle;
pub(crate) use lifecycle::ShardRoute;
use rand::SeedableRng;
use rand::rngs::StdRng;
use shard::{Env, Job, Machine, Shard};
use sq_security::Principal;
use sq_util::log_throttle::LogThrottle;
use tokio::sync::oneshot;
pub(crate) use transactions::TransactionCoordinator;

pub(crate) struct Coordinator<M: Machine> {
    env: Arc<Env<M>>,
    /// Seeds the member ids.
    seed: u64,
    /// One for each partition, once the state log exists.
    shards: OnceLock<Vec<ShardHandle<M>>>,
    creation_errors: LogThrottle,
}

/// The shard of a key. The hash is part of the stored format.
pub(crate) fn shard_index(key: &str, shards: usize) -> Option<usize> {
    (crc32c::crc32c(key.as_bytes()) as usize).checked_rem(shards)
}

/// A request that is queued on its shard.
pub(crate) struct Queued<T>(Result<oneshot::Receiver<T>, ResponseError>);

impl<T> Queued<T> {
    /// Fails with `NOT_COORDINATOR` if the shard is unloaded first.
    pub(crate) async fn response(self) -> Result<T, ResponseError> {
        self.0?.await.map_err(|_| ResponseError::NotCoordinator)
    }
}

impl<M: Machine> Coordinator<M> {
    fn new(env: Env<M>, seed: u64) -> Self {
        let coordinator = Self {
            env: Arc::new(env),
            seed,
            shards: OnceLock::new(),
            creation_errors: LogThrottle::default(),
        };
        // Stored state must expire even if no request arrives.
        coordinator.shards();
        coordinator
    }

    /// Starts the shards if the state log exists. Empty until then.
    fn shards(&self) -> &[ShardHandle<M>] {
        if self.shards.get().is_none()
            && let Some(partitions) = self.env.host.log()
        {
            let mut rng = StdRng::seed_from_u64(self.seed);
            let spawn = |(index, partition)| {
                ShardHandle::spawn(
                    Arc::clone(&self.env),
                    index,
                    partition,
                    StdRng::from_rng(&mut rng),
                )
            };
            return self
                .shards
                .get_or_init(|| partitions.into_iter().enumerate().map(spawn).collect());
        }
        self.shards.get().map_or(&[], Vec::as_slice)
    }

    /// Creates the state log unless it exists.
    pub(crate) async fn ensure_log(&self) {
        if self.shards().is_empty()
            && let Err(error) = self.env.host.create_log(self.env.log.partitions).await
            && let Some(suppressed) = self.creation_errors.should_log(self.env.clock.now())
        {
            tracing::error!(%error, suppressed, "cannot create the {0} state log; {0}s are unavailable", M::NAME);
        }
    }

    /// The estimated memory of the shards that are loaded here.
    pub(crate) fn used_bytes(&self) -> usize {
        self.env.used_bytes.load(Relaxed)
    }

    fn shard(&self, key: &str) -> Option<&ShardHandle<M>> {
        let shards = self.shards();
        shards.get(shard_index(key, shards.len())?)
    }

    /// The number of shards, and those that this broker leads.
    pub(crate) fn led_shards(&self) -> (u32, BTreeSet<u32>) {
        let shards = self.shards();
        let led = (0..).zip(shards);
        let led = led.filter(|(_, shard)| shard.leader() == Some(self.env.broker_id));
        let count = u32::try_from(shards.len()).unwrap_or(u32::MAX);
        (count, led.map(|(index, _)| index).collect())
    }

    /// The id of the broker that coordinates a key.
    pub(crate) fn leader(&self, key: &str) -> Option<i32> {
        self.shard(key)?.leader()
    }

    pub(crate) fn route(&self, key: &str) -> Option<&ShardRoute> {
        Some(&self.shard(key)?.route)
    }

    async fn send(&self, key: &str, job: Job<M>) -> Result<(), ResponseError> {
        self.ensure_log().await;
        let shard = self
            .shard(key)
            .ok_or(ResponseError::CoordinatorNotAvailable)?;
        shard.send(job).await
    }

    /// Queues a job that sends its own response. A shard runs jobs in the order they are queued.
    pub(crate) async fn submit_job<T: Send + 'static>(
        &self,
        key: &str,
        job: impl FnOnce(&mut Shard<M>, oneshot::Sender<T>) + Send + 'static,
    ) -> Queued<T> {
        self.submit_job_as(None, key, job).await
    }

    /// Like [`submit_job`](Self::submit_job). With `user`, the key's memory counts toward that user from now on.
    pub(crate) async fn submit_job_as<T: Send + 'static>(
        &self,
        user: Option<&Principal>,
        key: &str,
        job: impl FnOnce(&mut Shard<M>, oneshot::Sender<T>) + Send + 'static,
    ) -> Queued<T> {
        let (reply, response) = oneshot::channel();
        let (user, own_key) = (user.cloned(), key.to_owned());
        let job = move |shard: &mut Shard<M>| {
            shard.run_for(&own_key, user.as_ref(), |shard| job(shard, reply));
        };
        let sent = self.send(key, Box::new(job)).await;
        Queued(sent.map(|()| response))
    }

    /// The shards that a listing covers: those that no other broker leads.
    fn listed_shards(&self) -> Vec<&ShardHandle<M>> {
        let is_own = |leader| leader == self.env.broker_id;
        let shards = self.shards().iter();
        shards
            .filter(|shard| shard.leader().is_none_or(is_own))
            .collect()
    }

    /// Runs one job of a listing.
    async fn list_on<T>(
        shard: &ShardHandle<M>,
        (job, response): (Job<M>, oneshot::Receiver<T>),
    ) -> Result<T, ResponseError> {
        let queued = Queued(shard.send(job).await.map(|()| response));
        queued.response().await.map_err(|error| match error {
            // Clients do not retry a listing after `NOT_COORDINATOR`.
            ResponseError::NotCoordinator => ResponseError::CoordinatorNotAvailable,
            other => other,
        })
    }

    /// Runs a job on every shard that is loaded here, without waiting for the state log.
    async fn inspect_shards<T: Send + 'static>(
        &self,
        read: impl Fn(&mut Shard<M>) -> Vec<T> + Clone + Send + 'static,
    ) -> Vec<T> {
        let mut all = Vec::new();
        for shard in self.shards() {
            if shard.leader() != Some(self.env.broker_id) {
                continue;
            }
            let (read, (reply, response)) = (read.clone(), oneshot::channel());
            let job = move |shard: &mut Shard<M>| {
                if !reply.is_closed() {
                    drop(reply.send(read(shard)));
                }
            };
            if shard.send(Box::new(job)).await.is_ok() {
                all.extend(response.await.unwrap_or_default());
            }
        }
        all
    }
}

impl<M: Machine> fmt::Debug for Coordinator<M> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Coordinator")
            .field("used_bytes", &self.env.used_bytes)
            .finish_non_exhaustive()
    }
}
