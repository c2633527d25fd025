//! The question before a change that deletes records.

use std::io::{self, IsTerminal, Write};

use anyhow::{Result, ensure};

use crate::cluster_client::ClusterClient;
use crate::output::{Cell, Format, note};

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

/// Warns if the undo window gets shorter, and asks on a terminal unless the user `has_agreed`.
pub(crate) async fn shorter_window(
    client: &mut ClusterClient,
    [old, new]: [Option<&str>; 2],
    has_agreed: bool,
) -> Result<()> {
    let [old_ms, new_ms] = [old, new].map(|text| text?.parse::<u64>().ok());
    if let Some((old_ms, new_ms)) = old_ms.zip(new_ms).filter(|(old, new)| new < old) {
        let [old, new] = [old_ms, new_ms].map(|ms| Cell::millis(ms).text(Format::Terminal));
        note(format_args!(
            "warning: the undo window falls from {old} to {new}, so older deletions become final at once"
        ));
        if !has_agreed && is_interactive() {
            ask(client, "Shorten the undo window").await?;
        }
    }
    Ok(())
}
