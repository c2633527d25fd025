//! Finds where the last records of partitions begin. Markers, aborted transactions and compaction leave offsets
//! without a record, so it counts backward in growing steps.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;

use anyhow::Result;

use super::fetch::{self, Fetch};
use super::visible::Visible;
use super::{Partition, damage};
use crate::cluster_client::{ClusterClient, Isolation};

/// Where the last `records` records of each range begin.
pub(super) async fn starts(
    client: &mut ClusterClient,
    isolation: Isolation,
    records: i64,
    readable: &[(Partition<'_>, Range<i64>)],
) -> Result<Vec<i64>> {
    let mut searches = BTreeMap::new();
    for (partition, offsets) in readable {
        searches.insert(*partition, Search::new(records, offsets));
    }
    let fetch = Fetch::records(isolation, 500);
    loop {
        let unread = searches.iter().map(|(at, search)| (*at, &search.unread));
        let by_leader = fetch::positions_by_leader(client, unread);
        if by_leader.is_empty() {
            let all = readable.iter().filter_map(|(at, _)| searches.get(at));
            return Ok(all.map(|search| search.start).collect());
        }
        for positions in by_leader {
            for (topic, data) in fetch.send(client, &positions).await? {
                let index = data.partition_index;
                let Some(search) = searches.get_mut(&(topic, index)) else {
                    continue;
                };
                if damage::is_damage(data.error_code) {
                    search.unread.start =
                        damage::next_readable(client, topic, index, &search.unread).await?;
                } else {
                    let mut records = Visible::new(topic, data, search.unread.start)?;
                    while let Some(record) = records.next(&mut search.unread)? {
                        search.count(record.offset);
                    }
                }
                search.advance();
            }
        }
    }
}

struct Search {
    earliest: i64,
    /// The start of the step, and in the end the result.
    start: i64,
    /// What is left of the step. The search is over if it is empty.
    unread: Range<i64>,
    next_step: i64,
    /// The records that earlier steps have not found, and the last ones of this step.
    missing: i64,
    found: VecDeque<i64>,
}

impl Search {
    fn new(records: i64, offsets: &Range<i64>) -> Self {
        let mut search = Self {
            earliest: offsets.start,
            start: offsets.end,
            unread: 0..0,
            next_step: records,
            missing: records,
            found: VecDeque::new(),
        };
        search.advance();
        search
    }

    fn count(&mut self, offset: i64) {
        self.found.push_back(offset);
        if usize::try_from(self.missing).is_ok_and(|missing| self.found.len() > missing) {
            self.found.pop_front();
        }
    }

    /// Takes the next step, if this one has been read.
    fn advance(&mut self) {
        if !self.unread.is_empty() {
            return;
        }
        let (found, end) = (std::mem::take(&mut self.found), self.start);
        self.missing -= i64::try_from(found.len()).unwrap_or(self.missing);
        if self.missing == 0 {
            self.start = found.front().map_or(end, |first| *first);
        } else if end - self.earliest <= self.missing {
            self.start = self.earliest;
        } else {
            self.start = end.saturating_sub(self.next_step).max(self.earliest);
            self.unread = self.start..end;
            self.next_step = self.next_step.saturating_mul(2);
        }
    }
}

#[test]
fn a_search_finds_the_last_records_among_gaps() {
    use rand::{RngExt, SeedableRng};

    let mut rng = rand::rngs::StdRng::seed_from_u64(1);
    for _ in 0..2_000 {
        let (offsets, density) = (5..rng.random_range(5..80), rng.random());
        let stored = Vec::from_iter(offsets.clone().filter(|_| rng.random_bool(density)));
        let records = rng.random_range(0..20_u8);
        let mut search = Search::new(records.into(), &offsets);
        while !search.unread.is_empty() {
            let fetched = search.unread.by_ref().take(rng.random_range(0..9));
            for offset in Vec::from_iter(fetched.filter(|offset| stored.contains(offset))) {
                search.count(offset);
            }
            search.advance();
        }
        let first = stored.partition_point(|offset| *offset < search.start);
        assert_eq!(first, stored.len().saturating_sub(records.into()));
        assert!((offsets.start..=offsets.end).contains(&search.start));
    }
}
