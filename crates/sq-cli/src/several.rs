//! Runs a command for each of several names, such as topics.

use std::collections::BTreeSet;
use std::process::ExitCode;

use anyhow::Result;
use kafka_protocol::ResponseError;

use crate::cluster_client::{Broker, ClusterClient, TopicError};
use crate::output::note;
use crate::{confirm, finish};

/// Prints each outcome as it comes, and fails if any did. A `question` is asked first.
pub(crate) async fn run(
    broker: &Broker,
    names: &[String],
    question: Option<String>,
    mut action: impl AsyncFnMut(&mut ClusterClient, &str) -> Result<String>,
) -> ExitCode {
    let context = broker.context();
    let mut client = match connect(broker, question).await {
        Ok(client) => client,
        Err(error) => return context.finish(&[], Err(error)).await,
    };
    let (mut seen, mut code) = (BTreeSet::new(), ExitCode::SUCCESS);
    let mut left = names.iter().filter(|name| seen.insert(*name));
    while let Some(name) = left.next() {
        let outcome = match action(&mut client, name).await {
            Ok(output) => finish::<String>(output.as_bytes(), Ok(())),
            Err(error)
                if names.len() > 1
                    && matches!(error.downcast_ref(), Some(TopicError::Client(_))) =>
            {
                context.note(format_args!("{name}: {error}"));
                // Without any broker, each name would wait for the timeout.
                if client.metadata(Some(&[])).await.is_err() {
                    for name in left.by_ref() {
                        note(format_args!("{name}: not attempted"));
                    }
                }
                ExitCode::FAILURE
            }
            Err(error) => finish(&[], Err(context.complete(error))),
        };
        if outcome != ExitCode::SUCCESS {
            code = outcome;
        }
    }
    context.explain(code).await
}

async fn connect(broker: &Broker, question: Option<String>) -> Result<ClusterClient> {
    let mut client = ClusterClient::connect(broker).await?;
    if let Some(question) = question {
        confirm::ask(&mut client, &question).await?;
    }
    Ok(client)
}

/// Whether the broker said that the topic does not exist. No other failure counts for `--if-exists`.
pub(crate) fn is_unknown_topic(error: &TopicError) -> bool {
    matches!(
        error,
        TopicError::Refused {
            error: ResponseError::UnknownTopicOrPartition,
            ..
        }
    )
}
