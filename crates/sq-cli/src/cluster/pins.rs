//! `sq topic unpin`, and the part of `sq cluster status` about pinned partitions.

use std::process::ExitCode;

use anyhow::Result;
use clap::Args;
use sq_protocol::admin::cluster::admin;
use sq_protocol::admin::pins::PinnedTopic;

use super::Options;
use crate::output::note;

/// How many partitions a line names, and how many lines of one kind are shown.
const SHOWN: usize = 10;

/// Arguments of `sq topic unpin`.
#[derive(Clone, Debug, Args)]
pub struct UnpinArgs {
    /// Topic name.
    topic: String,
    /// Unpin only this partition (repeatable).
    #[arg(long, value_name = "N")]
    partition: Vec<u32>,
    #[command(flatten)]
    options: Options,
}

impl UnpinArgs {
    /// Runs the command.
    pub async fn run(self) -> ExitCode {
        let context = self.options.broker.context();
        context.finish(&[], self.execute().await).await
    }

    async fn execute(self) -> Result<()> {
        let command = admin::Unpin {
            topic: self.topic,
            partitions: self.partition.into_iter().collect(),
        };
        let done = self.options.call(&command).await?;
        if done.partitions.is_empty() {
            let text = format!("nothing to unpin in {}", done.topic);
            return self.options.print(&done, &text);
        }
        if !done.ended_reassignments.is_empty() {
            note(format_args!(
                "warning: this ended the reassignment of {}",
                name(&done.topic, &done.ended_reassignments)
            ));
        }
        if done.balancing_paused {
            note(format_args!(
                "warning: balancing is paused until `sq cluster balance resume{}`",
                self.options.broker.flags()
            ));
        }
        let text = format!("unpinned {}", name(&done.topic, &done.partitions));
        self.options.print(&done, &text)
    }
}

fn name(topic: &str, partitions: &[u32]) -> String {
    let numbers: Vec<_> = partitions.iter().take(SHOWN).map(u32::to_string).collect();
    match (partitions.len(), numbers.join(", ")) {
        (1, number) => format!("partition {number} of {topic}"),
        (..=SHOWN, numbers) => format!("partitions {numbers} of {topic}"),
        (count, _) => format!("{count} partitions of {topic}"),
    }
}

fn unpin_command(topic: &str) -> String {
    let separator = if topic.starts_with('-') { "-- " } else { "" };
    format!("`sq topic unpin {separator}{topic}`")
}

fn first_few(mut lines: impl Iterator<Item = String>) -> Vec<String> {
    let mut shown: Vec<_> = lines.by_ref().take(SHOWN).collect();
    if let more @ 1.. = lines.count() {
        shown.push(format!("and {more} more like these, which --json lists"));
    }
    shown
}

/// The lines about pins and moves that a terminal shows.
pub(super) fn lines(pinned: &[PinnedTopic]) -> Vec<String> {
    let pins = pinned.iter();
    let pins = pins.map(|one| format!("pinned: {}", name(&one.topic, &one.partitions)));
    let moves = pinned.iter().flat_map(|one| {
        one.reassignments.iter().map(|group| {
            let moving = name(&one.topic, &group.partitions);
            match (&group.blocked_by, group.segments_left) {
                (Some(reason), _) => format!("reassigning {moving}: {reason}"),
                (None, 0) => format!("reassigning {moving}: all segments have moved"),
                (None, 1) => format!("reassigning {moving}: 1 segment is left"),
                (None, left) => format!("reassigning {moving}: {left} segments are left"),
            }
        })
    });
    [first_few(pins), first_few(moves)].concat()
}

pub(super) fn warnings(pinned: &[PinnedTopic]) -> Vec<String> {
    let blocked = pinned.iter().flat_map(|one| {
        one.reassignments.iter().filter_map(|group| {
            Some(format!(
                "the reassignment of {} is waiting because {}; to give it up, cancel it or run {}",
                name(&one.topic, &group.partitions),
                group.blocked_by.as_ref()?,
                unpin_command(&one.topic)
            ))
        })
    });
    let narrow = pinned.iter().filter(|one| !one.in_too_few_racks.is_empty());
    let narrow = narrow.map(|one| {
        format!(
            "pinning keeps {} in fewer racks than the cluster allows; {} spreads the replicas",
            name(&one.topic, &one.in_too_few_racks),
            unpin_command(&one.topic)
        )
    });
    [first_few(blocked), first_few(narrow)].concat()
}
