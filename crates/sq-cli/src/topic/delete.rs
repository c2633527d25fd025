//! `sq topic delete`.

use std::process::ExitCode;

use clap::Args;
use kafka_protocol::messages::DeleteTopicsRequest;
use kafka_protocol::messages::delete_topics_request::DeleteTopicState;

use super::undo;
use crate::cluster_client::{
    Broker, ClusterClient, Route, TopicError, accepted, first, topic_name,
};
use crate::output::FormatFlag;
use crate::{confirm, several};

/// Arguments of `sq topic delete`.
#[derive(Clone, Debug, Args)]
pub struct DeleteTopicArgs {
    /// Topic names.
    #[arg(value_name = "NAME", required = true, value_delimiter = ',')]
    names: Vec<String>,
    /// Succeed if a topic does not exist.
    #[arg(long)]
    if_exists: bool,
    /// Do not ask on a terminal, and go ahead if the deletion cannot be undone.
    #[arg(long)]
    yes: bool,
    #[command(flatten)]
    broker: Broker,
}

impl DeleteTopicArgs {
    /// Runs the command. On a terminal it asks first.
    pub async fn run(self, format: FormatFlag) -> ExitCode {
        let question = (!self.yes && confirm::is_interactive()).then(|| {
            let noun = if self.names.len() == 1 {
                "topic"
            } else {
                "topics"
            };
            format!("Delete {noun} {}", self.names.join(", ").escape_debug())
        });
        several::run(&self.broker, &self.names, question, async |client, name| {
            if !self.yes {
                let what = format!("topic {}", name.escape_debug());
                confirm::check_undoable(client, Some(name), what).await?;
            }
            let has_window = undo::has_window(client, name).await;
            let id = match delete(name, client).await {
                Err(error) if self.if_exists && several::is_unknown_topic(&error) => {
                    return Ok(format.get().missing("topic", name));
                }
                id => id?,
            };
            if has_window
                && let Some(held) = undo::held(client, name)
                    .await
                    .iter()
                    .find(|held| held.id == id)
            {
                undo::suggest(&self.broker, held, "");
            }
            Ok(format.get().done("deleted", name))
        })
        .await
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
