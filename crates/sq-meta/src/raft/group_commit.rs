//! The group commit of a sole voter. Raft syncs each entry alone, so the operations that arrive
//! during one sync share the next entry. In a cluster, each broker's proposer forms the batches.

use tokio::sync::mpsc;

use super::{Raft, Response};
use crate::batch::{Pending, next_batch};
use crate::state::operation::Operation;
use crate::state::outcome::Outcome;

/// An error is the reason why the outcome is unknown.
pub(super) type Queued = Pending<Result<Response, String>>;

pub(super) async fn run(raft: Raft, mut queue: mpsc::Receiver<Queued>) {
    while let Some((operations, replies)) = next_batch(&mut queue).await {
        let operation = match <[Operation; 1]>::try_from(operations) {
            Ok([only]) => only,
            Err(several) => Operation::Batch(several),
        };
        let written = raft.client_write(operation.into()).await;
        let results = match written.map(|written| written.data) {
            Ok(Some(Ok(Outcome::Batch(all)))) if replies.len() > 1 => {
                all.into_iter().map(|one| Ok(Some(one))).collect()
            }
            result => vec![result.map_err(|error| error.to_string()); replies.len()],
        };
        for (reply, result) in replies.into_iter().zip(results) {
            let _ = reply.send(result);
        }
    }
}
