//! A leader's side of share groups. [`sq_coordinator::share`] describes the protocol.
//!
//! Each partition that a group reads here has a [`Queue`], which the sessions of its consumers attach
//! to, and a task that loads, reads for and stores that queue. Both end soon after the last session.

mod env;
mod memory;
mod probe;
mod queue;
mod read;
mod session;
mod task;

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

use futures_util::future::join_all;
use kafka_protocol::ResponseError;
use parking_lot::Mutex;
use sq_config::ShareConfig;
use sq_coordinator::share::{Answer, Call, Key, PartitionStatus, Probe};
use sq_partition::Partition;
use sq_protocol::batch::decoding::Decoding;
use sq_sim::{Clock, FileSystem};
use sq_util::budget::Budget;
use sq_util::log_throttle::LogThrottle;
use tokio::sync::Semaphore;
use tokio_util::task::AbortOnDropHandle;

pub(crate) use queue::{Attachment, Delivery};
pub(crate) use session::{Entry, Session, Sessions, TopicPartition};

use crate::coordinator::GroupCoordinator;
use crate::topics::Topics;
use env::Env;
use memory::ReadMemory;
use queue::Queue;

/// The estimated memory of a queue and its task.
const QUEUE_BYTES: usize = 8 << 10;

/// The reads that a group runs or has in line while memory is short.
const READS_PER_GROUP: usize = 4;

pub(crate) struct Shares<F: FileSystem> {
    env: Env<F>,
    pub(crate) memory: Budget,
    queues: Arc<Registry>,
}

type Registry = Mutex<BTreeMap<Key, (Arc<Queue>, AbortOnDropHandle<()>)>>;

impl<F: FileSystem> Shares<F> {
    pub(crate) fn start(
        topics: &Arc<Topics<F>>,
        groups: &Arc<GroupCoordinator>,
        clock: &Arc<dyn Clock>,
        decoding: &Decoding,
        fetch_memory: &Budget,
    ) -> Arc<Self> {
        let shares = Arc::new(Self {
            env: Env {
                topics: Arc::downgrade(topics),
                groups: Arc::clone(groups),
                clock: Arc::clone(clock),
                decoding: decoding.clone(),
                max_decompressed_bytes: topics
                    .dynamic
                    .started()
                    .config
                    .limits
                    .max_decompressed_bytes,
                memory: ReadMemory::new(fetch_memory),
                warnings: Arc::<LogThrottle>::default(),
            },
            memory: Budget::new(topics.dynamic.started().share_session_bytes),
            queues: Arc::default(),
        });
        if let Some(replicator) = topics.metadata().replicator() {
            replicator
                .services()
                .serve(&env::SERVICE, &shares, |this, _, call| {
                    Box::pin(this.answer(call))
                });
        }
        shares
    }

    /// Attaches a session to a partition that this broker leads. A new queue counts toward `user`.
    pub(crate) fn attach(
        &self,
        user: &str,
        key: Key,
        partition: &Partition<F>,
        config: &ShareConfig,
    ) -> Result<Attachment, ResponseError> {
        let (mut queues, leader_epoch) = (self.queues.lock(), partition.leader_epoch());
        if let Some((queue, _)) = queues.get(&key)
            && queue.leader_epoch == leader_epoch
            && let Some(attachment) = queue.attach()
        {
            return Ok(attachment);
        }
        let Some(memory) = self
            .memory
            .of(user)
            .try_take(QUEUE_BYTES + 2 * key.group_id.len())
        else {
            self.env.warn(
                &key,
                "this broker serves too many partitions of share groups; raise limits.share_session_bytes",
            );
            return Err(ResponseError::KafkaStorageError);
        };
        let first = queues
            .range(Key::new(&key.group_id, (uuid::Uuid::nil(), 0))..)
            .next();
        let turns = match first {
            Some((other, (queue, _))) if other.group_id == key.group_id => {
                Arc::clone(&queue.read_turns)
            }
            _ => Arc::new(Semaphore::new(READS_PER_GROUP)),
        };
        let (queue, stored) = Queue::new(key.clone(), leader_epoch, turns, config, &self.env.clock);
        let attachment = queue.attach().ok_or(ResponseError::NotLeaderOrFollower)?;
        let running = task::run(
            Env {
                memory: self.env.memory.of(user),
                ..self.env.clone()
            },
            Arc::clone(&queue),
            partition.clone(),
            stored,
        );
        // After a panic, the sessions attach to a new queue.
        let running = sq_sim::task::job(&*self.env.clock, "share_partition", running);
        let (registry, own) = (Arc::downgrade(&self.queues), Arc::clone(&queue));
        let task = sq_sim::task::spawn(async move {
            let _memory = memory;
            running.await;
            if let Some(registry) = registry.upgrade() {
                let mut queues = registry.lock();
                if queues
                    .get(&own.key)
                    .is_some_and(|(queue, _)| Arc::ptr_eq(queue, &own))
                {
                    queues.remove(&own.key);
                }
            }
        });
        queues.insert(key, (queue, AbortOnDropHandle::new(task)));
        Ok(attachment)
    }

    /// The number of partitions that are loaded, summed over the groups.
    pub(crate) fn loaded(&self) -> usize {
        self.queues.lock().len()
    }

    /// Asks the leaders for the backlog of each partition of these groups.
    pub(crate) async fn measure(&self, groups: Vec<(&str, &mut [PartitionStatus])>) {
        let mut calls = Vec::new();
        for (leader, (probes, asked)) in probe::by_leader(&self.env, groups) {
            calls.push(self.ask_leader(leader, probes, asked));
        }
        join_all(calls).await;
    }

    async fn ask_leader(
        &self,
        leader: i32,
        probes: Vec<Probe>,
        mut asked: Vec<&mut PartitionStatus>,
    ) -> Option<()> {
        let (env, call) = (
            &self.env,
            Call {
                request: None,
                probes,
            },
        );
        let answer = if Some(leader) == env.broker_id() {
            self.answer_probes(&call.probes).await
        } else {
            env.call(leader, &call, probe::CALL_TIME).await?
        };
        for reading in answer.readings {
            asked
                .get_mut(reading.index as usize)?
                .add_reading(&reading, env.clock.wall_ms());
        }
        Some(())
    }

    async fn answer(self: Arc<Self>, call: Call) -> Option<Answer> {
        Some(match call.request {
            Some(request) => Answer::from_result(self.env.groups.serve_share(request).await),
            None => self.answer_probes(&call.probes).await,
        })
    }

    async fn answer_probes(&self, probes: &[Probe]) -> Answer {
        let mut readings = probe::answer(&self.env, probes).await;
        let queues = self.queues.lock();
        for reading in &mut readings {
            let queue = probes
                .get(reading.index as usize)
                .and_then(|probe| queues.get(&probe.key));
            reading.in_flight = queue.map_or(0, |(queue, _)| queue.in_flight());
        }
        Answer::of_readings(readings)
    }
}

impl<F: FileSystem> fmt::Debug for Shares<F> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Shares").finish_non_exhaustive()
    }
}
