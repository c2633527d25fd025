//! The other brokers. A standalone broker is a cluster of one, which it controls.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use sq_macros::boxed;
use sq_meta::{BrokerId, PartitionId};
use sq_replication::membership::{Cluster, Liveness};
use sq_replication::{Replicator, Service, Unanswered};

use super::{MetaError, Metadata};

impl Metadata {
    pub fn is_clustered(&self) -> bool {
        self.cluster().is_some()
    }

    /// The controller, as far as this broker knows.
    pub fn controller(&self) -> Option<BrokerId> {
        self.cluster()
            .map_or(Some(self.broker()), Cluster::controller)
    }

    pub fn is_controller(&self) -> bool {
        self.controller() == Some(self.broker())
    }

    pub fn liveness(&self) -> Arc<Liveness> {
        let alone = || {
            Liveness {
                alive: [self.broker()].into(),
                in_session: true,
                ..Liveness::default()
            }
            .into()
        };
        self.cluster()
            .map_or_else(alone, |cluster| cluster.liveness().borrow().clone())
    }

    /// Waits for the changes that other brokers have committed.
    pub async fn await_committed(&self) -> Result<(), MetaError> {
        if self.is_clustered() {
            self.settle().await
        } else {
            Ok(())
        }
    }

    /// Reads from the cluster. A standalone broker gets the default.
    pub fn of_cluster<T: Default>(&self, read: impl FnOnce(&Cluster) -> T) -> T {
        self.cluster().map_or_default(read)
    }

    /// Reads from the replication service. A standalone broker gets the default.
    pub fn of_replicas<T: Default>(&self, read: impl FnOnce(&Replicator) -> T) -> T {
        self.replicator().map_or_default(|all| read(all))
    }

    /// The bytes of this broker's replicas that clients can read. `None` for a standalone broker, whose logs know theirs.
    #[boxed]
    pub async fn replica_sizes(&self) -> Option<BTreeMap<PartitionId, u64>> {
        Some(self.replicator()?.visible_sizes().await)
    }

    /// Answers the other brokers' calls until `owner` is dropped.
    pub fn serve<T: Send + Sync + 'static, Q, A>(
        &self,
        service: &'static Service<Q, A>,
        owner: &Arc<T>,
        respond: fn(Arc<T>, BrokerId, Q) -> BoxFuture<'static, Option<A>>,
    ) {
        self.of_replicas(|all| all.services().serve(service, owner, respond));
    }

    /// Calls another broker, and waits for at most `timeout`.
    pub async fn call<Q, A>(
        &self,
        service: &Service<Q, A>,
        to: BrokerId,
        request: &Q,
        timeout: Duration,
    ) -> Result<A, Unanswered> {
        let services = self.replicator().ok_or(Unanswered::Silent)?.services();
        services.call(service, to, request, timeout).await
    }
}
