//! `sq topic skip-damage`.

use std::ops::Range;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Result, ensure};
use clap::{Args, value_parser};
use serde_json::json;
use sq_protocol::admin::damage::{DamageReport, SkipDamage, damage_command};
use sq_sim::{Clock, SystemClock};

use crate::admin::call_admin;
use crate::cluster_client::{Broker, ClusterClient, Route};
use crate::output::{Format, FormatFlag, Table, note};

const POLL_INTERVAL: Duration = Duration::from_millis(100);
const PROGRESS_INTERVAL: Duration = Duration::from_secs(10);

/// Arguments of `sq topic skip-damage`.
#[derive(Clone, Debug, Args)]
pub struct SkipDamageArgs {
    /// Topic name.
    topic: String,
    /// The partition to check.
    #[arg(short, long, value_name = "N", value_parser = value_parser!(i32).range(0..))]
    partition: i32,
    /// Check only from this offset on.
    #[arg(long, value_name = "OFFSET")]
    from_offset: Option<u64>,
    /// Check only below this offset.
    #[arg(long, value_name = "OFFSET")]
    before_offset: Option<u64>,
    /// Give up the damaged offsets. Without it, only show them.
    #[arg(long)]
    yes: bool,
    /// Also drop the intact records of transactions in doubt, which may have been committed.
    #[arg(long)]
    drop_in_doubt: bool,
    #[command(flatten)]
    format: FormatFlag,
    #[command(flatten)]
    broker: Broker,
}

impl SkipDamageArgs {
    /// Runs the command.
    pub async fn run(self) -> ExitCode {
        let context = self.broker.context();
        match self.execute().await {
            Ok(report) => {
                context
                    .finish(self.report(&report).as_bytes(), self.outcome(&report))
                    .await
            }
            Err(error) => context.finish(&[], Err(error)).await,
        }
    }

    async fn execute(&self) -> Result<DamageReport> {
        let (topic, partition) = (&self.topic, self.partition);
        let offsets = self.from_offset.unwrap_or(0)..self.before_offset.unwrap_or(u64::MAX);
        ensure!(
            !offsets.is_empty(),
            "--before-offset must be above --from-offset"
        );
        let client = &mut ClusterClient::connect(&self.broker).await?;
        let count = i32::try_from(client.topic(topic, false).await?.partitions.len())?;
        ensure!(
            partition < count,
            "{topic} has no partition {partition} (partition count: {count})"
        );
        let request = SkipDamage {
            id: SystemClock.wall_ms(),
            topic: topic.clone(),
            partition,
            offsets,
            dry_run: !self.yes,
            drops_in_doubt: self.drop_in_doubt,
        };
        let mut shown_at = SystemClock.now();
        loop {
            let command = damage_command::Skip {
                request: request.clone(),
            };
            let report = call_admin(client, Route::Leader(topic, partition), &command).await?;
            let DamageReport { checked, end, .. } = &report;
            if report.is_done {
                return Ok(report);
            }
            if SystemClock.now() >= shown_at + PROGRESS_INTERVAL {
                shown_at = SystemClock.now();
                note(format_args!(
                    "still working; checked up to offset {} of {end}",
                    checked.end
                ));
            }
            SystemClock.sleep(POLL_INTERVAL).await;
        }
    }

    /// Fails unless the command did all that was asked.
    fn outcome(&self, report: &DamageReport) -> Result<()> {
        let mut reasons = Vec::new();
        if self.yes && !report.is_given_up && !report.in_doubt.is_empty() {
            let advice = self.doubt_advice();
            reasons.push(format!("nothing was given up, because {advice}"));
        }
        let unchecked = report.checked.end..report.end;
        if !unchecked.is_empty() {
            reasons.push(format!(
                "offsets {unchecked:?} were not checked, because of an open transaction or the \
                 limit on damaged ranges; run the command again for them"
            ));
        }
        ensure!(reasons.is_empty(), reasons.join("\n"));
        Ok(())
    }

    fn doubt_advice(&self) -> String {
        format!(
            "the records in doubt are intact and may have been committed; save each range with \
             `sq consume {} --partition {} --from START --count OFFSETS --json{}`, then repeat with \
             --yes --drop-in-doubt",
            self.topic,
            self.partition,
            self.broker.flags()
        )
    }

    fn report(&self, report: &DamageReport) -> String {
        let DamageReport {
            checked,
            damaged,
            in_doubt,
            ..
        } = report;
        let format = self.format.get();
        let table = |ranges: &[Range<u64>]| {
            let row = |r: &Range<u64>| [r.start, r.end, r.end - r.start].map(Into::into);
            Table::new(["start", "end", "offsets"]).with_rows(ranges.iter().map(row))
        };
        if format == Format::Json {
            let report = json!({
                "topic": self.topic,
                "partition": self.partition,
                "dry_run": !self.yes,
                "checked": checked,
                "end": report.end,
                "damaged": table(damaged).json(),
                "in_doubt": table(in_doubt).json(),
                "given_up": report.is_given_up,
            });
            return format!("{report}\n");
        }
        let mut text = String::new();
        for (title, ranges) in [("damaged:\n", damaged), ("in doubt:\n", in_doubt)] {
            if !ranges.is_empty() {
                text.extend([title, &table(ranges).render(format)]);
            }
        }
        let summary = if checked.is_empty() {
            "no offset was checked".to_owned()
        } else if text.is_empty() {
            format!("every offset in {checked:?} can be read")
        } else if report.is_given_up {
            "these offsets were given up".to_owned()
        } else if self.yes {
            return text;
        } else if in_doubt.is_empty() {
            "nothing was changed; repeat with --yes to give these offsets up".to_owned()
        } else {
            format!("nothing was changed; {}", self.doubt_advice())
        };
        format!("{text}{summary}\n")
    }
}
