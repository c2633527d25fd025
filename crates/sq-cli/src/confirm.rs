//! The question before a change that deletes records, and the check before one that cannot be undone.
//!
//! Rules:
//! - A command that makes a deletion final needs `--yes`, also on a terminal, and also if it cannot tell.
//!   Checked by `nothing_becomes_final_without_yes`.

use std::fmt::Display;
use std::io::{self, IsTerminal, Write};

use anyhow::{Result, anyhow, ensure};
use kafka_protocol::messages::DescribeConfigsRequest;
use kafka_protocol::messages::describe_configs_request::DescribeConfigsResource;
use sq_protocol::admin::cluster::ClusterAdminRequest;
use sq_protocol::admin::undo::{Protection, undo_command};

use crate::admin::call_admin;
use crate::cluster_client::{ClusterClient, Route, text};
use crate::output::{Cell, Format};

/// Whether a person can see a question and answer it.
pub(crate) fn is_interactive() -> bool {
    io::stdin().is_terminal() && io::stderr().is_terminal()
}

/// Names the cluster, which may not be the one that was meant, and fails unless the user agrees.
pub(crate) async fn ask(client: &mut ClusterClient, action: &str) -> Result<()> {
    let metadata = client.metadata(Some(&[])).await?;
    let id = metadata.cluster_id.as_deref().unwrap_or("without an id");
    let first = metadata.brokers.first();
    let address = first.map_or_else(String::new, |b| {
        format!(" at {}:{}", b.host.escape_debug(), b.port)
    });
    write!(
        io::stderr(),
        "{action} in cluster {}{address}? [y/N] ",
        id.escape_debug()
    )?;
    let mut answer = String::new();
    io::stdin().read_line(&mut answer)?;
    let agrees = matches!(&*answer.trim().to_lowercase(), "y" | "yes");
    ensure!(agrees, "nothing was changed");
    Ok(())
}

/// The error of a command that lacks `--yes`.
pub(crate) fn needs_yes(reason: impl Display) -> anyhow::Error {
    anyhow!("{reason}; nothing was changed; to go ahead, repeat with --yes")
}

/// What it means if the undo window gets shorter.
pub(crate) fn shorter_window(old_ms: u64, new_ms: u64) -> Option<String> {
    let [old, new] = [old_ms, new_ms].map(|ms| Cell::millis(ms).text(Format::Terminal));
    (new_ms < old_ms).then(|| {
        format!(
            "the undo window falls from {old} to {new}, so older deletions become final at once"
        )
    })
}

/// What an undo could do about a deletion in a topic, or else of a group's offsets.
pub(crate) async fn protection(client: &mut ClusterClient, topic: Option<&str>) -> Protection {
    let command = undo_command::Protection {
        topic: topic.map(str::to_owned),
    };
    // Other servers close the connection at sq's own requests.
    let lacking = if client.lacks_own::<ClusterAdminRequest>().await {
        "the server reports no undo window".to_owned()
    } else {
        match call_admin(client, Route::Any, &command).await {
            Ok(protection) => return protection,
            Err(error) => format!("its undo window is unknown ({error})"),
        }
    };
    let has_window = described_window(client, topic)
        .await
        .is_some_and(|ms| ms != "0");
    Protection {
        lacking: (!has_window).then_some(lacking),
        delays_compaction: false,
    }
}

/// The window among the settings of a topic or a broker, which is all that a broker tells before its upgrade.
async fn described_window(client: &mut ClusterClient, topic: Option<&str>) -> Option<String> {
    const TOPIC: i8 = 2;
    const BROKER: i8 = 4;
    let (id, route) = client.every_broker().await.ok()?.into_iter().next()?;
    let (kind, name, key) = match topic {
        Some(topic) => (TOPIC, topic.to_owned(), sq_config::UNDO_WINDOW),
        None => (BROKER, id.to_string(), "undo.window_ms"),
    };
    let resource = DescribeConfigsResource::default()
        .with_resource_type(kind)
        .with_resource_name(text(&name))
        .with_configuration_keys(None);
    let request = DescribeConfigsRequest::default().with_resources(vec![resource]);
    let response = client.call(route, 4, &request, |_| 0).await.ok()?;
    let mut settings = response
        .results
        .into_iter()
        .flat_map(|result| result.configs);
    let found = settings.find(|setting| setting.name.as_str() == key)?;
    Some(found.value?.to_string())
}

/// Fails unless the deletion of `what`, a topic or else a group's offsets, could be undone.
pub(crate) async fn check_undoable(
    client: &mut ClusterClient,
    topic: Option<&str>,
    what: impl Display,
) -> Result<()> {
    match protection(client, topic).await.lacking {
        Some(why) => Err(needs_yes(format!(
            "the deletion of {what} would be final, because {why}"
        ))),
        None => Ok(()),
    }
}
