//! The group coordinator.
//!
//! Group ids are hashed to the partitions of an internal topic, the state log. The leader of a
//! partition coordinates its groups in a [`Shard`], which drives the state machines in [`sq_coordinator::group`].

mod host;
mod lifecycle;
mod matcher;
mod shard;
mod state_log;
#[cfg(test)]
mod tests;

use std::fmt;
use std::sync::atomic::AtomicUsize;
use std::sync::{Arc, OnceLock};

use kafka_protocol::ResponseError;
use kafka_protocol::messages::list_groups_response::ListedGroup;
use rand::SeedableRng;
use rand::rngs::StdRng;
use sq_coordinator::group::{CheckedPattern, Context, Groups, MAX_ID_BYTES};
use sq_roll::internal::ExpiryClock;
use sq_sim::{Clock, FileSystem};
use tokio::sync::oneshot;

pub(crate) use state_log::InlineFlush;

use sq_config::GroupConfig;
use sq_protocol::batch::decoding::Decoding;
use sq_security::Security;
use sq_util::log_throttle::LogThrottle;

use crate::topics::Topics;
use lifecycle::ShardHandle;
use matcher::Matcher;
use shard::{Env, Job, Shard};

pub(crate) struct GroupCoordinator {
    env: Arc<Env>,
    /// Seeds the member ids.
    seed: u64,
    /// One for each partition, once the state log exists.
    shards: OnceLock<Vec<ShardHandle>>,
    creation_errors: LogThrottle,
}

/// A request that is queued on its shard.
pub(crate) struct Queued<T>(Result<oneshot::Receiver<T>, ResponseError>);

impl<T> Queued<T> {
    /// Fails with `NOT_COORDINATOR` if the shard is unloaded first.
    pub(crate) async fn response(self) -> Result<T, ResponseError> {
        self.0?.await.map_err(|_| ResponseError::NotCoordinator)
    }
}

impl GroupCoordinator {
    pub(crate) fn start<F: FileSystem>(
        topics: &Arc<Topics<F>>,
        security: &Arc<Security>,
        broker_id: i32,
        config: GroupConfig,
        clock: Arc<dyn Clock>,
        executor: &Decoding,
        seed: u64,
    ) -> Self {
        Self::on(
            Arc::new(host::BrokerHost {
                topics: Arc::downgrade(topics),
                security: Arc::clone(security),
            }),
            broker_id,
            config,
            clock,
            executor,
            topics.expiry_clock().clone(),
            seed,
        )
    }

    fn on(
        host: Arc<dyn host::Host>,
        broker_id: i32,
        config: GroupConfig,
        clock: Arc<dyn Clock>,
        executor: &Decoding,
        expiry_clock: ExpiryClock,
        seed: u64,
    ) -> Self {
        let coordinator = Self {
            env: Arc::new(Env {
                broker_id,
                config,
                clock,
                expiry_clock,
                matcher: Matcher::new(Arc::clone(&host), executor),
                host,
                used_bytes: AtomicUsize::new(0),
                memory_warnings: LogThrottle::default(),
            }),
            seed,
            shards: OnceLock::new(),
            creation_errors: LogThrottle::default(),
        };
        // Stored sessions and offsets must expire even if no request arrives.
        coordinator.shards();
        coordinator
    }

    /// Starts the shards if the state log exists. Empty until then.
    fn shards(&self) -> &[ShardHandle] {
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
            && let Err(error) = self
                .env
                .host
                .create_log(self.env.config.log_partitions)
                .await
            && let Some(suppressed) = self.creation_errors.should_log(self.env.clock.now())
        {
            tracing::error!(%error, suppressed, "cannot create the group state log; consumer groups are unavailable");
        }
    }

    /// The hash is part of the stored format.
    fn shard(&self, group_id: &str) -> Option<&ShardHandle> {
        let shards = self.shards();
        shards.get((crc32c::crc32c(group_id.as_bytes()) as usize).checked_rem(shards.len())?)
    }

    /// The id of the broker that coordinates a group.
    pub(crate) fn leader(&self, group_id: &str) -> Option<i32> {
        self.shard(group_id)?.leader()
    }

    async fn send(&self, group_id: &str, job: Job) -> Result<(), ResponseError> {
        self.ensure_log().await;
        let shard = self
            .shard(group_id)
            .ok_or(ResponseError::CoordinatorNotAvailable)?;
        shard.send(job).await
    }

    /// Queues a job that sends its own response. A shard runs jobs in the order they are queued.
    pub(crate) async fn submit_job<T: Send + 'static>(
        &self,
        group_id: &str,
        job: impl FnOnce(&mut Shard, oneshot::Sender<T>) + Send + 'static,
    ) -> Queued<T> {
        let (reply, response) = oneshot::channel();
        let sent = self
            .send(group_id, Box::new(|shard| job(shard, reply)))
            .await;
        Queued(sent.map(|()| response))
    }

    /// Queues a transition whose output is released once the state that it saw is durable.
    pub(crate) async fn submit<T: Send + 'static>(
        &self,
        group_id: &str,
        step: impl FnOnce(&mut Groups, &mut Context<'_>) -> T + Send + 'static,
    ) -> Queued<T> {
        let (job, response) = durable(step);
        Queued(self.send(group_id, job).await.map(|()| response))
    }

    /// Validates the pattern of a heartbeat and starts to match it, away from the shards.
    pub(crate) async fn check_pattern(&self, pattern: Option<&str>) -> CheckedPattern {
        // The request's validation refuses a longer one.
        let pattern = pattern.filter(|text| (1..=MAX_ID_BYTES).contains(&text.len()))?;
        let matches = Arc::clone(&self.env.matcher).start(pattern.to_owned());
        Some(matches.await.map_err(|error| error.to_string()))
    }

    /// The groups that this broker coordinates.
    pub(crate) async fn list(&self) -> Result<Vec<ListedGroup>, ResponseError> {
        let mut listed = Vec::new();
        for shard in self.shards() {
            if shard
                .leader()
                .is_some_and(|leader| leader != self.env.broker_id)
            {
                continue;
            }
            let (job, response) = durable(|groups, _| groups.list());
            match Queued(shard.send(job).await.map(|()| response))
                .response()
                .await
            {
                // Clients do not retry `ListGroups` after `NOT_COORDINATOR`.
                Err(ResponseError::NotCoordinator) => {
                    return Err(ResponseError::CoordinatorNotAvailable);
                }
                groups => listed.extend(groups?),
            }
        }
        Ok(listed)
    }

    /// Reads from every shard that is loaded here, without waiting for the state log.
    pub(crate) async fn inspect<T: Send + 'static>(
        &self,
        read: impl Fn(&Groups, &Context<'_>) -> Vec<T> + Clone + Send + 'static,
    ) -> Vec<T> {
        let mut all = Vec::new();
        for shard in self.shards() {
            if shard.leader() != Some(self.env.broker_id) {
                continue;
            }
            let (read, (reply, response)) = (read.clone(), oneshot::channel());
            let job = move |shard: &mut Shard| {
                shard.transition(|groups, cx| drop(reply.send(read(groups, cx))));
            };
            if shard.send(Box::new(job)).await.is_ok() {
                all.extend(response.await.unwrap_or_default());
            }
        }
        all
    }
}

fn durable<T: Send + 'static>(
    step: impl FnOnce(&mut Groups, &mut Context<'_>) -> T + Send + 'static,
) -> (Job, oneshot::Receiver<T>) {
    let (reply, response) = oneshot::channel();
    let job = |shard: &mut Shard| {
        if let Some(output) = shard.transition(step) {
            shard.respond(reply, output);
        }
    };
    (Box::new(job), response)
}

impl fmt::Debug for GroupCoordinator {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("GroupCoordinator")
            .field("used_bytes", &self.env.used_bytes)
            .finish_non_exhaustive()
    }
}
