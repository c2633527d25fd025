//! Finds where damaged offsets end. A fetch reports only that its own offset is damaged.

use std::ops::Range;

use anyhow::{Result, bail};
use kafka_protocol::ResponseError;
use sq_client::request::LATEST;
use sq_sim::{Clock, SystemClock};

use super::fetch::Fetch;
use crate::cluster_client::{ClusterClient, Isolation, check};

pub(super) fn is_damage(code: i16) -> bool {
    code == ResponseError::CorruptMessage.code()
}

/// The first readable offset of `unread`, whose start is damaged, or else its end.
pub(super) async fn next_readable(
    client: &mut ClusterClient,
    topic: &str,
    partition: i32,
    unread: &Range<i64>,
) -> Result<i64> {
    let end = client.list_offset(topic, partition, LATEST).await?;
    let mut search = Search::new(unread.start..end.min(unread.end));
    while let Some(offset) = search.next_probe() {
        search.record(offset, is_readable(client, topic, partition, offset).await?);
    }
    Ok(search.readable)
}

async fn is_readable(
    client: &mut ClusterClient,
    topic: &str,
    partition: i32,
    offset: i64,
) -> Result<bool> {
    let probe = Fetch {
        isolation: Isolation::ReadUncommitted,
        partition_max_bytes: 1,
        wait_ms: 500,
    };
    let subject = format!("{topic}/{partition} from offset {offset}");
    let deadline = client.deadline();
    // A read from another broker can take several fetches.
    while SystemClock.now() < deadline {
        for (_, data) in probe.send(client, &[((topic, partition), offset)]).await? {
            if is_damage(data.error_code) {
                return Ok(false);
            }
            check(&subject, data.error_code, None)?;
            if data.records.is_some_and(|records| !records.is_empty()) {
                return Ok(true);
            }
        }
    }
    bail!("{subject}: the read timed out")
}

/// A lost segment has too many offsets to try each. The steps grow slowly, so that they pass over
/// readable offsets only if those are at most a sixteenth of the damaged ones before them.
struct Search {
    first: i64,
    damaged: i64,
    readable: i64,
}

impl Search {
    fn new(offsets: Range<i64>) -> Self {
        Self {
            first: offsets.start,
            damaged: offsets.start,
            readable: offsets.end,
        }
    }

    fn next_probe(&self) -> Option<i64> {
        let step = (1 + (self.damaged - self.first) / 16).min((self.readable - self.damaged) / 2);
        (step > 0).then_some(self.damaged + step)
    }

    fn record(&mut self, offset: i64, is_readable: bool) {
        if is_readable {
            self.readable = offset;
        } else {
            self.damaged = offset;
        }
    }
}

#[test]
fn the_search_finds_the_first_readable_offset_in_few_probes() {
    const END: i64 = 1 << 30;
    for readable in [6..END, 7..8, 1000..1100, 10_000_000..END, END..END] {
        let (mut search, mut probes) = (Search::new(5..END), 0);
        while let Some(offset) = search.next_probe() {
            search.record(offset, readable.contains(&offset));
            probes += 1;
        }
        assert_eq!(search.readable, readable.start);
        assert!(probes < 400, "{probes}");
    }
}
