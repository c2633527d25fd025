//! The question before a change that deletes records.

use std::io::{self, IsTerminal, Write};

use anyhow::{Result, ensure};

use crate::cluster_client::ClusterClient;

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
