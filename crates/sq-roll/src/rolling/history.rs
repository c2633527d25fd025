//! Roll measurements and the recent roll records.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use sq_storage::TopicName;

use crate::record::{Mark, RollRecord};
use crate::{Node, SegmentId, Switch};

/// Builds [`RollRecord`]s for a custom driver of [`Roll`](crate::Roll), and publishes them on the
/// [`Node`].
///
/// A record is complete once the old segment is sealed and the successor's first record is acknowledged
/// and readable, or at the next switch.
#[derive(Debug)]
pub struct RollHistory {
    node: Node,
    topic: TopicName,
    partition: u32,
    /// The maximum number of records kept.
    most: usize,
    kept: VecDeque<Arc<RollRecord>>,
    draft: Draft,
    finishing: Option<Finishing>,
    last_ack: Option<Duration>,
    gaps: Gaps,
}

/// Measurements so far for the active segment's roll.
#[derive(Clone, Copy, Debug, Default)]
struct Draft {
    soft_mark: Option<Mark>,
    request: Option<Mark>,
    ready: Option<Mark>,
    /// How long appends waited for the successor.
    waited: Duration,
}

/// A roll that has switched but whose record is incomplete.
#[derive(Debug)]
struct Finishing {
    record: RollRecord,
    /// The last acknowledgement in the old segment.
    last_ack: Option<Duration>,
    /// A record of the new segment was acknowledged.
    is_acknowledged: bool,
    /// The new segment's first record is readable.
    is_seen: bool,
}

impl Finishing {
    fn is_complete(&self) -> bool {
        self.is_acknowledged && self.is_seen && self.record.sealed.is_some()
    }

    fn gap_until(&self, now: Duration) -> Option<Duration> {
        self.last_ack.map(|last| now.saturating_sub(last))
    }
}

impl RollHistory {
    /// Creates a history that keeps the last `most` records.
    pub fn new(node: Node, topic: TopicName, partition: u32, most: usize) -> Self {
        Self {
            node,
            topic,
            partition,
            most,
            kept: VecDeque::new(),
            draft: Draft::default(),
            finishing: None,
            last_ack: None,
            gaps: Gaps::default(),
        }
    }

    /// The records of the last rolls, the oldest first.
    pub fn records(&self) -> Vec<Arc<RollRecord>> {
        self.kept.iter().cloned().collect()
    }

    /// Records the first time the soft mark is passed.
    pub fn is_past_soft_mark(&mut self, mark: Mark) {
        self.draft.soft_mark.get_or_insert(mark);
    }

    /// Records the first request for a successor.
    pub fn requested(&mut self, mark: Mark) {
        self.is_past_soft_mark(mark);
        self.draft.request.get_or_insert(mark);
    }

    /// The successor is ready.
    pub fn ready(&mut self, mark: Mark) {
        self.draft.ready.get_or_insert(mark);
    }

    /// The successor will not be used.
    pub fn abandoned(&mut self) {
        self.draft.request = None;
        self.draft.ready = None;
    }

    /// Records a switch.
    pub fn switched(&mut self, switch: &Switch, mark: Mark) {
        self.publish_if(|_| true);
        let draft = std::mem::take(&mut self.draft);
        let record = RollRecord {
            topic: self.topic.clone(),
            partition: self.partition,
            from: switch.from,
            to: switch.to,
            end: switch.end,
            trigger: switch.trigger,
            soft_mark: draft.soft_mark.unwrap_or(mark),
            request: draft.request.unwrap_or(mark),
            ready: draft.ready.unwrap_or(mark),
            switch: mark,
            switch_wall_ms: self.node.clock().wall_ms(),
            sealed: None,
            overrun_bytes: switch.overrun_bytes,
            waited: draft.waited,
            producer_gap: None,
            tail_gap: None,
            usual_gap: self.gaps.median(),
        };
        self.finishing = Some(Finishing {
            record,
            last_ack: self.last_ack,
            is_acknowledged: false,
            is_seen: false,
        });
    }

    /// Discards the record of a switch that was undone.
    pub fn reopened(&mut self) {
        self.finishing = None;
    }

    /// Adds stall time: to the last switch if `is_switching`, otherwise to the next.
    pub fn waited(&mut self, waited: Duration, is_switching: bool) {
        match &mut self.finishing {
            Some(finishing) if is_switching => finishing.record.waited += waited,
            _ => self.draft.waited += waited,
        }
    }

    /// An append was acknowledged.
    pub fn acknowledged(&mut self, now: Duration) {
        match &mut self.finishing {
            Some(finishing) if !finishing.is_acknowledged => {
                finishing.is_acknowledged = true;
                finishing.record.producer_gap = finishing.gap_until(now);
                self.publish_if(Finishing::is_complete);
            }
            _ => {
                if let Some(last) = self.last_ack {
                    self.gaps.push(now.saturating_sub(last));
                }
            }
        }
        self.last_ack = Some(now);
    }

    /// Records appends whose times are not known.
    pub(crate) fn skip_gap(&mut self) {
        self.last_ack = None;
    }

    /// Records that the first record of `segment` is readable.
    pub fn seen(&mut self, now: Duration, segment: SegmentId) {
        if let Some(finishing) = &mut self.finishing
            && finishing.record.to == segment
        {
            finishing.is_seen = true;
            finishing.record.tail_gap = finishing.gap_until(now);
            self.publish_if(Finishing::is_complete);
        }
    }

    /// The old segment's end is committed.
    pub fn sealed(&mut self, mark: Mark) {
        if let Some(finishing) = &mut self.finishing {
            finishing.record.sealed = Some(mark);
        }
        self.publish_if(Finishing::is_complete);
    }

    fn publish_if(&mut self, wanted: impl FnOnce(&Finishing) -> bool) {
        let Some(finishing) = self.finishing.take_if(|finishing| wanted(finishing)) else {
            return;
        };
        let record = Arc::new(finishing.record);
        record.trace();
        self.node.publish(&record);
        self.kept.push_back(record);
        while self.kept.len() > self.most {
            self.kept.pop_front();
        }
    }
}

/// Recent intervals between acknowledgements.
#[derive(Clone, Debug, Default)]
struct Gaps {
    last: VecDeque<Duration>,
}

impl Gaps {
    const REMEMBERED: usize = 64;

    fn push(&mut self, gap: Duration) {
        if self.last.len() == Self::REMEMBERED {
            self.last.pop_front();
        }
        self.last.push_back(gap);
    }

    fn median(&self) -> Option<Duration> {
        let mut sorted: Vec<_> = self.last.iter().copied().collect();
        sorted.sort_unstable();
        sorted.get(sorted.len().checked_sub(1)? / 2).copied()
    }
}

#[cfg(test)]
mod tests {
    use sq_sim::VirtualClock;

    use super::*;
    use crate::Trigger;

    #[test]
    fn the_median_covers_only_recent_gaps() {
        let mut gaps = Gaps::default();
        assert_eq!(gaps.median(), None);
        for ms in 0..1_000 {
            gaps.push(Duration::from_millis(ms));
        }
        assert_eq!(gaps.median(), Some(Duration::from_millis(936 + 31)));
    }

    #[test]
    fn the_history_keeps_the_configured_number_of_records() {
        // Regression: a limit of zero kept one record.
        for most in [0, 1, 3] {
            let node = Node::new(Arc::new(VirtualClock::new()), 1);
            let mut told = node.subscribe();
            let topic = TopicName::new("orders").unwrap();
            let mut history = RollHistory::new(node, topic, 0, most);
            for n in 0..6 {
                let switch = Switch {
                    from: SegmentId(n),
                    to: SegmentId(n + 1),
                    end: n,
                    reissue: n..n,
                    trigger: Trigger::Size,
                    overrun_bytes: 0,
                };
                let mark = Mark {
                    at: Duration::from_secs(n),
                    bytes: 1_000,
                };
                history.switched(&switch, mark);
            }
            // The last roll is still incomplete.
            let kept: Vec<u64> = history.records().iter().map(|r| r.end).collect();
            let last: Vec<u64> = (0..5).skip(5 - most).collect();
            assert_eq!(kept, last);
            let heard = std::iter::from_fn(|| told.try_recv().ok());
            assert_eq!(heard.count(), 5);
        }
    }
}
