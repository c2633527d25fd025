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
/// The most sizes in one response. Only an older broker asks for more than a page.
const MAX_SIZES: usize = 2_000_000;

/// The sizes of the intact replicas among `keys`. An older broker adds all its others.
pub(super) async fn ask(
    context: &Arc<Context>,
    broker: BrokerId,
    keys: &[SegmentKey],
    page_timeout: Duration,
) -> Result<Vec<Amount>, ReplicaError> {
    let page = |keys| async move {
        let reply = context.call(broker, SegmentKey::default(), &Call::Sizes(keys));
        let silent = || ReplicaError::Unavailable(format!("broker {broker} did not respond"));
        Ok(timeout(&*context.clock, page_timeout, reply)
            .await
            .ok_or_else(silent)??
            .amounts)
    };
    in_pages(keys, page).await
}

async fn in_pages<R: Future<Output = Result<Vec<Amount>, ReplicaError>>>(
    keys: &[SegmentKey],
    call: impl Fn(Keys) -> R,
) -> Result<Vec<Amount>, ReplicaError> {
    let mut sizes = Vec::new();
    for page in keys.chunks(PAGE_KEYS) {
        let answer = call(Keys {
            keys: page.to_vec(),
        })
        .await?;
        // An older broker has told all that it has.
        if answer.len() > page.len() {
            return Ok(answer);
        }
        sizes.extend(answer);
    }
    Ok(sizes)
}

pub(super) fn answer(store: &Store, Keys { keys }: Keys) -> Result<Vec<Amount>, ReplicaError> {
    let keys = if keys.is_empty() { store.keys() } else { keys };
    if keys.len() > MAX_SIZES {
        return Err(ReplicaError::unavailable(
            "too many replicas to list in one response; upgrade the broker that asks",
        ));
    }
    let amount = |key| store.intact_size(key).map(|value| Amount { key, value });
    let verified = keys.into_iter().filter(|key| !store.is_unverified(*key));
    Ok(verified.filter_map(amount).collect())
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;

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
        assert!(response.encoded_len() * (MAX_SIZES + 1) < MAX_FRAME_BYTES);
    }

    #[tokio::test]
    async fn sizes_come_in_pages_or_at_once_from_an_older_broker() {
        let all: Vec<_> = (0..=PAGE_KEYS).map(longest).collect();
        let keys: Vec<_> = all.iter().map(|amount| amount.key).collect();
        for (is_older, expected) in [(false, vec![PAGE_KEYS, 1]), (true, vec![PAGE_KEYS])] {
            let pages = RefCell::new(Vec::new());
            let broker = |page: Keys| {
                pages.borrow_mut().push(page.keys.len());
                // An older broker decodes the request as an empty message.
                <()>::decode(&*page.encode_to_vec()).unwrap();
                let named = if is_older { keys.clone() } else { page.keys };
                let amount = |key| Amount {
                    key,
                    value: u64::MAX,
                };
                std::future::ready(Ok(named.into_iter().map(amount).collect()))
            };
            assert_eq!(in_pages(&keys, broker).await.unwrap(), all);
            assert_eq!(pages.into_inner(), expected);
        }
    }
}
