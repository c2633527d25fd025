//! The start and the end of many partitions, and their offsets at a time.

use anyhow::Result;
use sq_client::request::{EARLIEST, Isolation, LATEST};

use crate::cluster_client::ClusterClient;

#[derive(Clone, Copy)]
pub(crate) struct LogOffsets {
    pub(crate) start: i64,
    pub(crate) end: i64,
    /// The first record at or after the time, if one was asked for and there is such a record.
    pub(crate) at_time: Option<i64>,
}

/// In the order of `partitions`. The ends are read before the search, so a record that it misses is past its end.
pub(crate) async fn list(
    client: &mut ClusterClient,
    partitions: &[(&str, i32)],
    time_ms: Option<i64>,
) -> Result<Vec<LogOffsets>> {
    let level = Isolation::ReadUncommitted;
    let starts = client.list_offsets(level, partitions, EARLIEST).await?;
    let ends = client.list_offsets(level, partitions, LATEST).await?;
    let mut found = match time_ms {
        Some(ms) => client.list_offsets(level, partitions, ms).await?,
        None => Vec::new(),
    }
    .into_iter();
    let offsets = starts.into_iter().zip(ends).map(|(start, end)| LogOffsets {
        start,
        end,
        at_time: found.next().filter(|offset| *offset >= 0),
    });
    Ok(offsets.collect())
}
