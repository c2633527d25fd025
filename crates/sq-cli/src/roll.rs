//! `sq roll`: inspects segment rolls.

use std::io::Write;
use std::process::ExitCode;

use clap::Subcommand;
use sq_protocol::admin::rolls::{DescribeRollsRequest, HANDOVER, MOST_ROLLS, RollEntry, TRIGGERS};

use super::cluster_client::{Broker, ClusterClient, Route, TopicError, accepted, topic_name};
use super::output::{Cell, Format, FormatFlag, Table};

/// Together they fit a socket's buffer.
const PIPELINED_REQUESTS: usize = 64;

const PLAIN_HEADER: &str = "partition\tswitched ms\tend\ttrigger\tbytes\tsoft mark bytes\t\
    soft mark before\tasked before\tready before\tsealed after\toverrun\twaited\t\
    producer gap\ttail gap\tusual gap\tfrom\tto\n";

/// The `sq roll` subcommands.
#[derive(Clone, Debug, Subcommand)]
pub enum RollCommand {
    /// Show a topic's most recent rolls and handovers since the broker started
    ///
    /// On a terminal, LEAD is how long before the switch the new segment was ready, OVERRUN the bytes
    /// over the cap, WAITED how long appends waited, and GAP the time between the acknowledgements
    /// before and after the roll.
    ///
    /// A pipe and --json get every column. Durations are in µs; "-" means unknown:
    ///
    /// - partition, switch time (Unix ms), first offset of the new segment
    /// - trigger (size, age, asked, failure, handover); old segment's bytes at the switch and the soft mark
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
    fn broker(&self) -> &Broker {
        let Self::Log { broker, .. } = self;
        broker
    }

    /// Runs the command, with output for a terminal, a pipe or `--json`.
    pub async fn run(self, format: FormatFlag) -> ExitCode {
        let context = self.broker().context();
        let mut out = Vec::new();
        let result = self.write(format.get(), &mut out).await;
        context.finish(&out, result).await
    }

    async fn write(self, format: Format, out: &mut impl Write) -> Result<(), TopicError> {
        let Self::Log {
            topic: name,
            partition,
            last,
            broker,
        } = self;
        let mut client = ClusterClient::connect(&broker).await?;
        let partitions = if let Some(partition) = partition {
            vec![(&*name, partition)]
        } else {
            let all = client.topic(&name, false).await?.partitions;
            all.iter().map(|p| (&*name, p.partition_index)).collect()
        };
        let mut rolls = Vec::new();
        let mut refused = Ok(());
        for group in client.by_leader(&partitions, PIPELINED_REQUESTS).await {
            let requests = group.iter().map(|&(_, partition)| DescribeRollsRequest {
                topic: topic_name(&name),
                partition,
                most: last,
            });
            let requests = Vec::from_iter(requests);
            let route = Route::Leader(&name, group.first().map_or(0, |(_, index)| *index));
            // Errors are not retried: each offline partition would cost the whole timeout.
            let answers = match client.pipeline(route, 0, &requests, &|_| 0).await {
                Err(error @ TopicError::Refused { .. }) => {
                    refused = refused.and(Err(error));
                    continue;
                }
                Err(error) => {
                    refused = Err(error);
                    break;
                }
                Ok(answers) => answers,
            };
            for ((_, partition), answer) in group.into_iter().zip(answers) {
                // A partition that fails to open must not hide the others.
                let subject = format!("{name}/{partition}");
                refused = refused.and(accepted(&subject, answer.error_code, None));
                rolls.extend(answer.rolls.into_iter().map(|roll| (partition, roll)));
            }
        }
        rolls.sort_by_key(|(partition, _)| *partition);
        let text = match format {
            Format::Plain => PLAIN_HEADER.to_owned() + &all_columns(&rolls).tab_separated(),
            Format::Terminal => main_columns(&rolls).render(format),
            Format::Json => all_columns(&rolls).render(format),
        };
        out.write_all(text.as_bytes())?;
        refused
    }
}

fn main_columns(rolls: &[(i32, RollEntry)]) -> Table<9> {
    let mut table = Table::new([
        "partition",
        "time",
        "offset",
        "trigger",
        "size",
        "lead",
        "overrun",
        "waited",
        "gap",
    ]);
    for (partition, roll) in rolls {
        table.row([
            (*partition).into(),
            Cell::time_ms(roll.switch_wall_ms),
            roll.end.into(),
            trigger(roll),
            Cell::bytes(roll.switch_bytes),
            micros(roll.ready_us),
            Cell::bytes(roll.overrun_bytes),
            micros(roll.waited_us),
            micros(roll.producer_gap_us),
        ]);
    }
    table
}

fn all_columns(rolls: &[(i32, RollEntry)]) -> Table<17> {
    let mut table = Table::new([
        "partition",
        "time_ms",
        "offset",
        "trigger",
        "size_bytes",
        "soft_mark_bytes",
        "soft_mark_before_us",
        "requested_before_us",
        "ready_before_us",
        "sealed_after_us",
        "overrun_bytes",
        "waited_us",
        "producer_gap_us",
        "tail_gap_us",
        "median_gap_us",
        "old_segment",
        "new_segment",
    ]);
    for (partition, roll) in rolls {
        table.row([
            (*partition).into(),
            roll.switch_wall_ms.into(),
            roll.end.into(),
            trigger(roll),
            roll.switch_bytes.into(),
            roll.soft_mark_bytes.into(),
            micros(roll.soft_mark_us),
            micros(roll.request_us),
            micros(roll.ready_us),
            micros(roll.sealed_us),
            roll.overrun_bytes.into(),
            roll.waited_us.into(),
            micros(roll.producer_gap_us),
            micros(roll.tail_gap_us),
            micros(roll.usual_gap_us),
            format!("{:016x}", roll.from).into(),
            format!("{:016x}", roll.to).into(),
        ]);
    }
    table
}

fn trigger(roll: &RollEntry) -> Cell {
    let index = usize::try_from(roll.trigger).ok();
    index
        .and_then(|index| TRIGGERS.get(index).copied())
        .or((roll.trigger == HANDOVER.0).then_some(HANDOVER.1))
        .unwrap_or("?")
        .into()
}

/// A negative duration is unknown.
fn micros(micros: i64) -> Cell {
    Cell::micros(u64::try_from(micros).ok())
}
