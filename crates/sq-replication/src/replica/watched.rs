//! Reports the replica store's writes to the stall watchdog.

use std::sync::Arc;

use sq_meta::BrokerId;

use super::{Replicas, Reply};
use crate::membership::stall::Writes;
use crate::model::messages::Call;
use crate::model::segment::SegmentKey;

#[derive(Debug)]
pub(crate) struct Watched {
    pub(crate) store: Arc<dyn Replicas>,
    pub(crate) writes: Arc<Writes>,
}

impl Replicas for Watched {
    fn call(self: Arc<Self>, from: BrokerId, key: SegmentKey, call: Call) -> Reply {
        let is_write = match &call {
            Call::Append(append) => !append.entries.is_empty(),
            Call::Prepare(prepare) => prepare.segment_bytes.is_some(),
            _ => false,
        };
        let reply = Arc::clone(&self.store).call(from, key, call);
        if !is_write {
            return reply;
        }
        let write = self.writes.begin();
        Box::pin(async move { reply.await.inspect(|_| write.complete()) })
    }
}
