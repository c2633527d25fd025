//! `sq consume --share-group`: prints records as a member of a share group, and accepts each once the
//! output is flushed.

use std::io::Write;

use anyhow::{Result, ensure};
use futures_util::FutureExt;
use rand::TryRng;
use rand::rngs::SysRng;
use sq_client::share::{Locked, ShareConsumer};
use sq_protocol::batch;
use sq_sim::{Clock, SystemClock};
use sq_util::words::counted;

use super::ConsumeArgs;
use super::format::Consumed;
use super::print::Printer;
use super::visible::MAX_DECOMPRESSED_BYTES;
use crate::cluster_client::{ClusterClient, quoted};
use crate::group::share::statuses;
use crate::output::note;

const MAX_RECORDS: i32 = 500;
const WAIT_MS: i32 = 200;

pub(super) async fn run(args: &ConsumeArgs, group: &str, out: &mut impl Write) -> Result<()> {
    let mut client = ClusterClient::connect(&args.broker).await?;
    super::plan::partition_counts(&mut client, &args.topics).await?;
    let member_id = format!("sq-{:016x}", SysRng.try_next_u64()?);
    let mut consumer = ShareConsumer::new(client, group, &member_id, &args.topics);
    let printed = print_all(args, group, &mut consumer, out).await;
    // Until it has left, the group cannot be reset.
    let closed = consumer.close().await;
    printed?;
    let again = consumer.unconfirmed;
    ensure!(
        again == 0,
        "the acceptance of {again} printed records was not confirmed, so the group may get them again"
    );
    Ok(closed?)
}

async fn print_all(
    args: &ConsumeArgs,
    group: &str,
    consumer: &mut ShareConsumer,
    out: &mut impl Write,
) -> Result<()> {
    let mut format = Printer::open(args).await?;
    let mut interrupt = Box::pin(tokio::signal::ctrl_c());
    let (mut printed, mut deadline) = (0, consumer.client.deadline());
    while args.count != Some(printed) && !matches!((&mut interrupt).now_or_never(), Some(Ok(()))) {
        let left = args
            .count
            .and_then(|count| i32::try_from(count - printed).ok());
        let all = consumer
            .fetch(left.unwrap_or(i32::MAX).min(MAX_RECORDS), true, WAIT_MS)
            .await?;
        for locked in &all {
            let partition_count = consumer.client.cached_partition_count(&locked.topic);
            let last = print(
                &mut format,
                (locked, partition_count),
                (&mut printed, args.count),
                out,
            )
            .await?;
            out.flush()?;
            for offsets in locked
                .offsets
                .iter()
                .take_while(|offsets| *offsets.start() <= last)
            {
                consumer.accept(locked, *offsets.start()..=last.min(*offsets.end()));
            }
            deadline = consumer.client.deadline();
        }
        if all.is_empty() && !args.follow {
            let (waiting, accepted) = survey(consumer, group).await?;
            if waiting == Some(0) {
                if printed == 0 && accepted == 0 {
                    note(
                        "a new share group starts at the end of each partition, unless its share.auto.offset.reset says otherwise",
                    );
                }
                break;
            }
            let what = waiting.map_or("some partitions".to_owned(), |records| {
                counted(records, "record")
            });
            ensure!(
                SystemClock.now() < deadline,
                "group {group:?} has {what} that it cannot deliver now; see `sq group describe {}`",
                quoted(group)
            );
        }
    }
    Ok(())
}

/// The records that wait for a delivery in the member's partitions, if that is known for all, and the
/// records that the group has accepted there.
async fn survey(consumer: &mut ShareConsumer, group: &str) -> Result<(Option<u64>, u64)> {
    let all = statuses(&mut consumer.client, group).await?;
    let (mut waiting, mut accepted) = (consumer.partitions().next().map(|_| 0), 0);
    for partition in consumer.partitions() {
        let status = all
            .iter()
            .find(|status| (status.topic.as_str(), status.partition) == partition);
        let undelivered = status.filter(|status| !status.is_new).and_then(|status| {
            let backlog = status.backlog?;
            let taken = backlog
                .in_flight
                .saturating_add(status.progress.dead_letters());
            Some(backlog.records.saturating_sub(taken))
        });
        waiting = waiting.zip(undelivered).map(|(sum, records)| sum + records);
        accepted += status.map_or(0, |status| status.progress.counts.accepted);
    }
    Ok((waiting, accepted))
}

/// Prints the locked records, up to `count` in all. Returns the offset up to which they are done.
async fn print(
    format: &mut Printer,
    (locked, partition_count): (&Locked, Option<i32>),
    (printed, count): (&mut u64, Option<u64>),
    out: &mut impl Write,
) -> Result<i64> {
    let (topic, partition) = (locked.topic.as_str(), locked.partition);
    let invalid = |error| anyhow::anyhow!("{topic}/{partition}: {error}");
    for bytes in batch::split(locked.batches.clone()) {
        // Kafka locks markers too.
        if batch::BatchHeader::parse(&bytes).is_some_and(|header| header.attributes.is_control()) {
            continue;
        }
        for record in batch::records(&bytes, MAX_DECOMPRESSED_BYTES).map_err(invalid)? {
            let record = &record.map_err(invalid)?;
            if !locked
                .offsets
                .iter()
                .any(|offsets| offsets.contains(&record.offset))
            {
                continue;
            }
            if count == Some(*printed) {
                return Ok(record.offset - 1);
            }
            *printed += 1;
            let number = *printed;
            format
                .print(
                    Consumed {
                        topic,
                        partition,
                        partition_count,
                        number,
                        record,
                    },
                    out,
                )
                .await?;
        }
    }
    Ok(i64::MAX)
}
