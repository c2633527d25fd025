//! The warnings about offsets that partitions have skipped.

use sq_protocol::admin::cluster::ClusterStatus;

use crate::output::{Cell, Format};

/// A line for each of the newest `most` losses, and `more` if there are others.
pub(super) fn warnings(status: &ClusterStatus, most: usize, more: &str) -> Vec<String> {
    let lines = status.possible_losses.iter().take(most).map(|loss| {
        let (topic, partition, offsets) = (&loss.topic, loss.partition, &loss.offsets);
        let time = Cell::time_ms(loss.time_ms).text(Format::Terminal);
        format!("{topic}/{partition} skipped offsets {offsets:?} at {time}; acknowledged records among them may be lost")
    });
    let mut lines: Vec<_> = lines.collect();
    if let others @ 1.. = status.possible_loss_count.saturating_sub(lines.len()) {
        lines.push(format!("other ranges that may be lost: {others}; {more}"));
    }
    lines
}
