//! Says how the memory of a request and of its response is charged.
//!
//! Rules:
//! - A read whose response can be far larger than its request is a row here. The server then charges it, and may cancel or
//!   repeat it.

use sq_protocol::admin::command::Size;
use sq_protocol::table::{AnyRequest as R, ApiId};
use sq_util::listing_memory::Listing;

use super::cluster_admin;

/// Whether the handler drops the request long before it responds, and releases its memory then.
pub(crate) const fn releases_request_early(api: ApiId) -> bool {
    matches!(
        api,
        ApiId::Produce | ApiId::Fetch | ApiId::ShareFetch | ApiId::JoinGroup | ApiId::SyncGroup
    )
}

/// `Some` for a read whose response or work can be far larger than the request. The server may
/// cancel it or run it again, and `dispatch` must not build its response before its turn.
pub(crate) fn as_listing(api: ApiId, request: &R) -> Option<Listing> {
    match request {
        R::Metadata(_) | R::OffsetFetch(_) | R::ListOffsets(_) => Some(Listing::Client),
        R::ListPartitionReassignments(_)
        | R::DescribeConfigs(_)
        | R::DescribeRolls(_)
        | R::DescribeTopicPartitions(_)
        | R::DescribeAcls(_)
        | R::DescribeClientQuotas(_)
        | R::ListConfigResources(_)
        | R::DescribeUserScramCredentials(_) => Some(Listing::Admin),
        R::ListTransactions(_)
        | R::DescribeTransactions(_)
        | R::DescribeProducers(_)
        | R::ListGroups(_)
        | R::DescribeGroups(_)
        | R::ConsumerGroupDescribe(_)
        | R::ShareGroupDescribe(_)
        | R::DescribeShareGroupOffsets(_)
        | R::DescribeLogDirs(_) => Some(Listing::AdminInParts(api as i16)),
        R::ClusterAdmin(request) => match cluster_admin::parse(request).ok()?.needs().1 {
            Size::Small => None,
            Size::Large => Some(Listing::Admin),
            Size::LargeInParts => Some(Listing::AdminInParts(api as i16)),
        },
        _ => None,
    }
}
