//! A leader's side of share groups. [`sq_coordinator::share`] describes the protocol.
//!
//! Each partition that a group reads here has a [`Queue`], which the sessions of its consumers attach
//! to, and a task that loads, reads for and stores that queue. Both end soon after the last session, once
//! its dead letters are written.

mod dead_letter;
mod env;
mod memory;
mod presence;
mod probe;
mod queue;
mod read;
mod read_size;
mod session;
mod task;

use std::collections::BTreeMap;
use std::fmt;
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures_util::future::join_all;
use kafka_protocol::ResponseError;
use parking_lot::Mutex;
use sq_config::ShareConfig;
use sq_coordinator::share::{Answer, Call, Key, PartitionStatus, Probe};
use sq_partition::Partition;
use sq_protocol::batch::decoding::Decoding;
use sq_sim::Clock;
use sq_util::budget::Budget;
use sq_util::log_throttle::LogThrottle;
use tokio::sync::Semaphore;
use tokio_util::task::AbortOnDropHandle;

pub(crate) use presence::Presence;
pub(crate) use queue::{Attachment, Delivery, TURN_MS};
pub(crate) use session::{Entry, Session, Sessions, TopicPartition, Turn};

use crate::coordinator::GroupCoordinator;
use crate::topics::Topics;
use env::Env;
use memory::ReadMemory;
use queue::Queue;
use session::SessionCache;

/// The estimated memory of a queue and its task.
const QUEUE_BYTES: usize = 8 << 10;

/// The reads that a group runs or has in line while memory is short.
const READS_PER_GROUP: usize = 4;

/// How often a coordinator looks for dead letters that no consumer's fetch has made a leader write.
const RESUME_INTERVAL: Duration = Duration::from_secs(5);

/// The account of the memory of queues that were started for their dead letters.
const BROKER_USER: &str = "";

pub(crate) struct Shares {
    env: Env,
    pub(crate) memory: Budget,
    pub(crate) sessions: SessionCache,
    queues: Arc<Registry>,
    _resuming: AbortOnDropHandle<()>,
}

type Registry = Mutex<BTreeMap<Key, (Arc<Queue>, AbortOnDropHandle<()>)>>;

impl Shares {
    pub(crate) fn start(
        topics: &Arc<Topics>,
        groups: &Arc<GroupCoordinator>,
        clock: &Arc<dyn Clock>,
        decoding: &Decoding,
        fetch_memory: &Budget,
    ) -> Arc<Self> {
        let shares = Arc::new_cyclic(|this| Self {
            env: Env {
                topics: Arc::downgrade(topics),
                groups: Arc::clone(groups),
                clock: Arc::clone(clock),
                decoding: decoding.clone(),
                max_decompressed_bytes: topics.dynamic.started().limits.max_decompressed_bytes,
                memory: ReadMemory::new(fetch_memory),
                warnings: Arc::<LogThrottle>::default(),
            },
            memory: Budget::new(topics.dynamic.started().share_session_bytes),
            sessions: SessionCache::new(clock),
            queues: Arc::default(),
            _resuming: Self::start_resuming(Weak::clone(this), clock),
        });
        topics
            .metadata()
            .serve(&env::SERVICE, &shares, |this, _, call| {
                Box::pin(this.answer(call))
            });
        topics
            .metadata()
            .serve(&dead_letter::SERVICE, &shares, |this, _, batch| {
                Box::pin(async move { Some(dead_letter::serve(&this.env, batch).await) })
            });
        shares
    }

    fn start_resuming(this: Weak<Self>, clock: &Arc<dyn Clock>) -> AbortOnDropHandle<()> {
        let timer = Arc::clone(clock);
        let start = move || Self::resume_dead_letters(Weak::clone(&this), Arc::clone(&timer));
        let task = sq_sim::task::restarting(clock, "share_dead_letters", start);
        AbortOnDropHandle::new(sq_sim::task::spawn(task))
    }

    /// Attaches a session to a partition that this broker leads. A new queue counts toward `user`.
    pub(crate) fn attach(
        &self,
        (user, presence): (&str, &Arc<Presence>),
        key: Key,
        partition: &Partition,
        config: &ShareConfig,
    ) -> Result<Attachment, ResponseError> {
        self.with_queue(user, key, partition, config, |queue| queue.attach(presence))
    }

    /// Passes a partition's queue to `enter`, which returns `None` if it is closed. Starts one if needed.
    fn with_queue<T>(
        &self,
        user: &str,
        key: Key,
        partition: &Partition,
        config: &ShareConfig,
        enter: impl Fn(&Arc<Queue>) -> Option<T>,
    ) -> Result<T, ResponseError> {
        let (mut queues, leader_epoch) = (self.queues.lock(), partition.leader_epoch());
        if let Some((queue, _)) = queues.get(&key)
            && queue.leader_epoch == leader_epoch
            && let Some(entered) = enter(queue)
        {
            return Ok(entered);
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
        let entered = enter(&queue).ok_or(ResponseError::NotLeaderOrFollower)?;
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
        Ok(entered)
    }

    /// Probes the partitions in which this coordinator's groups have dead letters due, so that their leaders load them.
    async fn resume_dead_letters(this: Weak<Self>, clock: Arc<dyn Clock>) {
        loop {
            clock.sleep(RESUME_INTERVAL).await;
            let Some(this) = this.upgrade() else { return };
            let mut due = Vec::new();
            for id in dead_letter::coordinated_groups(&this.env) {
                let own = id.clone();
                let queued = this
                    .env
                    .groups
                    .submit(&id, move |groups, cx| groups.due_dead_letters(cx, &own));
                due.extend(
                    queued
                        .await
                        .response()
                        .await
                        .ok()
                        .map(|shares| (id.clone(), shares)),
                );
            }
            let mut all = Vec::new();
            for (id, shares) in &mut due {
                all.push((id.as_str(), shares.as_mut_slice()));
            }
            this.measure(all).await;
        }
    }

    fn load_for_dead_letters(&self, key: &Key) -> Option<()> {
        let (topic, config) = (
            self.env.topic(key.topic())?,
            self.env.config(&key.group_id)?,
        );
        let partition = topic.partition(key.partition)?;
        let is_open = |queue: &Arc<Queue>| (!queue.is_closed()).then_some(());
        self.with_queue(BROKER_USER, key.clone(), partition, &config, is_open)
            .ok()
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
        for reading in &mut readings {
            let Some(probe) = probes.get(reading.index as usize) else {
                continue;
            };
            if probe.has_dead_letters {
                self.load_for_dead_letters(&probe.key);
            }
            if let Some((queue, _)) = self.queues.lock().get(&probe.key) {
                reading.in_flight = queue.in_flight();
                reading.dead_letter_error = queue.dead_letter_error();
            }
        }
        Answer::of_readings(readings)
    }
}

impl fmt::Debug for Shares {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Shares").finish_non_exhaustive()
    }
}
