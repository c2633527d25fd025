//! Fetches from each leader in turn, prints the records, and commits them.

use std::collections::BTreeMap;
use std::io::Write;
use std::ops::Range;
use std::time::Duration;

use anyhow::{Result, bail};
use kafka_protocol::messages::fetch_response::PartitionData;
use sq_client::request::LATEST;
use sq_sim::{Clock, SystemClock};

use super::fetch::{Fetch, positions_by_leader};
use super::format::Consumed;
use super::group::Group;
use super::plan::{Findings, Planner};
use super::position::{Position, is_future};
use super::print::Printer;
use super::visible::Visible;
use super::{ConsumeArgs, Partition, damage};
use crate::cluster_client::ClusterClient;
use crate::output::note;

/// How often `--follow` checks for added partitions.
const METADATA_INTERVAL: Duration = Duration::from_secs(2);

pub(super) struct Consumer<'a> {
    client: ClusterClient,
    args: &'a ConsumeArgs,
    printer: Printer,
    group: Option<Group<'a>>,
    /// The offsets still to print.
    unread: BTreeMap<Partition<'a>, Range<i64>>,
    printed: u64,
    /// Whether partitions are read past their current end.
    is_following: bool,
    /// Whether `--until` left out any offset.
    is_cut_short: bool,
}

impl<'a> Consumer<'a> {
    pub(super) async fn connect(args: &'a ConsumeArgs) -> Result<Self> {
        let mut client = ClusterClient::connect(&args.broker).await?;
        let printer = Printer::open(args).await?;
        let group = match &args.group {
            Some(id) => Some(Group::open(&mut client, id).await?),
            None => None,
        };
        let can_follow = match args.until {
            None | Some(Position::Offset(_)) => true,
            Some(Position::Timestamp(ms)) => is_future(ms),
            Some(Position::Earliest | Position::BeforeEnd(_)) => false,
        };
        Ok(Self {
            client,
            args,
            printer,
            group,
            unread: BTreeMap::new(),
            printed: 0,
            is_following: args.follow && can_follow,
            is_cut_short: false,
        })
    }

    pub(super) async fn run(&mut self, out: &mut impl Write) -> Result<()> {
        let findings = self.add_partitions(self.args.from).await?;
        findings.report(self.args, self.is_following)?;
        self.is_cut_short = findings.is_cut_short;
        self.commit().await?;
        let mut refreshed = SystemClock.now();
        for round in 0_usize.. {
            let unread = self.unread.iter().map(|(at, unread)| (*at, unread));
            let by_leader = positions_by_leader(&self.client, unread);
            if by_leader.is_empty() || self.has_printed_enough() {
                break;
            }
            // Leaders are polled in turn, so an idle one must not delay the others.
            let wait_ms = if by_leader.len() == 1 { 500 } else { 20 };
            for mut positions in by_leader {
                // Only a fetch's first partition is sure to make progress or report its error.
                let first = round % positions.len();
                positions.rotate_left(first);
                let printed = self.print_next(&positions, wait_ms, out).await;
                // What was printed before an error counts too.
                out.flush()?;
                self.commit().await?;
                printed?;
            }
            if self.is_following && self.stop_time_ms().is_some_and(|ms| !is_future(ms)) {
                self.stop_following().await?;
            }
            if self.is_following && SystemClock.now() >= refreshed + METADATA_INTERVAL {
                self.add_partitions(Position::Earliest).await?;
                refreshed = SystemClock.now();
            }
        }
        if self.printed == 0 && self.is_cut_short {
            note("warning: no record lies between the start position and --until");
        }
        Ok(())
    }

    fn has_printed_enough(&self) -> bool {
        self.args.count == Some(self.printed)
    }

    fn stop_time_ms(&self) -> Option<i64> {
        match self.args.until {
            Some(Position::Timestamp(ms)) => Some(ms),
            _ => None,
        }
    }

    /// Call it only when the output is flushed.
    async fn commit(&mut self) -> Result<()> {
        let Some(group) = &mut self.group else {
            return Ok(());
        };
        let positions: Vec<_> = self.unread.iter().map(|(p, at)| (*p, at.start)).collect();
        group.commit(&mut self.client, positions).await
    }

    async fn add_partitions(&mut self, from: Position) -> Result<Findings> {
        let planner = Planner {
            client: &mut self.client,
            args: self.args,
            group: self.group.as_mut(),
            from,
            is_following: self.is_following,
            findings: Findings::default(),
        };
        planner.add_to(&mut self.unread).await
    }

    /// Ends each partition where it is now, since an idle one never gets a record past the stop time.
    async fn stop_following(&mut self) -> Result<()> {
        self.is_following = false;
        let partitions = Vec::from_iter(self.unread.keys().copied());
        let ends = (self.client).list_offsets(self.args.isolation.into(), &partitions, LATEST);
        for (unread, end) in self.unread.values_mut().zip(ends.await?) {
            unread.end = end.min(unread.end);
        }
        self.add_partitions(Position::Earliest).await.map(drop)
    }

    /// Prints what one fetch returns.
    async fn print_next(
        &mut self,
        positions: &[(Partition<'a>, i64)],
        wait_ms: i32,
        out: &mut impl Write,
    ) -> Result<()> {
        let fetch = Fetch::records(self.args.isolation, wait_ms);
        for (topic, data) in fetch.send(&mut self.client, positions).await? {
            if self.has_printed_enough() {
                break;
            }
            if damage::is_damage(data.error_code) {
                self.skip_damage((topic, data.partition_index)).await?;
            } else {
                self.print(topic, data, out).await?;
            }
        }
        Ok(())
    }

    async fn print(
        &mut self,
        topic: &'a str,
        data: PartitionData,
        out: &mut impl Write,
    ) -> Result<()> {
        let (partition, stop_time_ms) = (data.partition_index, self.stop_time_ms());
        let partition_count = self.client.cached_partition_count(topic);
        let Some(unread) = self.unread.get_mut(&(topic, partition)) else {
            return Ok(());
        };
        // The records decide where a time stops, because a lookup could find one before the start.
        let (mut stop, mut has_older) = (None, false);
        let mut records = Visible::new(topic, data, unread.start)?;
        while !has_older {
            let record = &match records.next(unread) {
                Ok(Some(record)) => record,
                // A bad batch after the stop does not matter.
                Err(error) if stop.is_none() => return Err(error),
                _ => break,
            };
            if self.args.count == Some(self.printed) {
                unread.start = record.offset;
                break;
            }
            if stop_time_ms.is_some_and(|ms| record.timestamp >= ms) {
                stop = stop.or(Some(record.offset));
            } else if stop.is_some() {
                has_older = true;
            } else {
                self.printed += 1;
                let consumed = Consumed {
                    topic,
                    partition,
                    partition_count,
                    number: self.printed,
                    record,
                };
                self.printer.print(consumed, out).await?;
            }
        }
        if let Some(offset) = stop {
            *unread = offset..offset;
            self.is_cut_short = true;
            if has_older {
                note(format_args!(
                    "warning: {topic}/{partition} stops at offset {offset}, its first record at or \
                     after --until, but older records follow it"
                ));
            }
        }
        Ok(())
    }

    /// Fails unless the user chose to skip.
    async fn skip_damage(&mut self, (topic, partition): Partition<'a>) -> Result<()> {
        let unread = self.unread.entry((topic, partition)).or_default();
        let next = damage::next_readable(&mut self.client, topic, partition, unread).await?;
        let (first, last) = (unread.start, next - 1);
        let damaged = format!("{topic}/{partition}: offsets {first} to {last} are damaged or lost");
        if self.args.skip_damaged {
            note(format_args!("{damaged}, and were skipped"));
            unread.start = next;
            Ok(())
        } else if self.group.is_some() {
            bail!("{damaged}; read on with --skip-damaged")
        } else {
            bail!(
                "{damaged}; print the rest of that partition with -p {partition} --from {next}, or start again with \
                 --skip-damaged, which repeats what was printed"
            )
        }
    }
}
