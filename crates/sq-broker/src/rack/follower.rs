//! Keeps the partitions that consumers read from this broker up with their leaders.

use std::collections::BTreeMap;
use std::fmt;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use parking_lot::Mutex;
use sq_meta::{BrokerId, PartitionId};
use sq_partition::Partition;
use sq_partition::follower::{Outcomes, Readable};
use sq_replication::Replicator;
use sq_sim::task::{Boxed, Restarts, boxed, job, timeout};
use sq_sim::{Clock, Instant};
use tokio::sync::{Notify, mpsc, watch};

use super::messages::{Answer, Call, OutcomesQuery, POLL_TIME, SERVICE};

const TASK: &str = "rack_follower";

/// How long a fetch waits for a leader. Its other partitions wait too.
const ANSWER_TIME: Duration = Duration::from_secs(1);
/// A new partition renews the whole subscription, so those that arrive together are taken together.
const RENEWAL_PAUSE: Duration = Duration::from_millis(50);
const RETRY_PAUSE: Duration = Duration::from_millis(250);
/// A partition is dropped after one to two of these without a read. No fetch waits as long.
const EXPIRY_INTERVAL: Duration = Duration::from_mins(6);

pub(crate) struct Follower {
    replicator: Arc<Replicator>,
    clock: Arc<dyn Clock>,
    state: Mutex<State>,
    /// Signals the first answer of a subscription, or its failure.
    answered: watch::Sender<()>,
    new_links: mpsc::UnboundedSender<(BrokerId, Arc<Notify>)>,
}

struct State {
    wanted: BTreeMap<PartitionId, Wanted>,
    /// Makes the link to a leader renew its subscription.
    links: BTreeMap<BrokerId, Arc<Notify>>,
}

struct Wanted {
    partition: Partition,
    leader: BrokerId,
    read_at: Instant,
    /// Until when fetches wait for the leader's first answer.
    awaited_until: Option<Instant>,
}

impl fmt::Debug for Follower {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Follower").finish_non_exhaustive()
    }
}

impl Follower {
    /// Also returns the task that talks to the leaders.
    pub(super) fn new(
        replicator: &Arc<Replicator>,
        clock: &Arc<dyn Clock>,
    ) -> (Arc<Self>, Boxed<'static>) {
        let (new_links, mut requested) = mpsc::unbounded_channel();
        let follower = Arc::new(Self {
            replicator: Arc::clone(replicator),
            clock: Arc::clone(clock),
            state: Mutex::new(State {
                wanted: BTreeMap::new(),
                links: BTreeMap::new(),
            }),
            answered: watch::Sender::default(),
            new_links,
        });
        let handle = Arc::clone(&follower);
        let task = job(&**clock, TASK, async move {
            let mut links = FuturesUnordered::new();
            loop {
                tokio::select! {
                    biased;
                    Some((leader, renew)) = requested.recv() => links.push(follower.keep_link(leader, renew)),
                    Some(()) = links.next() => {}
                }
            }
        });
        (handle, task)
    }

    /// Follows those of `partitions` that other brokers lead, and waits for the new ones' leaders.
    pub(crate) async fn want(&self, partitions: Vec<(PartitionId, &Partition)>) {
        let mut answered = self.answered.subscribe();
        let mut awaited = self.add(partitions);
        while !awaited.is_empty() {
            let until = {
                let state = self.state.lock();
                let until = |id: &PartitionId| state.wanted.get(id)?.awaited_until;
                awaited.retain(|id| until(id).is_some());
                awaited.iter().filter_map(until).max()
            };
            let left = until.map(|until| until.saturating_duration_since(self.clock.now()));
            let Some(left) = left.filter(|left| !left.is_zero()) else {
                return;
            };
            timeout(&*self.clock, left, answered.changed()).await;
        }
    }

    /// Returns the partitions whose leaders have not answered yet.
    fn add(&self, partitions: Vec<(PartitionId, &Partition)>) -> Vec<PartitionId> {
        let (cluster, now) = (self.replicator.cluster(), self.clock.now());
        let (metadata, mut state) = (cluster.applied(), self.state.lock());
        let awaited = partitions.into_iter().filter_map(|(id, partition)| {
            let leader = Some(metadata.partition(id)?.leader).filter(|id| *id != cluster.id())?;
            if let Some(wanted) = state.wanted.get_mut(&id).filter(|w| w.leader == leader) {
                wanted.read_at = now;
                return wanted.awaited_until.map(|_| id);
            }
            let wanted = Wanted {
                partition: partition.clone(),
                leader,
                read_at: now,
                awaited_until: Some(now + ANSWER_TIME),
            };
            state.wanted.insert(id, wanted);
            self.renew(&mut state, leader);
            Some(id)
        });
        awaited.collect()
    }

    fn renew(&self, state: &mut State, leader: BrokerId) {
        let link = state.links.entry(leader).or_insert_with(|| {
            let renew = Arc::new(Notify::new());
            // An error means that the broker is stopping.
            let _ = self.new_links.send((leader, Arc::clone(&renew)));
            renew
        });
        link.notify_one();
    }

    /// Asks the leader for the aborted transactions that overlap `offsets`.
    pub(crate) async fn outcomes(&self, id: PartitionId, offsets: Range<u64>) -> Option<Outcomes> {
        let leader = self.state.lock().wanted.get(&id)?.leader;
        let query = OutcomesQuery {
            partition: id.into(),
            from: offsets.start,
            end: offsets.end,
        };
        let call = Call {
            outcomes: Some(query),
            ..Call::default()
        };
        let answer = self.call(leader, &call, ANSWER_TIME).await;
        if answer.is_none() {
            // Otherwise a fetch would wait as long for each of the leader's partitions.
            self.suspend(leader);
        }
        answer?.outcomes
    }

    /// Sends the consumers of a leader's partitions back to it, until a new subscription is answered.
    fn suspend(&self, leader: BrokerId) {
        let mut state = self.state.lock();
        let led = state.wanted.values().filter(|w| w.leader == leader);
        led.for_each(|wanted| wanted.partition.follow(None));
        self.renew(&mut state, leader);
    }

    async fn call(&self, leader: BrokerId, call: &Call, limit: Duration) -> Option<Answer> {
        let services = self.replicator.services();
        services.call(&SERVICE, leader, call, limit).await.ok()
    }

    async fn keep_link(&self, leader: BrokerId, renew: Arc<Notify>) {
        let mut restarts = Restarts::new(&self.clock, TASK);
        while restarts
            .run(boxed(self.link(leader, &renew)))
            .await
            .is_none()
        {
            self.suspend(leader);
        }
    }

    /// Keeps a subscription to one leader. A lost answer starts a new one, which sends everything again.
    async fn link(&self, leader: BrokerId, renew: &Notify) {
        for subscription in 1.. {
            let ids = self.in_use(leader);
            if ids.is_empty() {
                renew.notified().await;
                continue;
            }
            let mut call = Call {
                subscription,
                partitions: ids.iter().map(|id| (*id).into()).collect(),
                outcomes: None,
            };
            let first = self.poll(leader, &call, &ids).await;
            let mut all: BTreeMap<_, _> = ids.iter().map(|id| (*id, None)).collect();
            let has_failed = first.map(|updates| all.extend(updates)).is_none();
            self.apply(leader, all);
            self.answered.send_replace(());
            if has_failed {
                self.clock.sleep(RETRY_PAUSE).await;
                continue;
            }
            call.partitions.clear();
            let polling = async {
                while let Some(updates) = self.poll(leader, &call, &ids).await {
                    self.apply(leader, updates);
                }
            };
            let pause = self.clock.sleep(RENEWAL_PAUSE);
            let renewal = async {
                pause.await;
                timeout(&*self.clock, EXPIRY_INTERVAL, renew.notified()).await;
            };
            tokio::select! {
                biased;
                () = renewal => {}
                () = polling => self.clock.sleep(RENEWAL_PAUSE).await,
            }
        }
    }

    /// The partitions to ask `leader` about. Drops those that no consumer reads, or that it no longer leads.
    fn in_use(&self, leader: BrokerId) -> Vec<PartitionId> {
        let (metadata, now) = (self.replicator.cluster().state(), self.clock.now());
        let mut ids = Vec::new();
        self.state.lock().wanted.retain(|id, wanted| {
            if wanted.leader != leader {
                return true;
            }
            let leads = metadata.partition(*id).is_some_and(|p| p.leader == leader);
            let is_used = leads && now < wanted.read_at + EXPIRY_INTERVAL;
            if is_used {
                ids.push(*id);
            } else {
                wanted.partition.follow(None);
            }
            is_used
        });
        ids
    }

    async fn poll(
        &self,
        leader: BrokerId,
        call: &Call,
        ids: &[PartitionId],
    ) -> Option<Vec<(PartitionId, Option<Readable>)>> {
        let answer = self.call(leader, call, POLL_TIME + ANSWER_TIME).await;
        let updates = answer.filter(|answer| answer.is_subscribed)?.updates;
        let updates = updates.into_iter().map(|update| {
            let id = ids.get(usize::try_from(update.position).ok()?)?;
            Some((*id, update.readable))
        });
        updates.collect()
    }

    fn apply(
        &self,
        leader: BrokerId,
        updates: impl IntoIterator<Item = (PartitionId, Option<Readable>)>,
    ) {
        let mut state = self.state.lock();
        for (id, readable) in updates {
            if let Some(wanted) = state.wanted.get_mut(&id).filter(|w| w.leader == leader) {
                wanted.awaited_until = None;
                wanted.partition.follow(readable);
            }
        }
    }
}
