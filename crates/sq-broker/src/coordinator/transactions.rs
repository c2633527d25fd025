//! The transaction coordinator. Its shards drive the state machine in
//! [`sq_coordinator::transaction`], which describes the protocol.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Weak};
use std::time::Duration;

use anyhow::Result;
use kafka_protocol::ResponseError;
use rand::rngs::StdRng;
use sq_config::TransactionSettings;
use sq_coordinator::transaction::{
    Answer, Call, Context, Effects, Record, Refusal, Transactions, Verify,
};
use sq_security::Principal;
use sq_sim::task::{self, timeout};
use sq_util::accounts::{Accounts, Charge};
use sq_util::log_throttle::LogThrottle;
use tokio::sync::{Semaphore, oneshot};

use super::eviction::Evictions;
use super::host::BrokerHost;
use super::participants::{CALL_TIMEOUT, MAX_MARKER_WRITES, Participants, SERVICE};
use super::shard::{Env, Job, LogSettings, Machine, Shard};
use super::{Coordinator, GroupCoordinator};
use crate::topics::{TRANSACTIONS_KIND, Topics};

/// How long a new transaction waits for the markers of the last one. That spares the producer the
/// backoff after `CONCURRENT_TRANSACTIONS`.
const COMPLETION_WAIT: Duration = Duration::from_secs(2);

/// The pauses between the attempts to reach a coordinator that is moving.
const MOVE_RETRIES_MS: [u64; 6] = [1, 2, 4, 8, 16, 32];

/// How often a broker looks for a state log that another one has created.
const LOG_CHECK_INTERVAL: Duration = Duration::from_secs(1);

pub(crate) type TransactionCoordinator = Coordinator<TransactionMachine>;

type Verdict = Result<Answer, ResponseError>;

/// The caller owns the request, so that it takes no memory once the caller has given up.
type Verifying = (Weak<Verify>, oneshot::Sender<Result<Answer, Refusal>>);

pub(crate) struct Shared {
    config: TransactionSettings,
    participants: Arc<Participants>,
    pub(super) evictions: Evictions,
}

#[derive(Default)]
pub(crate) struct TransactionMachine {
    pub(super) transactions: Transactions,
    /// The requests that wait for an id's transaction to complete.
    waiting: BTreeMap<String, Vec<Verifying>>,
}

impl Machine for TransactionMachine {
    type Shared = Shared;
    const NAME: &str = "transaction";
    const TASK: &str = "transaction_coordinator";

    fn new(_: StdRng) -> Self {
        Self::default()
    }

    fn replay(&mut self, value: &[u8]) -> Result<()> {
        if let Some(record) = Record::from_value(value)? {
            self.transactions.replay(record);
        }
        Ok(())
    }

    fn resume(shard: &mut Shard<Self>, has_gaps: bool) {
        shard.transition(|transactions, cx| transactions.resume(cx, has_gaps));
    }

    fn deadline_ms(&self) -> u64 {
        self.transactions.deadline_ms()
    }

    fn expire(shard: &mut Shard<Self>) {
        shard.transition(Transactions::expire);
    }

    fn bytes(&self) -> usize {
        self.transactions.bytes()
    }

    fn charge(&mut self, id: &str) -> Option<&mut Charge> {
        self.transactions.charge(id)
    }

    fn snapshot_next(&self, after: Option<&str>) -> Option<(String, Vec<Vec<u8>>)> {
        let record = self.transactions.iter(after).next()?;
        Some((record.id.clone(), vec![record.to_value()]))
    }
}

impl Shard<TransactionMachine> {
    pub(super) fn transition<T>(
        &mut self,
        step: impl FnOnce(&mut Transactions, &mut Context<'_>) -> T,
    ) -> T {
        let mut cx = Context {
            config: &self.env.shared.config,
            now_ms: self.now_ms(),
            wall_ms: self.env.expiry_clock.latest_ms(),
            expiry_ms: self.env.expiry_clock.earliest_ms(),
            free_bytes: self.free_bytes(),
            last_cut: self.env.host.last_cut(),
            effects: Effects::default(),
        };
        let output = step(&mut self.machine.transactions, &mut cx);
        let Effects { records, markers } = cx.effects;
        self.write(records);
        self.log.require_sync();
        for (id, markers) in markers {
            let (decided, is_decided) = oneshot::channel();
            self.confirm();
            self.respond(decided, ());
            let participants = Arc::clone(&self.env.shared.participants);
            self.tasks.push(Box::pin(async move {
                // The sender is dropped only with the shard, and so with this task.
                let (_, number) = (is_decided.await, markers.number);
                participants.deliver(markers).await;
                Box::new(move |shard: &mut Self| shard.complete(&id, number)) as Job<_>
            }));
        }
        output
    }

    fn complete(&mut self, id: &str, number: u32) {
        self.transition(|transactions, cx| transactions.complete(cx, id, number));
        for (request, reply) in self.machine.waiting.remove(id).unwrap_or_default() {
            if self.has_room() {
                self.run_for(id, None, |shard| shard.verify((request, reply)));
            } else {
                drop(reply.send(Err(ResponseError::ConcurrentTransactions.into())));
            }
        }
    }

    fn verify(&mut self, (request, reply): Verifying) {
        let Some(request) = request.upgrade() else {
            return;
        };
        let verdict = self.transition(|transactions, cx| transactions.verify(cx, &request));
        match &verdict {
            Err(Refusal::Error(ResponseError::ConcurrentTransactions)) => {
                let waiting = self.machine.waiting.entry(request.id.clone()).or_default();
                waiting.retain(|(_, reply)| !reply.is_closed());
                return waiting.push((Arc::downgrade(&request), reply));
            }
            Ok(_) if request.confirms => self.confirm(),
            // A stale number opens nothing that its marker will not end.
            Ok(answer) if !answer.accepted.contains(&false) && self.log.has_lease() => {}
            // A refusal is fatal to the producer.
            _ => self.confirm(),
        }
        self.respond(reply, verdict);
    }
}

impl TransactionCoordinator {
    pub(crate) fn start(
        topics: &Arc<Topics>,
        groups: &Arc<GroupCoordinator>,
        config: TransactionSettings,
    ) -> Arc<Self> {
        let participants = Participants {
            topics: Arc::downgrade(topics),
            groups: Arc::clone(groups),
            extra_markers: (groups.env.clock.now(), 0).into(),
            writes: Semaphore::new(MAX_MARKER_WRITES),
            clock: Arc::clone(&groups.env.clock),
        };
        let env = Env {
            broker_id: groups.env.broker_id,
            log: LogSettings {
                partitions: config.log_partitions,
                memory_bytes: config.memory_bytes,
                memory_ceiling_bytes: config.memory_ceiling_bytes,
                skip_damaged_records: config.skip_damaged_records,
            },
            clock: Arc::clone(&groups.env.clock),
            expiry_clock: groups.env.expiry_clock.clone(),
            host: Arc::new(BrokerHost {
                topics: Arc::downgrade(topics),
                security: None,
                kind: TRANSACTIONS_KIND,
            }),
            shared: Shared {
                config,
                participants: Arc::new(participants),
                evictions: Evictions::default(),
            },
            used_bytes: 0.into(),
            loaded_bytes: 0.into(),
            accounts: Accounts::default(),
            memory_warnings: LogThrottle::default(),
        };
        let coordinator = Arc::new(Self::new(env, 0));
        if let Some(replicator) = topics.metadata().replicator() {
            replicator
                .services()
                .serve(&SERVICE, &coordinator, |this, _, call| {
                    Box::pin(this.answer(call))
                });
            let weak = Arc::downgrade(&coordinator);
            let start = move || start_shards(weak.clone());
            task::spawn(task::restarting(
                &groups.env.clock,
                TransactionMachine::TASK,
                start,
            ));
        }
        coordinator
    }

    async fn answer(self: Arc<Self>, call: Call) -> Option<Answer> {
        Some(match call.verify {
            Some(request) => Answer::from_result(self.verify_here(request).await),
            None => Answer::new(0, self.env.shared.participants.write(&call.markers?).await),
        })
    }

    /// Runs a transition. Its output is released once the log has confirmed the state that it saw.
    pub(crate) async fn run<T: Send + 'static>(
        &self,
        user: &Principal,
        id: &str,
        step: impl FnOnce(&mut Transactions, &mut Context<'_>) -> T + Send + 'static,
    ) -> Result<T, ResponseError> {
        let queued = self.submit_job_as(Some(user), id, |shard, reply| {
            let output = shard.transition(step);
            shard.confirm();
            shard.respond(reply, output);
        });
        queued.await.response().await
    }

    /// Verifies or adds participants, if this broker is the coordinator.
    pub(crate) async fn verify_here(&self, request: Verify) -> Verdict {
        let (request, clock) = (Arc::new(request), &*self.env.clock);
        let verifying = async {
            loop {
                let weak = Arc::downgrade(&request);
                let queued =
                    self.submit_job(&request.id, |shard, reply| shard.verify((weak, reply)));
                match queued.await.response().await? {
                    Ok(answer) => return Ok(answer),
                    Err(Refusal::Error(error)) => return Err(error),
                    Err(Refusal::NeedsMemory(bytes)) => self.make_room(&request.id, bytes).await?,
                    Err(Refusal::NeedsProducerId) => {
                        return Err(ResponseError::InvalidProducerIdMapping);
                    }
                }
            }
        };
        timeout(clock, COMPLETION_WAIT, verifying)
            .await
            .unwrap_or(Err(ResponseError::ConcurrentTransactions))
    }

    /// Verifies or adds participants, wherever the coordinator is. Follows one that moves, to spare the producer a backoff.
    pub(crate) async fn verify(&self, request: Verify) -> Verdict {
        let topics = self.env.shared.participants.topics.upgrade();
        if topics.is_some_and(|topics| topics.is_clustered()) {
            for delay_ms in MOVE_RETRIES_MS {
                match self.verify_at_leader(request.clone()).await {
                    Err(ResponseError::NotCoordinator) => {}
                    verdict => return verdict,
                }
                self.env.clock.sleep(Duration::from_millis(delay_ms)).await;
            }
        }
        self.verify_at_leader(request).await
    }

    async fn verify_at_leader(&self, request: Verify) -> Verdict {
        match self.leader(&request.id) {
            Some(leader) if leader != self.env.broker_id => {
                let call = Call {
                    verify: Some(request),
                    markers: None,
                };
                let calling = self.env.shared.participants.call(leader, call);
                let answer = timeout(&*self.env.clock, CALL_TIMEOUT, calling)
                    .await
                    .flatten();
                answer
                    .ok_or(ResponseError::CoordinatorNotAvailable)?
                    .into_result()
            }
            _ => self.verify_here(request).await,
        }
    }

    /// Whether this broker coordinates a partition of the state log, and its commits before the backup's `cut` have all their markers.
    pub(crate) async fn has_completed_before(&self, partition: u32, cut: u64) -> bool {
        self.holds_in(partition, move |shard| {
            shard.machine.transactions.has_completed_before(cut)
        })
        .await
    }

    /// Aborts the transactions that include these topics, in one partition of the state log. Returns whether all have their markers.
    pub(crate) async fn abort_in(&self, partition: u32, topics: Arc<BTreeSet<uuid::Uuid>>) -> bool {
        self.holds_in(partition, move |shard| {
            shard.transition(|transactions, cx| transactions.abort_in(cx, &topics))
        })
        .await
    }

    /// Whether this broker coordinates a partition of the state log, and `check` holds there.
    async fn holds_in(
        &self,
        partition: u32,
        check: impl FnOnce(&mut Shard<TransactionMachine>) -> bool + Send + 'static,
    ) -> bool {
        let (reply, response) = oneshot::channel();
        let job = move |shard: &mut Shard<TransactionMachine>| {
            if check(shard) {
                // A newer coordinator may have decided more.
                shard.confirm();
                shard.respond(reply, ());
            }
        };
        let Some(shard) = self.shards().get(partition as usize) else {
            return false;
        };
        Self::list_on(shard, (Box::new(job), response))
            .await
            .is_ok()
    }

    /// Reads an id's state, without a write to the log.
    pub(crate) async fn describe(&self, id: &str) -> Result<Option<Record>, ResponseError> {
        let key = id.to_owned();
        let queued = self.submit_job(id, move |shard, reply| {
            let record = shard.machine.transactions.get(&key).cloned();
            shard.respond(reply, record);
        });
        queued.await.response().await
    }

    /// What `select` returns for the ids that this broker coordinates. It reads them a page at a time,
    /// so that producers are served in between and a cancelled listing stops.
    pub(crate) async fn list<T: Send + 'static>(
        &self,
        select: impl Fn(&Record) -> Option<T> + Clone + Send + 'static,
    ) -> Result<Vec<T>, ResponseError> {
        let mut listed = Vec::new();
        for shard in self.listed_shards() {
            let mut after = None::<String>;
            loop {
                let (select, (reply, response)) = (select.clone(), oneshot::channel());
                let job = move |shard: &mut Shard<TransactionMachine>| {
                    let (all, mut page) = (&shard.machine.transactions, Vec::new());
                    let last = all.page(after.as_deref(), |record| page.extend(select(record)));
                    shard.respond(reply, (page, last));
                };
                let (page, last) = Self::list_on(shard, (Box::new(job), response)).await?;
                listed.extend(page);
                after = last;
                if after.is_none() {
                    break;
                }
            }
        }
        Ok(listed)
    }

    /// When each open transaction that this broker coordinates began.
    pub(crate) async fn open_since_ms(&self) -> Vec<u64> {
        self.inspect_shards(|shard| {
            shard
                .machine
                .transactions
                .open()
                .map(|r| r.started_ms)
                .collect()
        })
        .await
    }
}

/// A broker that inherits a shard must finish its transactions, although no request may arrive.
async fn start_shards(coordinator: Weak<TransactionCoordinator>) {
    let waiting = || coordinator.upgrade().filter(|c| c.shards().is_empty());
    while let Some(clock) = waiting().map(|c| Arc::clone(&c.env.clock)) {
        clock.sleep(LOG_CHECK_INTERVAL).await;
    }
}
