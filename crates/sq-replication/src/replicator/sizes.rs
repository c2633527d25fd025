//! Asks a broker for the sizes of its replicas, in pages that stay far below the limit of a frame.

use std::sync::Arc;
use std::time::Duration;

use sq_meta::BrokerId;
use sq_sim::task::timeout;

use crate::context::Context;
use crate::model::messages::{Amount, Call, Keys, ReplicaError};
use crate::model::segment::SegmentKey;
use crate::replica::Store;

const PAGE_KEYS: usize = 16_384;

/// The sizes of the intact replicas among `keys`.
pub(super) async fn ask(
    context: &Arc<Context>,
    broker: BrokerId,
    keys: &[SegmentKey],
    page_timeout: Duration,
) -> Result<Vec<Amount>, ReplicaError> {
    let mut sizes = Vec::new();
    for page in keys.chunks(PAGE_KEYS) {
        let call = Call::Sizes(Keys {
            keys: page.to_vec(),
        });
        let reply = timeout(
            &*context.clock,
            page_timeout,
            context.call(broker, SegmentKey::default(), &call),
        );
        let silent = || ReplicaError::Unavailable(format!("broker {broker} did not respond"));
        sizes.extend(reply.await.ok_or_else(silent)??.amounts);
    }
    Ok(sizes)
}

pub(super) fn answer(store: &Store, Keys { keys }: Keys) -> Vec<Amount> {
    let amount = |key| store.intact_size(key).map(|value| Amount { key, value });
    let verified = keys.into_iter().filter(|key| !store.is_unverified(*key));
    verified.filter_map(amount).collect()
}

#[cfg(test)]
mod tests {

    use prost::Message;
    use sq_meta::{PartitionId, SegmentId, TopicId};

    use super::*;
    use crate::model::messages::Response;
    use crate::peer::MAX_FRAME_BYTES;

    fn longest(id: usize) -> Amount {
        let partition = PartitionId {
            topic: TopicId::from_random(u128::MAX),
            partition: u32::MAX,
        };
        Amount {
            key: SegmentKey::new(partition, u32::MAX, SegmentId(id as u64)),
            value: u64::MAX,
        }
    }

    #[test]
    fn the_longest_response_fits_a_frame() {
        let response = Response {
            amounts: vec![longest(1)],
            ..Response::default()
        };
        assert!(response.encoded_len() * (PAGE_KEYS + 1) < MAX_FRAME_BYTES);
    }
}
