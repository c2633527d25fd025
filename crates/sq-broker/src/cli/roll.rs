//! `sq roll`: inspects segment rolls.

use std::io::Write;
use std::process::ExitCode;

use clap::Subcommand;

use super::cluster_client::{Broker, ClusterClient, Route, TopicError, accepted, topic_name};
use super::finish;
use crate::protocol::rolls::{DescribeRollsRequest, MOST_ROLLS, RollEntry, TRIGGERS};

/// The `sq roll` subcommands.
#[derive(Clone, Debug, Subcommand)]
pub enum RollCommand {
    /// Show a topic's most recent rolls since the broker started
    ///
    /// Prints one roll per line, tab-separated. Durations are in µs; "-" means unknown. Columns:
    ///
    /// - partition, switch time (Unix ms), first offset of the new segment
    /// - trigger (size, age, asked, failure); old segment's bytes at the switch and at the soft mark
    /// - time to the switch from the soft mark, the successor request and the successor being ready
    /// - time from the switch to the seal, bytes over the cap, time that appends waited
    /// - gap across the roll for the producer and for a tail reader; median gap between appends
    /// - ids of the old and new segment
    #[command(verbatim_doc_comment)]
    Log {
        /// The topic.
        topic: String,
        /// This partition only.
        #[arg(long)]
        partition: Option<i32>,
        /// Maximum number of rolls per partition.
        #[arg(long, value_name = "COUNT", default_value_t = 20,
            value_parser = clap::value_parser!(i32).range(1..=MOST_ROLLS as i64))]
        last: i32,
        /// Connection options.
        #[command(flatten)]
        broker: Broker,
    },
}

impl RollCommand {
    /// Runs the command.
    pub async fn run(self) -> ExitCode {
        let mut out = Vec::new();
        let result = self.execute(&mut out).await;
        finish(&out, result)
    }

    /// Runs the command, writing its output to `out`.
    ///
    /// # Errors
    /// [`TopicError`].
    pub async fn execute(self, out: &mut impl Write) -> Result<(), TopicError> {
        let Self::Log {
            topic: name,
            partition,
            last,
            broker,
        } = self;
        let mut client = ClusterClient::connect(&broker).await?;
        let partitions = if let Some(partition) = partition {
            vec![partition]
        } else {
            let all = client.topic(&name, false).await?.partitions;
            all.iter().map(|p| p.partition_index).collect()
        };
        writeln!(
            out,
            "partition\tswitched ms\tend\ttrigger\tbytes\tsoft mark bytes\tsoft mark before\tasked before\tready before\tsealed after\t\
             overrun\twaited\tproducer gap\ttail gap\tusual gap\tfrom\tto"
        )?;
        let mut refused = Ok(());
        for partition in partitions {
            let request = DescribeRollsRequest {
                topic: topic_name(&name),
                partition,
                most: last,
            };
            // Errors are not retried: each offline partition would cost the whole timeout.
            let route = Route::Leader(&name, partition);
            let answer = match client.call(route, 0, &request, |_| 0).await {
                Err(error @ TopicError::Refused { .. }) => {
                    refused = refused.and(Err(error));
                    continue;
                }
                answer => answer?,
            };
            // One whose log can't be opened hides no other.
            refused = refused.and(accepted(
                &format!("{name}/{partition}"),
                answer.error_code,
                None,
            ));
            for roll in &answer.rolls {
                write_roll(partition, roll, out)?;
            }
        }
        refused
    }
}

fn write_roll(partition: i32, roll: &RollEntry, out: &mut impl Write) -> Result<(), TopicError> {
    let trigger = usize::try_from(roll.trigger).ok();
    let trigger = trigger.and_then(|place| TRIGGERS.get(place));
    let columns = [
        partition.to_string(),
        roll.switch_wall_ms.to_string(),
        roll.end.to_string(),
        (*trigger.unwrap_or(&"?")).to_owned(),
        roll.switch_bytes.to_string(),
        roll.soft_mark_bytes.to_string(),
        known(roll.soft_mark_us),
        known(roll.request_us),
        known(roll.ready_us),
        known(roll.sealed_us),
        roll.overrun_bytes.to_string(),
        roll.waited_us.to_string(),
        known(roll.producer_gap_us),
        known(roll.tail_gap_us),
        known(roll.usual_gap_us),
        format!("{:016x}", roll.from),
        format!("{:016x}", roll.to),
    ];
    writeln!(out, "{}", columns.join("\t"))?;
    Ok(())
}

fn known(number: i64) -> String {
    match number {
        ..0 => "-".to_owned(),
        known => known.to_string(),
    }
}
