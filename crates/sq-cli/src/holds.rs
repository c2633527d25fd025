//! Lists and brings back what the undo window holds, for the commands that undo.

use anyhow::Result;
use sq_protocol::admin::undo::{Held, Lifted, UndoRequest, Undone, undo_command};

use crate::admin::call_admin;
use crate::cluster_client::{Broker, ClusterClient, Route};

pub(crate) async fn list(
    client: &mut ClusterClient,
    route: Route<'_>,
    topic: Option<&str>,
    waits: bool,
) -> Result<Vec<Held>> {
    let topic = topic.map(str::to_owned);
    call_admin(client, route, &undo_command::List { topic, waits }).await
}

/// A standalone broker may close and move every partition of a topic before it answers.
pub(crate) async fn be_patient(client: &mut ClusterClient) -> Result<()> {
    if client.every_broker().await?.len() == 1 {
        client.allow_for_throttle(120_000);
    }
    Ok(())
}

/// `None` unless every broker answers.
async fn largest_bytes(client: &mut ClusterClient, topic: &str) -> Option<u64> {
    let command = undo_command::Measure {
        topic: topic.to_owned(),
    };
    let mut largest = 0;
    for (_, route) in client.every_broker().await.ok()? {
        largest = call_admin(client, route, &command).await.ok()?.max(largest);
    }
    Some(largest)
}

pub(crate) async fn restore(client: &mut ClusterClient, request: UndoRequest) -> Result<Undone> {
    let topic = request.topic.clone();
    Ok(restore_all(client, &topic, vec![request])
        .await?
        .pop()
        .unwrap_or_default())
}

/// Sends requests for one topic in turn.
pub(crate) async fn restore_all(
    client: &mut ClusterClient,
    topic: &str,
    requests: Vec<UndoRequest>,
) -> Result<Vec<Undone>> {
    let dry_run = requests.iter().all(|request| request.dry_run);
    let (largest_bytes, mut all) = (largest_bytes(client, topic).await, Vec::new());
    be_patient(client).await?;
    for mut request in requests {
        request.largest_bytes = largest_bytes;
        all.push(call_admin(client, Route::Any, &undo_command::Restore { request }).await?);
    }
    if !dry_run {
        // A broker catches up before it answers, so that the next client finds the records.
        let brokers = client.every_broker().await.unwrap_or_default();
        for (_, route) in brokers.iter().filter(|_| brokers.len() > 1) {
            let _ = list(client, *route, Some(topic), false).await;
        }
    }
    Ok(all)
}

pub(crate) fn describe_lifted(
    broker: &Broker,
    topic: &str,
    lifted: &Lifted,
    is_done: bool,
) -> String {
    let Lifted {
        setting,
        old_value,
        was_set,
        new_value,
    } = lifted;
    let verb = if is_done { "is now" } else { "would become" };
    let origin = if *was_set { "" } else { " by default" };
    let new_value = new_value.map_or("-1".to_owned(), |value| value.to_string());
    format!(
        "{setting} {verb} {new_value}, because {old_value}{origin} would expire the records again; set a limit with \
         `sq topic alter {topic} --config {setting}=VALUE{}`",
        broker.flags()
    )
}
