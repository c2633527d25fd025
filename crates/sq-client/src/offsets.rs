//! Lookups of a partition's start, its end, and its offset at a time.

use std::collections::BTreeMap;

use anyhow::{Context, Result};
use kafka_protocol::error::ResponseError;
use kafka_protocol::messages::ListOffsetsResponse;
use sq_macros::boxed;

use crate::cluster::{ClusterClient, Route};
use crate::error::check;
use crate::request::{Isolation, list_offsets, list_offsets_in};

/// The lookups by time in one request: as many as a broker runs at once.
const SEARCHES_PER_REQUEST: usize = 32;
const LOOKUPS_PER_REQUEST: usize = 2000;

impl ClusterClient {
    /// The first offset at or after `timestamp`; -2 asks for the log start and -1 for its end.
    pub async fn list_offset(
        &mut self,
        topic: &str,
        partition: i32,
        timestamp: i64,
    ) -> Result<i64> {
        self.list_offset_with(Isolation::ReadUncommitted, (topic, partition), timestamp)
            .await
    }

    /// Like [`Self::list_offset`], with few requests for many partitions. The offsets are in the order of `partitions`.
    /// For committed reads, a partition ends at its last stable offset.
    #[boxed]
    pub async fn list_offsets(
        &mut self,
        isolation: Isolation,
        partitions: &[(&str, i32)],
        timestamp: i64,
    ) -> Result<Vec<i64>> {
        let size = match timestamp {
            0.. => SEARCHES_PER_REQUEST,
            _ => LOOKUPS_PER_REQUEST,
        };
        let mut found = BTreeMap::new();
        for group in self.by_leader(partitions, size).await {
            let Some(response) = self.list_together(isolation, &group, timestamp).await? else {
                continue;
            };
            for topic in response.topics {
                for p in topic.partitions.iter().filter(|p| p.error_code == 0) {
                    found.insert((topic.name.to_string(), p.partition_index), p.offset);
                }
            }
        }
        let mut offsets = Vec::new();
        for &partition @ (topic, index) in partitions {
            offsets.push(match found.get(&(topic.to_owned(), index)) {
                Some(offset) => *offset,
                // This follows a moved leader, and reports any other error.
                None => (self.list_offset_with(isolation, partition, timestamp)).await?,
            });
        }
        Ok(offsets)
    }

    /// Asks the leader of `group`, if that has several partitions.
    async fn list_together(
        &mut self,
        isolation: Isolation,
        group: &[(&str, i32)],
        timestamp: i64,
    ) -> Result<Option<ListOffsetsResponse>> {
        let [(topic, routed), _, ..] = *group else {
            return Ok(None);
        };
        let topics = group.chunk_by(|a, b| a.0 == b.0).filter_map(|of_topic| {
            let indexes = of_topic.iter().map(|(_, index)| *index);
            Some((of_topic.first()?.0, indexes.collect()))
        });
        let request = list_offsets_in(&Vec::from_iter(topics), timestamp)
            .with_isolation_level(isolation as i8);
        let timed_out = |response: &ListOffsetsResponse| {
            let all = response.topics.iter().flat_map(|topic| &topic.partitions);
            let mut codes = all.map(|partition| partition.error_code);
            let found = codes.find(|code| *code == ResponseError::RequestTimedOut.code());
            found.unwrap_or(0)
        };
        let (route, timeout) = (Route::Leader(topic, routed), self.dialer.timeout);
        if timestamp >= 0 {
            // Downloads from the bucket share the link, so together they get the time that each would have had.
            self.dialer.timeout *= u32::try_from(group.len())?;
        }
        let response = self.call(route, 7, &request, timed_out).await;
        self.dialer.timeout = timeout;
        Ok(Some(response?))
    }

    async fn list_offset_with(
        &mut self,
        isolation: Isolation,
        (topic, partition): (&str, i32),
        timestamp: i64,
    ) -> Result<i64> {
        let request =
            list_offsets(topic, &[partition], timestamp).with_isolation_level(isolation as i8);
        let result = |r: &ListOffsetsResponse| r.topics.first()?.partitions.first().cloned();
        let code = |r: &ListOffsetsResponse| result(r).map_or(0, |p| p.error_code);
        let response = self
            .call(Route::Leader(topic, partition), 7, &request, code)
            .await?;
        check(&format!("{topic}/{partition}"), code(&response), None)?;
        Ok(result(&response)
            .context("empty ListOffsets response")?
            .offset)
    }
}
