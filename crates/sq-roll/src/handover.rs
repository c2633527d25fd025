//! When a leader may give its partition to another one without a failover.

use crate::Roll;

/// The offset at which the metadata's active segment may be sealed, if the leader stops now.
///
/// `None` while an append is in flight, or while the metadata may still list an earlier segment as active.
pub fn handover_end(roll: &Roll) -> Option<u64> {
    let is_settled = roll.committed() == roll.next_offset() && roll.unsealed().is_none();
    is_settled.then(|| roll.committed())
}
