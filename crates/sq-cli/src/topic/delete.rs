//! `sq topic delete`.

use std::process::ExitCode;

use kafka_protocol::messages::DeleteTopicsRequest;
use kafka_protocol::messages::delete_topics_request::DeleteTopicState;

use super::undo;
use crate::cluster_client::{
    Broker, ClusterClient, Route, TopicError, accepted, first, topic_name,
};
use crate::output::FormatFlag;
use crate::{confirm, finish};

/// Arguments of `sq topic delete`.
#[derive(Clone, Debug)]
pub struct DeleteTopicArgs {
    pub name: String,
    pub broker: Broker,
    pub yes: bool,
}

impl DeleteTopicArgs {
    /// Runs the command. On a terminal it asks first.
    pub async fn run(self, format: FormatFlag) -> ExitCode {
        let result = self.execute().await;
        let output = result
            .is_ok()
            .then(|| format.get().done("deleted", &self.name));
        finish(output.unwrap_or_default().as_bytes(), result)
    }

    async fn execute(&self) -> anyhow::Result<()> {
        let client = &mut ClusterClient::connect(&self.broker).await?;
        if !self.yes && confirm::is_interactive() {
            confirm::ask(
                client,
                &format!("Delete topic {}", self.name.escape_debug()),
            )
            .await?;
        }
        let has_window = undo::has_window(client, &self.name).await;
        let id = delete(&self.name, client).await?;
        if has_window
            && let Some(held) = undo::held(client, &self.name)
                .await
                .iter()
                .find(|held| held.id == id)
        {
            undo::suggest(&self.broker, held, "");
        }
        Ok(())
    }
}

/// Returns the topic's id.
pub(super) async fn delete(name: &str, client: &mut ClusterClient) -> Result<String, TopicError> {
    // Version 6 replaced the field that lists the topics.
    let request = DeleteTopicsRequest::default().with_timeout_ms(client.timeout_ms());
    let request = if client
        .highest::<DeleteTopicsRequest>()
        .is_some_and(|version| version >= 6)
    {
        let topic = DeleteTopicState::default().with_name(Some(topic_name(name)));
        request.with_topics(vec![topic])
    } else {
        request.with_topic_names(vec![topic_name(name)])
    };
    let response = client.call(Route::Controller, 6, &request, |r| {
        r.responses.first().map_or(0, |r| r.error_code)
    });
    let results = response.await?.responses.into_iter();
    let result = first(
        name,
        results.filter(|topic| topic.name == Some(topic_name(name))),
    )?;
    accepted(name, result.error_code, result.error_message.as_deref())?;
    Ok(result.topic_id.simple().to_string())
}
