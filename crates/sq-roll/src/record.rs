//! The record of one roll.

use std::time::Duration;

use sq_storage::TopicName;

use crate::{SegmentId, Trigger};

/// The time and segment size at one step of a roll.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Mark {
    /// The time, by [`Node::now`](crate::Node::now).
    pub at: Duration,
    /// The active segment's size.
    pub bytes: u64,
}

/// The timeline and cost of one roll.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RollRecord {
    /// The topic.
    pub topic: TopicName,
    /// The partition.
    pub partition: u32,
    /// The segment that ended.
    pub from: SegmentId,
    /// The successor.
    pub to: SegmentId,
    /// The old segment's exclusive end offset.
    pub end: u64,
    /// The cause of the roll.
    pub trigger: Trigger,
    /// When the soft mark was passed, or another trigger fired.
    pub soft_mark: Mark,
    /// When the successor was requested.
    pub request: Mark,
    /// When the successor became ready.
    pub ready: Mark,
    /// When appends switched to the successor.
    pub switch: Mark,
    /// The switch time in milliseconds since the Unix epoch.
    pub switch_wall_ms: u64,
    /// When the seal was committed; `None` if another roll came first.
    pub sealed: Option<Mark>,
    /// Bytes written past the old segment's cap.
    pub overrun_bytes: u64,
    /// How long appends waited for this roll.
    pub waited: Duration,
    /// From the old segment's last acknowledgement to the new segment's first. `None` if there was no earlier one, or
    /// no later one before the next roll.
    pub producer_gap: Option<Duration>,
    /// From the old segment's last acknowledgement until the next record was readable.
    pub tail_gap: Option<Duration>,
    /// The median of the last 64 intervals between acknowledgements, excluding those across a roll.
    pub usual_gap: Option<Duration>,
}

impl RollRecord {
    /// The time from request to ready.
    pub fn prepared_in(&self) -> Duration {
        self.ready.at.saturating_sub(self.request.at)
    }

    /// Logs the record.
    pub(crate) fn trace(&self) {
        let micros = |gap: Option<Duration>| gap.map(|gap| gap.as_micros());
        tracing::info!(topic = self.topic.as_str(),
            partition = self.partition,
            from = %self.from,
            to = %self.to,
            end = self.end,
            trigger = ?self.trigger,
            prepare_us = self.prepared_in().as_micros(),
            overrun_bytes = self.overrun_bytes,
            waited_us = self.waited.as_micros(),
            producer_gap_us = micros(self.producer_gap),
            tail_gap_us = micros(self.tail_gap),
            usual_gap_us = micros(self.usual_gap),
            "rolled"
        );
    }
}
