//! Routes peer requests and cluster changes to the running logs.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use prost::Message;
use sq_meta::{BrokerId, PartitionId, SegmentId};

use super::services::Handlers;
use crate::context::Context;
use crate::log::ReplicatedLog;
use crate::model::messages::{Amount, Call, ReplicaError, Request, Response};
use crate::model::segment::SegmentKey;
use crate::peer::Handler;
use crate::replica::Reply;
use crate::replica::driver::Driver;

/// How often timed conditions, such as a suspicion, are re-evaluated.
const HEALTH_INTERVAL: Duration = Duration::from_millis(250);

/// Bytes per second below which a partition counts as idle.
const BUSY_RATE: u64 = 1024;

#[derive(Debug, Default)]
pub(super) struct Registry(Mutex<BTreeMap<PartitionId, ReplicatedLog>>);

impl Registry {
    pub(super) fn get(&self, id: PartitionId) -> Option<ReplicatedLog> {
        self.0.lock().get(&id).cloned()
    }

    pub(super) fn get_or_start(
        &self,
        id: PartitionId,
        start: impl FnOnce() -> ReplicatedLog,
    ) -> ReplicatedLog {
        self.0.lock().entry(id).or_insert_with(start).clone()
    }

    pub(super) fn remove(&self, id: PartitionId) {
        self.0.lock().remove(&id);
    }

    pub(super) fn handler(
        self: &Arc<Self>,
        context: &Arc<Context>,
        handlers: Handlers,
        balancing: Balancing,
    ) -> Arc<dyn Handler> {
        Arc::new(Service {
            balancing,
            logs: Arc::downgrade(self),
            handlers,
            context: Arc::downgrade(context),
            store: Arc::clone(&context.store),
        })
    }

    /// The rates of the busy partitions that this broker leads.
    pub(super) fn rates(&self) -> Vec<Amount> {
        let logs = self.0.lock();
        let rates = logs.iter().filter_map(|(id, log)| {
            Some(Amount {
                key: SegmentKey::new(*id, 0, SegmentId(0)),
                value: log.bytes_per_second().filter(|rate| *rate >= BUSY_RATE)?,
            })
        });
        rates.collect()
    }

    /// The number of partitions that this broker has yet to roll off a stopping one.
    fn dependents(&self, stopping: BrokerId) -> u64 {
        let logs = self.0.lock();
        logs.values().filter(|log| log.depends_on(stopping)).count() as u64
    }

    /// Wakes a log when its metadata changes, and all logs when a broker's health does.
    pub(super) async fn follow(self: Arc<Self>, context: Arc<Context>) {
        let (mut metadata, mut liveness) = (context.cluster.watch(), context.cluster.liveness());
        let mut health = context.health.subscribe();
        let mut revision = None;
        loop {
            context.refresh_health();
            revision = Some(self.wake_changed(&context, revision));
            tokio::select! {
                biased;
                Ok(()) = health.changed() => self.0.lock().values().for_each(ReplicatedLog::wake),
                Ok(()) = liveness.changed() => {}
                Ok(()) = metadata.changed() => {}
                () = context.clock.sleep(HEALTH_INTERVAL) => {}
            }
        }
    }

    /// Applies the changes after revision `since`, and returns the current one.
    fn wake_changed(&self, context: &Context, since: Option<u64>) -> u64 {
        // Read under the lock, so that the state is at least as new as every registered log.
        let mut logs = self.0.lock();
        let state = context.cluster.applied();
        context.work.follow(&state);
        let changed: Vec<_> = match since.and_then(|since| state.changes_since(since)) {
            Some(changes) => changes.partitions().collect(),
            None => logs.keys().copied().collect(),
        };
        for id in changed {
            logs.get(&id).inspect(|log| log.wake());
            if state.partition(id).is_none() {
                logs.remove(&id);
            }
        }
        state.revision()
    }
}

/// Answers the balancer's calls.
pub(super) type Balancing = Box<dyn Fn(SegmentKey, &Call) -> Option<Reply> + Send + Sync>;

struct Service {
    balancing: Balancing,
    handlers: Handlers,
    logs: Weak<Registry>,
    context: Weak<Context>,
    store: Arc<Driver>,
}

impl Service {
    fn dispatch(
        &self,
        from: BrokerId,
        Request { key, call }: Request,
    ) -> Result<Reply, ReplicaError> {
        let call = call.ok_or_else(|| ReplicaError::unavailable("unknown replication request"))?;
        if let Some(reply) = (self.balancing)(key, &call) {
            return Ok(reply);
        }
        let any_log = || self.logs.upgrade()?.get(key.partition());
        let log = || any_log().filter(|log| log.status().epoch == key.epoch);
        let closed = ReplicaError::Closed(());
        match call {
            Call::Transfer(to) if let Some(log) = log() => log.transfer(BrokerId(to)),
            Call::Roll(()) if let Some(log) = log() => log.roll(key.id),
            // This broker's metadata may be behind.
            Call::Offer(offer) => {
                return Ok(Box::pin(any_log().ok_or(closed)?.accept(key.epoch, offer)));
            }
            Call::TakeOver(take_over) => {
                let log = any_log().ok_or(closed)?;
                return Ok(Box::pin(log.take_over(key.epoch, take_over)));
            }
            Call::Forward(forward) => {
                return Ok(Box::pin(log().ok_or(closed)?.append_forwarded(forward)));
            }
            Call::Dependents(()) => {
                let response = Response {
                    dependents: self.logs.upgrade().ok_or(closed)?.dependents(from),
                    ..Response::default()
                };
                return Ok(Box::pin(async { Ok(response) }));
            }
            _ => {}
        }
        Ok(self.store.call(from, key, call))
    }
}

impl Handler for Service {
    fn handle(&self, from: BrokerId, request: Bytes) -> BoxFuture<'static, Vec<Bytes>> {
        if let Some(response) = self.handlers.handle(from, &request) {
            return response;
        }
        let reply = match Request::decode(request) {
            Ok(request) => self.dispatch(from, request),
            Err(error) => Err(ReplicaError::unavailable(error)),
        };
        let context = Weak::clone(&self.context);
        Box::pin(async move {
            let response = async { reply?.await }.await;
            let report = context.upgrade().map(|context| context.own_report());
            vec![Response::encode_result(response, report)]
        })
    }
}
