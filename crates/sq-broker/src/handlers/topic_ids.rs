//! Names the topics of a write or an offset request that has only their ids (KIP-516).
//!
//! 1. The **connection** fills in the name of each known id. An unknown id keeps the empty name.
//! 2. The **authorizer** applies ACLs to the names, and lets an empty one pass.
//! 3. The **handler** looks each name up, and takes the topic only if it still has that id.
//! 4. A topic without a name gets `UNKNOWN_TOPIC_ID` in the response.
//!
//! So a request reaches neither a recreated topic, nor one that appeared after its ACLs were checked.

use kafka_protocol::messages::TopicName;
use sq_meta::TopicId;
use sq_protocol::table::AnyRequest as R;
use sq_protocol::txn_commit::TxnOffsetCommitRequest;
use uuid::Uuid;

use super::text;
use crate::topics::{TopicMap, Topics};

/// Step 1, for a request in a version with topic ids.
pub(crate) async fn resolve(topics: &Topics, request: &mut R) {
    let is_complete = fill_names(&topics.current(), request);
    // A coordinator may learn of a new topic after its consumers, and some give up on the error. Producers retry.
    if !is_complete && !matches!(request, R::Produce(_)) {
        Box::pin(topics.catch_up()).await;
        fill_names(&topics.current(), request);
    }
}

/// Whether a write is for a topic that has lost its name since the [return](TopicMap::last_return) `seen`.
/// A write has no leader epoch, so only a closed connection makes its producer look the name up again.
pub(crate) fn writes_to_displaced(topics: &Topics, request: &R, seen: u64) -> bool {
    let R::Produce(request) = request else {
        return false;
    };
    let current = topics.current();
    let mut ids = request
        .topic_data
        .iter()
        .map(|t| TopicId::from_uuid(t.topic_id));
    current.last_return > seen
        && ids.any(|id| current.by_id(id).is_some_and(|t| t.is_renamed_after(seen)))
}

/// Returns whether every id is known.
fn fill_names(current: &TopicMap, request: &mut R) -> bool {
    let mut is_complete = true;
    let mut name = |id| {
        let name = name_of(current, id);
        is_complete &= name.is_some();
        TopicName(name.map_or_default(text))
    };
    match request {
        R::Produce(request) => {
            for topic in &mut request.topic_data {
                topic.name = name(topic.topic_id);
            }
        }
        R::OffsetCommit(commit) | R::TxnOffsetCommit(TxnOffsetCommitRequest { commit, .. }) => {
            for topic in &mut commit.topics {
                topic.name = name(topic.topic_id);
            }
        }
        R::OffsetFetch(request) => {
            let groups = request.groups.iter_mut();
            for topic in groups.flat_map(|group| group.topics.iter_mut().flatten()) {
                topic.name = name(topic.topic_id);
            }
        }
        // A fetch session keeps the ids, so `Fetch` looks them up itself.
        _ => {}
    }
    is_complete
}

fn name_of(current: &TopicMap, id: Uuid) -> Option<&str> {
    Some(
        current
            .readable_by_id(TopicId::from_uuid(id))?
            .client_name(),
    )
}
