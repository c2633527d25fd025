//! Checks the acknowledgements that a request has for one partition.

use std::ops::Range;

use kafka_protocol::messages::share_fetch_request::AcknowledgementBatch;
use sq_protocol::share::{ACCEPT, GAP, REJECT, RELEASE, RENEW};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verdict {
    Accept,
    Release,
    Reject,
    /// A rejection without a dead letter.
    Gap,
    Renew,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Acknowledgement {
    pub offsets: Range<u64>,
    pub verdict: Verdict,
}

/// No consumer holds more locks, so a longer list cannot be valid.
const MAX_RUNS: usize = 10_000;

impl Acknowledgement {
    /// Returns runs of offsets, in order and without overlaps.
    pub fn parse(
        batches: &[AcknowledgementBatch],
        may_renew: bool,
    ) -> Result<Vec<Self>, &'static str> {
        let mut all = Vec::<Self>::new();
        for batch in batches {
            let bounds = u64::try_from(batch.first_offset)
                .ok()
                .zip(u64::try_from(batch.last_offset).ok());
            let (mut start, last) = bounds
                .filter(|(first, last)| first <= last)
                .ok_or("the offsets of an acknowledgement are negative or reversed")?;
            if all.last().is_some_and(|before| start < before.offsets.end) {
                return Err("acknowledgements must be in order and must not overlap");
            }
            let (types, count) = (&batch.acknowledge_types, last - start + 1);
            let offsets_per_type = match types.len() as u64 {
                1 => count,
                length if length == count => 1,
                _ => return Err("an acknowledgement needs one type, or one for each offset"),
            };
            for run in types.chunk_by(PartialEq::eq) {
                let verdict = match run.first() {
                    Some(&ACCEPT) => Verdict::Accept,
                    Some(&RELEASE) => Verdict::Release,
                    Some(&REJECT) => Verdict::Reject,
                    // Only offsets that have a record are delivered, so a gap gives up a record too.
                    Some(&GAP) => Verdict::Gap,
                    Some(&RENEW) if may_renew => Verdict::Renew,
                    Some(&RENEW) => return Err("a renewal needs version 2 and is_renew_ack"),
                    _ => return Err("unknown acknowledgement type"),
                };
                if all.len() == MAX_RUNS {
                    return Err("more acknowledgements than a partition has locks");
                }
                let offsets = start..start + run.len() as u64 * offsets_per_type;
                start = offsets.end;
                all.push(Self { offsets, verdict });
            }
        }
        Ok(all)
    }
}
