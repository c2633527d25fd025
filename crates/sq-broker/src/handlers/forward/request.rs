//! The requests that can be forwarded, and their handlers.

use std::sync::Arc;

use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use kafka_protocol::messages as kafka;
use kafka_protocol::protocol::StrBytes;
use sq_protocol::table::AnyResponse;
use sq_protocol::txn_commit::TxnOffsetCommitRequest;
use sq_security::Principal;
use sq_util::budget::MemoryPermit;

use crate::broker::Broker;
use crate::coordinator::ShardRoute;
use crate::coordinator::forwarding::ClientKind;
use crate::handlers::group;
use crate::handlers::transaction::{self, offsets};

/// Shared with its handler, so that no copy is needed to forward it after a refusal.
pub(crate) enum Body {
    AddPartitions(Arc<kafka::AddPartitionsToTxnRequest>),
    AddOffsets(Arc<kafka::AddOffsetsToTxnRequest>),
    End(Arc<kafka::EndTxnRequest>),
    CommitInTransaction(Arc<TxnOffsetCommitRequest>),
    Commit(Arc<kafka::OffsetCommitRequest>),
}

impl Body {
    pub(super) fn client(&self) -> ClientKind {
        match self {
            Self::Commit(_) => ClientKind::Consumer,
            _ => ClientKind::Producer,
        }
    }
}

/// A request that has been authorized, with what its handler needs of its connection.
pub(super) struct Request {
    pub(super) body: Body,
    pub(super) version: i16,
    pub(super) user: Principal,
    pub(super) client_id: StrBytes,
    pub(super) continues_commits: bool,
}

impl Request {
    /// Its shard in a cluster, and a hash of its client's identity.
    pub(super) fn route<'a>(&self, broker: &'a Broker) -> Option<(&'a ShardRoute, u32)> {
        let hash = |id: &str| crc32c::crc32c(id.as_bytes());
        let of_transaction = |id: &str| Some((broker.transactions.route(id)?, hash(id)));
        let of_group = |id: &str, client: &str| {
            let client = crc32c::crc32c_append(hash(id), client.as_bytes());
            Some((broker.coordinator.route(id)?, client))
        };
        broker.cluster()?;
        match &self.body {
            Body::AddPartitions(r) => of_transaction(&r.v3_and_below_transactional_id),
            Body::AddOffsets(r) => of_transaction(&r.transactional_id),
            Body::End(r) => of_transaction(&r.transactional_id),
            Body::CommitInTransaction(r) => of_group(&r.commit.group_id, &r.transactional_id),
            Body::Commit(r) => of_group(&r.group_id, &r.member_id),
        }
    }

    /// Queues a commit on this broker's shard at once. The other requests run when the result is awaited.
    pub(super) async fn start(
        &self,
        broker: &Arc<Broker>,
        memory: MemoryPermit,
    ) -> BoxFuture<'static, AnyResponse> {
        let (broker, user, version) = (Arc::clone(broker), self.user.clone(), self.version);
        macro_rules! later {
            ($request:ident, $handler:expr) => {{
                let $request = Arc::clone($request);
                Box::pin(async move {
                    let _held = memory;
                    $handler.await.into()
                })
            }};
        }
        match &self.body {
            Body::AddPartitions(r) => later!(r, transaction::add_partitions(&broker, version, &r)),
            Body::AddOffsets(r) => later!(r, transaction::add_offsets(&broker, version, &r)),
            Body::End(r) => later!(r, transaction::end(&broker, &user, version, &r)),
            Body::CommitInTransaction(r) => later!(r, offsets::commit(&broker, &user, version, &r)),
            Body::Commit(r) => {
                let committer = group::committer(&self.client_id, self.continues_commits, r);
                let (groups, request) = (&broker.coordinator, Arc::clone(r));
                let queued =
                    group::offset_commit(groups, (&user, committer), version, request, memory);
                queued.await.map(AnyResponse::from).boxed()
            }
        }
    }
}
