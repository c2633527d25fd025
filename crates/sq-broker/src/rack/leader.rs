//! Tells followers what they may serve.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures_util::future::{BoxFuture, OptionFuture};
use parking_lot::Mutex;
use sq_meta::{BrokerId, PartitionId};
use sq_partition::follower::Readable;
use sq_partition::{Partition, Wakeups, Watch};
use sq_replication::Replicator;
use sq_sim::task::{Boxed, restarting, timeout};
use sq_sim::{Clock, Instant};

use super::messages::{Answer, Call, OutcomesQuery, POLL_TIME, SERVICE, Update};
use crate::topics::Topics;

/// A subscription that is not polled ends after one to two of these.
const EXPIRY_INTERVAL: Duration = Duration::from_secs(10);

pub(super) struct Leader {
    topics: Weak<Topics>,
    clock: Arc<dyn Clock>,
    subscribers: Mutex<BTreeMap<BrokerId, Subscriber>>,
}

struct Subscriber {
    number: u64,
    has_polled: bool,
    subscription: Arc<tokio::sync::Mutex<Subscription>>,
}

struct Subscription {
    entries: Vec<Entry>,
    wakeups: Arc<Wakeups>,
    /// When all entries were last visited. A lapsed lease, a new log start or a new topic wakes nobody.
    visited_at: Option<Instant>,
}

struct Entry {
    id: PartitionId,
    watched: Option<(Partition, Watch)>,
    sent: Option<Readable>,
}

impl Leader {
    /// Answers other brokers for as long as the result runs.
    pub(super) fn serve(
        topics: &Arc<Topics>,
        replicator: &Replicator,
        clock: &Arc<dyn Clock>,
    ) -> Boxed<'static> {
        let leader = Arc::new(Self {
            topics: Arc::downgrade(topics),
            clock: Arc::clone(clock),
            subscribers: Mutex::default(),
        });
        replicator
            .services()
            .serve(&SERVICE, &leader, |leader, from, call| {
                Box::pin(OptionFuture::from(leader.handle(from, &call)))
            });
        restarting(clock, "rack_leader", move || {
            Arc::clone(&leader).expire_subscribers()
        })
    }

    async fn expire_subscribers(self: Arc<Self>) {
        loop {
            self.clock.sleep(EXPIRY_INTERVAL).await;
            let mut subscribers = self.subscribers.lock();
            subscribers.retain(|_, each| std::mem::take(&mut each.has_polled));
        }
    }

    fn partition(&self, id: PartitionId) -> Option<Partition> {
        let topics = self.topics.upgrade()?.current();
        topics
            .by_id(id.topic)?
            .partition(id.partition.cast_signed())
            .cloned()
    }

    /// Starts or finds the subscription before it returns, so that calls take effect in their order.
    fn handle(self: Arc<Self>, from: BrokerId, call: &Call) -> Option<BoxFuture<'static, Answer>> {
        if let Some(OutcomesQuery {
            partition,
            from,
            end,
        }) = call.outcomes
        {
            let answer = Answer {
                outcomes: self.partition(partition.into())?.outcomes(&(from..end)),
                ..Answer::default()
            };
            return Some(Box::pin(async { answer }));
        }
        let mut subscribers = self.subscribers.lock();
        if !call.partitions.is_empty() {
            subscribers.insert(from, Subscriber::new(call));
        }
        let subscriber = subscribers
            .get_mut(&from)
            .filter(|s| s.number == call.subscription)?;
        subscriber.has_polled = true;
        let subscription = Arc::clone(&subscriber.subscription);
        drop(subscribers);
        Some(Box::pin(async move {
            Answer {
                is_subscribed: true,
                updates: self.poll(&mut *subscription.lock().await).await,
                outcomes: None,
            }
        }))
    }

    /// Waits for changes. The first poll returns at once, with the partitions that this broker leads.
    async fn poll(&self, subscription: &mut Subscription) -> Vec<Update> {
        loop {
            let (now, wakeups) = (self.clock.now(), Arc::clone(&subscription.wakeups));
            let due = subscription.visited_at.map_or(now, |at| at + POLL_TIME);
            let mut changed: Vec<_> = wakeups.take().into_iter().collect();
            if now >= due {
                subscription.visited_at = Some(now);
                changed = (0..subscription.entries.len()).collect();
            }
            let updates = changed.into_iter().filter_map(|position| {
                self.update(subscription.entries.get_mut(position)?, position, &wakeups)
            });
            let updates: Vec<_> = updates.collect();
            if now >= due || !updates.is_empty() {
                return updates;
            }
            timeout(&*self.clock, due - now, wakeups.wait()).await;
        }
    }

    fn update(&self, entry: &mut Entry, position: usize, wakeups: &Arc<Wakeups>) -> Option<Update> {
        if entry.watched.is_none() {
            let partition = self.partition(entry.id)?;
            entry.watched = Some((partition.clone(), partition.watch(wakeups, position)));
        }
        let readable = entry.watched.as_ref()?.0.readable_by_followers();
        (readable != entry.sent).then(|| {
            entry.sent.clone_from(&readable);
            Update {
                position: position as u64,
                readable,
            }
        })
    }
}

impl Subscriber {
    fn new(call: &Call) -> Self {
        let entries = call.partitions.iter().map(|id| Entry {
            id: (*id).into(),
            watched: None,
            sent: None,
        });
        let subscription = Subscription {
            entries: entries.collect(),
            wakeups: Arc::default(),
            visited_at: None,
        };
        Self {
            number: call.subscription,
            has_polled: true,
            subscription: Arc::new(subscription.into()),
        }
    }
}
