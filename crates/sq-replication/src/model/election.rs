//! Decides where the log ends from the answers of fenced replicas.

use std::collections::BTreeMap;

use sq_meta::failover::{Decision, FenceAnswer, SuccessorCopy, Undecided, decide};
use sq_meta::{BrokerId, Ends, Kept, Partition};

use super::entry::StateSnapshot;
use super::messages::{Extent, Response};

/// One answer for each segment id.
type Answers = BTreeMap<u64, (BrokerId, Extent)>;

/// The best answers so far.
///
/// Any one intact replica of each open segment is enough to decide. Only the longest counts, so
/// a replica that silently lost its tail cannot shorten the log while another one answers.
#[derive(Debug, Default)]
pub(crate) struct Ballot {
    longest: Answers,
    /// Of the replicas that cannot have lost their tail.
    shortest_exact: Answers,
    committed: u64,
    pub(crate) snapshot: StateSnapshot,
}

impl Ballot {
    pub(crate) fn record(
        &mut self,
        chain: &Partition,
        segment: u64,
        broker: BrokerId,
        response: Response,
    ) {
        if let Some(newer) = response
            .snapshot
            .filter(|snapshot| snapshot.offset > self.snapshot.offset)
        {
            self.snapshot = newer;
        }
        let Some(mut extent) = response.extent else {
            return;
        };
        if extent.damaged {
            let active = &chain.active;
            if segment != active.segment.id.0
                || active.segment.replicas.len() > 1
                || extent.base.is_some()
                || extent.is_unverified
            {
                return;
            }
            // There is no better copy. Its offsets stay taken and read as damaged.
            extent.end += active.base;
            extent.high_watermark = extent.end;
        }
        self.committed = self.committed.max(extent.high_watermark);
        let longest = self.longest.entry(segment).or_insert((broker, extent));
        if extent.end > longest.1.end {
            *longest = (broker, extent);
        }
        if extent.is_exact {
            let shortest = self
                .shortest_exact
                .entry(segment)
                .or_insert((broker, extent));
            if extent.end < shortest.1.end {
                *shortest = (broker, extent);
            }
        }
    }

    /// Whether a segment's entries are known only from files, which may have been cut unnoticed.
    pub(crate) fn rests_on_recovered_replicas(&self) -> bool {
        self.longest.iter().any(|(segment, (_, extent))| {
            extent.base.is_some() && !self.shortest_exact.contains_key(segment)
        })
    }

    pub(crate) fn decide(&self, chain: &Partition) -> Result<Decision, Undecided> {
        self.decide_by(chain, &self.longest)
    }

    /// A decision that needs no disk space: the old segments are sealed with their tail.
    ///
    /// Nothing beyond the end of an exact replica was acknowledged, so the shortest of those counts.
    pub(crate) fn decide_in_place(&self, chain: &Partition) -> Result<Decision, Undecided> {
        let mut chosen = self.longest.clone();
        chosen.extend(&self.shortest_exact);
        let decision = self.decide_by(chain, &chosen)?;
        let end = decision.tail.end;
        let base = decision.successor_from.filter(|base| *base < end);
        let ends = Ends {
            active_end: base.unwrap_or(end),
            successor: base.map(|base| Kept { base, end }),
        };
        Ok(Decision { ends, ..decision })
    }

    fn decide_by(&self, chain: &Partition, chosen: &Answers) -> Result<Decision, Undecided> {
        let committed_before = self.committed.max(self.snapshot.offset);
        let mut answers = BTreeMap::new();
        for (segment, (broker, extent)) in chosen {
            let answer = answers.entry(*broker).or_insert(FenceAnswer {
                committed_before,
                ..FenceAnswer::default()
            });
            if *segment == chain.active.segment.id.0 {
                answer.active_end = Some(extent.end);
            } else {
                let begun = |base| SuccessorCopy::Begun {
                    base,
                    end: extent.end,
                };
                answer.successor = Some(extent.base.map_or(SuccessorCopy::Unbegun, begun));
            }
        }
        decide(&chain.active, chain.prepared.as_ref(), &answers)
    }
}
