//! `sq upgrade`.

use std::process::ExitCode;

use anyhow::{Result, ensure};
use clap::{Args, Subcommand};
use serde::Serialize;
use serde_json::json;
use sq_meta::{FEATURE_LEVEL, RELEASED_VERSION};
use sq_protocol::admin::cluster::{BrokerStatus, ClusterStatus, OpenUpgrade, admin};

use super::Options;
use crate::admin::call_admin;
use crate::cluster_client::{ClusterClient, Route};
use crate::confirm;
use crate::output::{Cell, Format, Table};

const VERSION: &str = env!("CARGO_PKG_VERSION");
const PREVIOUS: &str = "the previous version";

/// Arguments of `sq upgrade`.
#[derive(Clone, Debug, Args)]
#[command(args_conflicts_with_subcommands = true)]
pub struct UpgradeArgs {
    #[command(subcommand)]
    command: Option<UpgradeCommand>,
    #[command(flatten)]
    options: Options,
}

#[derive(Clone, Debug, Subcommand)]
enum UpgradeCommand {
    /// Enable the new version's features. The previous version can then no longer open the data.
    Finalize {
        /// Do not ask first.
        #[arg(long)]
        yes: bool,
        #[command(flatten)]
        options: Options,
    },
}

impl UpgradeArgs {
    pub(crate) async fn run(self) -> ExitCode {
        let (options, done) = match &self.command {
            None => (&self.options, show(&self.options).await),
            Some(UpgradeCommand::Finalize { yes, options }) => {
                (options, finalize(options, *yes).await)
            }
        };
        options.broker.context().finish(&[], done).await
    }
}

async fn show(options: &Options) -> Result<()> {
    let mut client = ClusterClient::connect(&options.broker).await?;
    let (_, status) = newest_status(&mut client).await?;
    let report = Report::of(&status);
    options.print(
        &report,
        &options
            .broker
            .context()
            .complete(report.text(options.format.get())),
    )
}

async fn finalize(options: &Options, has_agreed: bool) -> Result<()> {
    let mut client = ClusterClient::connect(&options.broker).await?;
    let (route, status) = newest_status(&mut client).await?;
    let print = |level: u32, changed: bool, text: &str| {
        let value = json!({ "feature_level": level, "changed": changed });
        options.print(&value, &format!("{text}; the feature level is {level}"))
    };
    let Some(upgrade) = &status.upgrade else {
        ensure!(
            status.feature_level >= FEATURE_LEVEL,
            "nothing was changed, because no broker that answered runs version {VERSION}; upgrade every broker first"
        );
        return print(
            status.feature_level,
            false,
            "the upgrade is already finalized",
        );
    };
    if !has_agreed {
        let previous = previous(upgrade);
        ensure!(
            confirm::is_interactive(),
            "after finalizing, {previous} can no longer open the data; pass --yes to go on"
        );
        let action = format!("Give up the way back to {previous}, and finalize the upgrade");
        confirm::ask(&mut client, &action).await?;
    }
    let level = call_admin(&mut client, route, &admin::FinalizeUpgrade {}).await?;
    print(level, true, "the upgrade is finalized")
}

/// The status from a broker that knows of the upgrade, if there is one. An older broker does not.
async fn newest_status(client: &mut ClusterClient) -> Result<(Route<'static>, ClusterStatus)> {
    let first = call_admin(client, Route::Any, &admin::Status {}).await?;
    if is_informed(&first) {
        return Ok((Route::Any, first));
    }
    for (_, route) in client.every_broker().await? {
        // The upgraded broker may be the one that has failed.
        let Ok(status) = call_admin(client, route, &admin::Status {}).await else {
            continue;
        };
        if status.upgrade.is_some() && is_informed(&status) {
            return Ok((route, status));
        }
    }
    Ok((Route::Any, first))
}

/// Whether the broker that reports knows the highest feature level that a member supports.
fn is_informed(status: &ClusterStatus) -> bool {
    let known = (status.upgrade.as_ref()).map_or(status.feature_level, |open| open.new_level);
    status
        .brokers
        .iter()
        .all(|broker| broker.feature_level <= Some(known))
}

fn previous(upgrade: &OpenUpgrade) -> &str {
    let version = upgrade.previous_version.as_deref();
    version.unwrap_or(PREVIOUS)
}

/// How far a broker has come.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stage {
    Unknown,
    NotUpgraded,
    Upgraded,
    /// It cannot go back for now.
    Blocked,
    Finalized,
}

impl Stage {
    fn of(broker: &BrokerStatus, status: &ClusterStatus) -> Self {
        let Some(upgrade) = &status.upgrade else {
            return match broker.version {
                None => Self::Unknown,
                Some(_) if status.feature_level < FEATURE_LEVEL => Self::NotUpgraded,
                Some(_) => Self::Finalized,
            };
        };
        match broker.directory_level {
            None => Self::Unknown,
            Some(level) if level > upgrade.previous_level => Self::Finalized,
            _ if broker.feature_level < Some(upgrade.new_level) => Self::NotUpgraded,
            _ if broker.refuses_older_releases == Some(true) => Self::Blocked,
            _ => Self::Upgraded,
        }
    }

    fn name(self) -> &'static str {
        match self {
            Self::Unknown => "unknown",
            Self::NotUpgraded => "not-upgraded",
            Self::Upgraded => "upgraded",
            Self::Blocked => "blocked",
            Self::Finalized => "finalized",
        }
    }
}

impl Serialize for Stage {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(self.name())
    }
}

#[derive(Serialize)]
struct Row<'a> {
    id: u32,
    version: Option<&'a str>,
    stage: Stage,
}

#[derive(Serialize)]
struct Report<'a> {
    feature_level: u32,
    /// Unknown while it depends on a broker that does not answer.
    can_go_back: Option<bool>,
    upgrade: Option<&'a OpenUpgrade>,
    brokers: Vec<Row<'a>>,
}

impl<'a> Report<'a> {
    fn of(status: &'a ClusterStatus) -> Self {
        let upgrade = status.upgrade.as_ref();
        let rows = status.brokers.iter().map(|broker| Row {
            id: broker.id,
            version: broker.version.as_deref(),
            stage: Stage::of(broker, status),
        });
        let brokers: Vec<_> = rows.collect();
        let has = |stage| brokers.iter().any(|row| row.stage == stage);
        let is_closed = match upgrade {
            Some(open) => {
                open.has_unsupported_bucket || has(Stage::Finalized) || has(Stage::Blocked)
            }
            // Beside older brokers, one that does not answer may have been upgraded.
            None => status.feature_level >= FEATURE_LEVEL || !has(Stage::Unknown),
        };
        Self {
            feature_level: status.feature_level,
            can_go_back: (is_closed || !has(Stage::Unknown)).then_some(!is_closed),
            upgrade,
            brokers,
        }
    }

    /// Names the brokers at `stage`, if there are any.
    fn at(&self, stage: Stage) -> Option<String> {
        let rows = self.brokers.iter().filter(|row| row.stage == stage);
        let ids: Vec<_> = rows.map(|row| row.id.to_string()).collect();
        let plural = if ids.len() > 1 { "s" } else { "" };
        (!ids.is_empty()).then(|| format!("broker{plural} {}", ids.join(", ")))
    }

    fn text(&self, format: Format) -> String {
        let rows = self.brokers.iter();
        let rows = rows.map(|row| {
            [
                row.id.into(),
                Cell::from(row.version),
                row.stage.name().into(),
            ]
        });
        let table = Table::new(["id", "version", "stage"]).with_rows(rows);
        let table = table.render(format);
        let level = self.feature_level;
        let Some(upgrade) = self.upgrade else {
            return format!(
                "{table}{} The feature level is {level}.",
                self.without_upgrade()
            );
        };
        format!(
            "{table}Going back to {} is {}.\nFinalizing raises the feature level from {level} to {}, and enables: {}.\n{}",
            previous(upgrade),
            self.way_back(),
            upgrade.new_level,
            upgrade.enables.join("; "),
            self.next_step(),
        )
    }

    fn without_upgrade(&self) -> String {
        if self.feature_level >= FEATURE_LEVEL {
            return "No upgrade is open, so going back is not possible.".to_owned();
        }
        match self.at(Stage::Unknown) {
            None => format!("No broker runs version {VERSION}, so no upgrade is open."),
            Some(brokers) => format!(
                "No broker that answered has been upgraded, and there is no answer from {brokers}.\n\
                 An upgraded broker can go back to {RELEASED_VERSION} unless you have begun to finalize."
            ),
        }
    }

    fn way_back(&self) -> String {
        if let Some(brokers) = self.at(Stage::Finalized) {
            format!("not possible for {brokers}, where the data directory has the new version")
        } else if self.upgrade.is_some_and(|open| open.has_unsupported_bucket) {
            "not possible until you move to a bucket in S3 or a directory, because that version cannot use Azure or Google Cloud".to_owned()
        } else if let Some(brokers) = self.at(Stage::Blocked) {
            format!(
                "not possible for {brokers} until its directory version is written; see the log"
            )
        } else if let Some(brokers) = self.at(Stage::Unknown) {
            format!("possible for the brokers that answered, and unknown for {brokers}")
        } else {
            "possible".to_owned()
        }
    }

    fn next_step(&self) -> String {
        let steps = [
            (Stage::NotUpgraded, "upgrade"),
            (Stage::Unknown, "start or decommission"),
        ];
        let steps = steps.map(|(stage, verb)| Some(format!("{verb} {}, then ", self.at(stage)?)));
        let before: String = steps.into_iter().flatten().collect();
        format!("To finalize, {before}run `sq upgrade finalize --yes`.")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The report on an upgraded broker 1, and a broker 2 with these levels.
    fn beside(supported: u32, directory: Option<u32>, refuses: bool) -> (Option<bool>, String) {
        let broker = |id, supported, directory, refuses| {
            json!({
                "id": id, "state": "active", "leaders": 0, "segments": 0, "feature_level": supported,
                "directory_level": directory, "refuses_older_releases": refuses,
            })
        };
        let status = serde_json::from_value(json!({
            "cluster_id": "c", "standalone": false, "reported_by": 1, "feature_level": 13,
            "upgrade": {"previous_version": "0.1.3", "previous_level": 13, "new_level": 14, "enables": ["a"]},
            "brokers": [broker(1, 14, Some(13), false), broker(2, supported, directory, refuses)],
        }));
        let status = status.unwrap();
        let report = Report::of(&status);
        (report.can_go_back, report.text(Format::Plain))
    }

    #[test]
    fn the_way_back_is_promised_only_for_brokers_that_confirm_it() {
        for ((can_go_back, text), expected, part) in [
            (
                beside(14, Some(13), false),
                Some(true),
                "0.1.3 is possible.",
            ),
            (
                beside(13, Some(13), false),
                Some(true),
                "upgrade broker 2, then run",
            ),
            (beside(13, None, false), None, "unknown for broker 2"),
            (
                beside(14, Some(13), true),
                Some(false),
                "for broker 2 until",
            ),
            (
                beside(14, Some(14), false),
                Some(false),
                "for broker 2, where",
            ),
        ] {
            assert_eq!(can_go_back, expected, "{text}");
            assert!(
                text.contains(part) && text.contains("enables: a."),
                "{text}"
            );
        }
    }

    #[test]
    fn a_bucket_that_the_previous_version_cannot_use_closes_the_way_back() {
        let status = serde_json::from_value(json!({
            "cluster_id": "c", "standalone": true, "reported_by": 1, "feature_level": 13, "brokers": [],
            "upgrade": {"previous_level": 13, "new_level": 14, "enables": [], "has_unsupported_bucket": true},
        }));
        let status = status.unwrap();
        let report = Report::of(&status);
        assert_eq!(report.can_go_back, Some(false));
        assert!(report.text(Format::Plain).contains("until you move"));
    }

    #[test]
    fn only_a_broker_of_the_newest_version_is_informed() {
        for (new_level, expected) in [(16, false), (17, true)] {
            let status = serde_json::from_value(json!({
                "cluster_id": "c", "standalone": false, "reported_by": 1, "feature_level": 13,
                "upgrade": {"previous_level": 13, "new_level": new_level, "enables": []},
                "brokers": [{"id": 2, "state": "active", "leaders": 0, "segments": 0, "version": "0.1.5", "feature_level": 17}],
            }));
            assert_eq!(is_informed(&status.unwrap()), expected);
        }
    }

    #[test]
    fn a_silent_broker_beside_older_ones_may_still_go_back() {
        let older = sq_meta::RELEASED_LEVEL;
        for (level, version, expected, part) in [
            (older, None, None, "can go back to 0.1.4"),
            (older, Some("0.1.4"), Some(false), "not-upgraded"),
            (FEATURE_LEVEL, None, Some(false), "No upgrade is open"),
        ] {
            let status = serde_json::from_value(json!({
                "cluster_id": "c", "standalone": false, "reported_by": 1, "feature_level": level,
                "brokers": [{"id": 2, "state": "active", "leaders": 0, "segments": 0, "version": version}],
            }));
            let status = status.unwrap();
            let report = Report::of(&status);
            let text = report.text(Format::Plain);
            assert_eq!(report.can_go_back, expected, "{text}");
            assert!(text.contains(part), "{text}");
        }
    }
}
