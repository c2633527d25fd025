//! The group coordinator. Its shards drive the state machines in [`sq_coordinator::group`].

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Weak};

use anyhow::Result;
use kafka_protocol::ResponseError;
use kafka_protocol::messages::list_groups_response::ListedGroup;
use kafka_protocol::messages::{
    JoinGroupRequest, JoinGroupResponse, OffsetCommitRequest, OffsetCommitResponse,
    SyncGroupRequest, SyncGroupResponse,
};
use parking_lot::Mutex;
use rand::rngs::StdRng;
use sq_config::GroupConfig;
use sq_coordinator::group::{
    Catalog, CheckedPattern, Client, Committer, Context, Effects, Groups, MAX_ID_BYTES, MatchJob,
    Matches, Record, Ticket,
};
use sq_coordinator::lag::RecentDepartures;
use sq_coordinator::pattern::PatternError;
use sq_coordinator::share;
use sq_meta::AclVersion;
use sq_protocol::admin::lag::Departures;
use sq_protocol::batch::decoding::Decoding;
use sq_roll::internal::ExpiryClock;
use sq_security::{Principal, Security};
use sq_sim::Clock;
use sq_util::accounts::{Accounts, Charge};
use sq_util::quote::quote;
use tokio::sync::{Notify, oneshot};

use super::host::{BrokerHost, Host, RestrictedCatalog};
use super::matcher::Matcher;
use super::shard::{Env, Job, LogSettings, Machine, Shard};
use super::{Coordinator, Queued};
use crate::background::BackgroundTasks;
use crate::topics::{GROUPS_KIND, Topics};

pub(crate) type GroupCoordinator = Coordinator<GroupMachine>;

pub(crate) struct Shared {
    config: GroupConfig,
    pub(super) matcher: Arc<Matcher>,
    departures: Mutex<RecentDepartures>,
    rebalances: AtomicU64,
}

/// The groups of one shard, and the requests that wait for a rebalance.
pub(crate) struct GroupMachine {
    groups: Groups,
    rng: StdRng,
    topics: Option<Weak<dyn Catalog>>,
    acls: Option<AclVersion>,
    topics_version: u64,
    has_resumed: bool,
    last_ticket: Ticket,
    joins: BTreeMap<Ticket, oneshot::Sender<JoinGroupResponse>>,
    syncs: BTreeMap<Ticket, oneshot::Sender<SyncGroupResponse>>,
}

impl Machine for GroupMachine {
    type Shared = Shared;
    const NAME: &str = "group";
    const TASK: &str = "group_coordinator";

    fn new(rng: StdRng) -> Self {
        Self {
            groups: Groups::default(),
            rng,
            topics: None,
            acls: None,
            topics_version: 0,
            has_resumed: false,
            last_ticket: 0,
            joins: BTreeMap::new(),
            syncs: BTreeMap::new(),
        }
    }

    fn replay(&mut self, value: &[u8]) -> Result<()> {
        self.groups.replay(Record::from_value(value)?);
        Ok(())
    }

    fn resume(shard: &mut Shard<Self>, has_gaps: bool) {
        if has_gaps {
            let groups = &mut shard.machine.groups;
            groups.clear_members(shard.env.expiry_clock.latest_ms());
            groups.clear_pending_offsets();
        }
        shard.transition(Groups::resume);
        shard.machine.has_resumed = true;
    }

    fn deadline_ms(&self) -> u64 {
        self.groups.deadline_ms()
    }

    fn expire(shard: &mut Shard<Self>) {
        shard.transition(Groups::expire);
    }

    fn bytes(&self) -> usize {
        self.groups.bytes()
    }

    fn charge(&mut self, id: &str) -> Option<&mut Charge> {
        self.groups.charge(id)
    }

    fn snapshot_next(&self, after: Option<&str>) -> Option<(String, Vec<Vec<u8>>)> {
        let (id, records) = self.groups.snapshot_next(after)?;
        Some((id, records.iter().map(Record::to_value).collect()))
    }
}

impl GroupMachine {
    fn catalog(&mut self, host: &dyn Host) -> Option<Arc<dyn Catalog>> {
        let topics = host.catalog()?;
        let current = Arc::downgrade(&topics);
        if !self
            .topics
            .as_ref()
            .is_some_and(|seen| seen.ptr_eq(&current))
        {
            self.topics = Some(current);
            self.topics_version += 1;
        }
        let Some(policy) = host.policy() else {
            return Some(topics);
        };
        // ACLs decide which topics a regular expression selects.
        if self.acls.replace(policy.version()) != self.acls {
            self.topics_version += 1;
        }
        Some(Arc::new(RestrictedCatalog(topics, policy)))
    }
}

impl Shard<GroupMachine> {
    /// Runs a transition and carries out its effects. `None` if the broker is gone.
    pub(crate) fn transition<T>(
        &mut self,
        step: impl FnOnce(&mut Groups, &mut Context<'_>) -> T,
    ) -> Option<T> {
        let topics = self.machine.catalog(&*self.env.host)?;
        let config_of = |group_id: Option<&str>| {
            let current = self.env.host.group_config(group_id);
            current.unwrap_or_else(|| self.env.shared.config.clone())
        };
        let mut cx = Context {
            config: &config_of(None),
            config_of: &|group_id| config_of(Some(group_id)),
            now_ms: self.now_ms(),
            wall_ms: self.env.expiry_clock.latest_ms(),
            expiry_ms: self.env.expiry_clock.earliest_ms(),
            undo_window_ms: self.env.host.undo_window_ms(),
            topics: &*topics,
            topics_version: self.machine.topics_version,
            free_bytes: self.free_bytes(),
            finishing_bytes: self.finishing_bytes(),
            rng: &mut self.machine.rng,
            effects: Effects::default(),
        };
        if self.machine.has_resumed {
            self.machine.groups.follow_topics(&mut cx);
        }
        let output = step(&mut self.machine.groups, &mut cx);
        let effects = cx.effects;
        self.apply(effects);
        Some(output)
    }

    fn apply(&mut self, effects: Effects) {
        self.write(effects.records.iter().map(Record::to_value));
        if effects.records.iter().any(Record::needs_sync) {
            self.log.require_sync();
        }
        let shared = &self.env.shared;
        if effects.rebalances > 0 {
            shared.rebalances.fetch_add(effects.rebalances, Relaxed);
        }
        for departure in effects.departures {
            shared
                .departures
                .lock()
                .add(self.env.clock.wall_ms(), departure);
        }
        for job in effects.matches {
            let result =
                Arc::clone(&self.env.shared.matcher).resume(Arc::clone(&job.pattern), job.from);
            self.tasks.push(Box::pin(async {
                let result = result.await;
                Box::new(move |shard: &mut Self| shard.finish_match_job(&job, result)) as Job<_>
            }));
        }
        for (ticket, response) in effects.joins {
            if let Some(reply) = self.machine.joins.remove(&ticket) {
                self.respond(reply, response);
            }
        }
        for (ticket, response) in effects.syncs {
            if let Some(reply) = self.machine.syncs.remove(&ticket) {
                self.respond(reply, response);
            }
        }
    }

    fn finish_match_job(&mut self, job: &MatchJob, result: Result<Matches, PatternError>) {
        let matches = result.unwrap_or_else(|error| {
            if error != PatternError::Stopped {
                let (group, pattern) = (quote(&job.group_id), quote(&job.pattern));
                tracing::warn!(?group, ?pattern, %error, "a stored regular expression is invalid; it keeps its topics and selects no new ones");
            }
            Matches::none_from(u64::MAX)
        });
        self.run_for(&job.group_id, None, |shard| {
            shard.transition(|groups, cx| groups.finish_match_job(cx, job, &matches));
        });
    }

    pub(crate) fn join(
        &mut self,
        client: &Client,
        request: &JoinGroupRequest,
        reply: oneshot::Sender<JoinGroupResponse>,
    ) {
        self.machine.last_ticket += 1;
        let ticket = self.machine.last_ticket;
        self.machine.joins.insert(ticket, reply);
        self.transition(|groups, cx| groups.join(cx, ticket, client, request));
    }

    pub(crate) fn sync(
        &mut self,
        request: &SyncGroupRequest,
        reply: oneshot::Sender<SyncGroupResponse>,
    ) {
        self.machine.last_ticket += 1;
        let ticket = self.machine.last_ticket;
        self.machine.syncs.insert(ticket, reply);
        self.transition(|groups, cx| groups.sync(cx, ticket, request));
    }

    pub(crate) fn commit(
        &mut self,
        version: i16,
        request: &OffsetCommitRequest,
        committer: Committer,
        reply: oneshot::Sender<OffsetCommitResponse>,
    ) {
        let response =
            self.transition(|groups, cx| groups.commit_by(cx, version, request, committer));
        if let Some(response) = response {
            self.respond(reply, response);
        }
    }

    /// Runs a read whose result decides what an exactly-once application processes again. It waits
    /// for the log if a newer coordinator could have committed a transaction.
    pub(crate) fn read_stable<T: Send + 'static>(
        &mut self,
        group_id: &str,
        read: impl FnOnce(&mut Groups, &mut Context<'_>) -> T,
        reply: oneshot::Sender<T>,
    ) {
        if let Some(output) = self.transition(read) {
            if self.machine.groups.is_transactional(group_id) || !self.log.has_lease() {
                self.confirm();
            }
            self.respond(reply, output);
        }
    }
}

impl GroupCoordinator {
    pub(crate) fn start(
        topics: &Arc<Topics>,
        security: &Arc<Security>,
        broker_id: i32,
        config: GroupConfig,
        clock: Arc<dyn Clock>,
        executor: &Decoding,
        seed: u64,
    ) -> Self {
        Self::on(
            Arc::new(BrokerHost {
                kind: GROUPS_KIND,
                topics: Arc::downgrade(topics),
                security: Some(Arc::clone(security)),
            }),
            broker_id,
            config,
            clock,
            executor,
            topics.expiry_clock().clone(),
            seed,
        )
    }

    pub(super) fn on(
        host: Arc<dyn Host>,
        broker_id: i32,
        config: GroupConfig,
        clock: Arc<dyn Clock>,
        executor: &Decoding,
        expiry_clock: ExpiryClock,
        seed: u64,
    ) -> Self {
        let env = Env {
            broker_id,
            log: LogSettings {
                partitions: config.log_partitions,
                memory_bytes: config.memory_bytes,
                memory_ceiling_bytes: config.memory_ceiling_bytes,
                skip_damaged_records: config.skip_damaged_records,
            },
            clock,
            expiry_clock,
            shared: Shared {
                config,
                matcher: Matcher::new(Arc::clone(&host), executor),
                departures: Mutex::default(),
                rebalances: AtomicU64::new(0),
            },
            host,
            used_bytes: 0.into(),
            loaded_bytes: 0.into(),
            accounts: Accounts::default(),
            memory_warnings: sq_util::log_throttle::LogThrottle::default(),
        };
        Self::new(env, seed)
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

    /// Like [`submit`](Self::submit), for a request that may take memory. The group then counts toward `user`.
    pub(crate) async fn submit_as<T: Send + 'static>(
        &self,
        user: &Principal,
        group_id: &str,
        step: impl FnOnce(&mut Groups, &mut Context<'_>) -> T + Send + 'static,
    ) -> Queued<T> {
        let queued = self.submit_job_as(Some(user), group_id, |shard, reply| {
            if let Some(output) = shard.transition(step) {
                shard.respond(reply, output);
            }
        });
        queued.await
    }

    /// Who has lately left each group.
    pub(crate) fn departures(&self, wall_ms: u64) -> BTreeMap<String, Vec<Departures>> {
        self.env.shared.departures.lock().by_group(wall_ms)
    }

    /// The number of rebalances since the start.
    pub(crate) fn rebalances(&self) -> u64 {
        self.env.shared.rebalances.load(Relaxed)
    }

    /// The ACLs in force. `None` if authorization is off.
    pub(crate) fn policy(&self) -> Option<sq_security::acl::Policy> {
        self.env.host.policy()
    }

    /// Serves the leader of a share group's partition, if this broker is the coordinator.
    pub(crate) async fn serve_share(
        &self,
        request: share::Request,
    ) -> Result<share::Answer, ResponseError> {
        let id = request.key().group_id.clone();
        let queued = self.submit_job(&id, |shard, reply| {
            if let Some(answer) = shard.transition(|groups, cx| groups.serve_share(cx, request)) {
                // A check writes nothing, and a newer coordinator may have reset the group.
                if !shard.log.has_lease() {
                    shard.confirm();
                }
                shard.respond(reply, answer);
            }
        });
        queued.await.response().await.flatten()
    }

    /// Validates the pattern of a heartbeat and starts to match it, away from the shards.
    pub(crate) async fn check_pattern(&self, pattern: Option<&str>) -> CheckedPattern {
        // The request's validation refuses a longer one.
        let pattern = pattern.filter(|text| (1..=MAX_ID_BYTES).contains(&text.len()))?;
        let matches = Arc::clone(&self.env.shared.matcher).start(pattern.to_owned());
        Some(matches.await.map_err(|error| error.to_string()))
    }

    /// Runs the patterns that clients send.
    pub(crate) fn pattern_executor(&self) -> &Decoding {
        &self.env.shared.matcher.requests
    }

    /// A page of the committed offsets in one partition of the state log. `None` after the last.
    pub(crate) async fn offsets_page(
        &self,
        partition: u32,
        after: Option<String>,
    ) -> Result<Option<(String, Vec<Vec<u8>>)>, ResponseError> {
        let job = durable(move |groups, _| groups.offsets_page(after.as_deref()));
        self.run_on(partition, job).await
    }

    /// Runs a transition on one partition of the state log, and syncs what it writes whatever the sync interval.
    pub(crate) async fn run_synced<T: Send + 'static>(
        &self,
        partition: u32,
        step: impl FnOnce(&mut Groups, &mut Context<'_>) -> T + Send + 'static,
    ) -> Result<T, ResponseError> {
        let (reply, response) = oneshot::channel();
        let job = |shard: &mut Shard<GroupMachine>| {
            if let Some(output) = shard.transition(step) {
                if shard.log.has_queued() {
                    shard.log.require_sync();
                }
                shard.respond(reply, output);
            }
        };
        self.run_on(partition, (Box::new(job), response)).await
    }

    async fn run_on<T>(
        &self,
        partition: u32,
        (job, response): (Job<GroupMachine>, oneshot::Receiver<T>),
    ) -> Result<T, ResponseError> {
        let shard = self.shards().get(partition as usize);
        let sent = shard
            .ok_or(ResponseError::CoordinatorNotAvailable)?
            .send(job)
            .await;
        Queued(sent.map(|()| response)).response().await
    }

    /// The groups that this broker coordinates.
    pub(crate) async fn list(&self) -> Result<Vec<ListedGroup>, ResponseError> {
        self.list_with(Groups::list).await
    }

    /// Reads from every shard that no other broker leads, and fails if one is not loaded.
    pub(crate) async fn list_with<T: Send + 'static>(
        &self,
        read: impl Fn(&Groups) -> Vec<T> + Copy + Send + 'static,
    ) -> Result<Vec<T>, ResponseError> {
        let mut listed = Vec::new();
        for shard in self.listed_shards() {
            listed.extend(Self::list_on(shard, durable(move |groups, _| read(groups))).await?);
        }
        Ok(listed)
    }

    /// Makes idle shards follow the topics that leave or return, until the coordinator is dropped.
    pub(crate) fn follow_topics(
        self: &Arc<Self>,
        changed: &Arc<Notify>,
        tasks: &mut BackgroundTasks,
    ) {
        let (this, changed) = (Arc::downgrade(self), Arc::clone(changed));
        tasks.spawn("group_topics", move || {
            let (this, changed) = (this.clone(), Arc::clone(&changed));
            async move {
                loop {
                    changed.notified().await;
                    let Some(this) = this.upgrade() else { return };
                    this.inspect(|_, _| Vec::<()>::new()).await;
                }
            }
        });
    }

    /// Reads from every shard that is loaded here, without waiting for the state log.
    pub(crate) async fn inspect<T: Send + 'static>(
        &self,
        read: impl Fn(&Groups, &Context<'_>) -> Vec<T> + Clone + Send + 'static,
    ) -> Vec<T> {
        let read = move |shard: &mut Shard<GroupMachine>| {
            shard
                .transition(|groups, cx| read(groups, cx))
                .unwrap_or_default()
        };
        self.inspect_shards(read).await
    }
}

fn durable<T: Send + 'static>(
    step: impl FnOnce(&mut Groups, &mut Context<'_>) -> T + Send + 'static,
) -> (Job<GroupMachine>, oneshot::Receiver<T>) {
    let (reply, response) = oneshot::channel();
    let job = |shard: &mut Shard<GroupMachine>| {
        if let Some(output) = shard.transition(step) {
            shard.respond(reply, output);
        }
    };
    (Box::new(job), response)
}
