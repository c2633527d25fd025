//! `sq transaction abort`.
//!
//! The coordinator aborts a transaction in progress on all its partitions when `InitProducerId`
//! fences the producer. A hanging transaction gets an abort marker from `WriteTxnMarkers`.

use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use clap::{ArgGroup, Args, value_parser};
use kafka_protocol::ResponseError;
use kafka_protocol::messages::write_txn_markers_request::{
    WritableTxnMarker, WritableTxnMarkerTopic,
};
use kafka_protocol::messages::{
    InitProducerIdRequest, WriteTxnMarkersRequest, WriteTxnMarkersResponse,
};
use serde_json::json;
use sq_sim::{Clock, SystemClock};

use super::coordinator::{self, State, check_id};
use super::producers::{self, Producer};
use crate::cluster_client::{Broker, ClusterClient, Route, check, text, topic_name};
use crate::output::Format;

const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Arguments of `sq transaction abort`.
#[derive(Clone, Debug, Args)]
#[command(override_usage = "sq transaction abort [OPTIONS] <ID>
       sq transaction abort [OPTIONS] --topic <TOPIC> --partition <PARTITION> \
<--producer-id <N>|--start-offset <OFFSET>>")]
#[command(group(ArgGroup::new("subject").required(true)))]
#[command(group(ArgGroup::new("hanging").conflicts_with("id")))]
pub struct AbortArgs {
    /// The transactional id. Its producer is fenced, and must be restarted.
    #[arg(group = "subject")]
    id: Option<String>,
    /// Abort a hanging transaction on a partition of this topic instead.
    #[arg(long, group = "subject", requires = "partition", requires = "hanging")]
    topic: Option<String>,
    /// The partition of the hanging transaction.
    #[arg(long, conflicts_with = "id", value_parser = value_parser!(i32).range(0..))]
    partition: Option<i32>,
    /// The producer id of the hanging transaction.
    #[arg(long, group = "hanging", value_name = "N", value_parser = value_parser!(i64).range(0..))]
    producer_id: Option<i64>,
    /// The first offset of the hanging transaction.
    #[arg(long, group = "hanging", value_name = "OFFSET", value_parser = value_parser!(i64).range(0..))]
    start_offset: Option<i64>,
    #[command(flatten)]
    pub(super) broker: Broker,
}

impl AbortArgs {
    pub(super) async fn run(&self, client: &mut ClusterClient, format: Format) -> Result<String> {
        let (Some(topic), Some(partition)) = (&self.topic, self.partition) else {
            let id = self.id.as_deref().unwrap_or_default();
            abort_in_progress(client, id).await?;
            return Ok(match format {
                Format::Json => format.done("aborted", id),
                _ => format!("aborted the transaction of {id:?} and fenced its producer\n"),
            });
        };
        let producer = self.find_hanging(client, topic, partition).await?;
        write_abort_marker(client, topic, &producer).await?;
        let (id, start) = (
            producer.state.producer_id.0,
            producer.state.current_txn_start_offset,
        );
        Ok(match format {
            Format::Json => {
                let aborted = json!({
                    "topic": topic, "partition": partition, "producer_id": id, "start_offset": start,
                });
                format!("{}\n", json!({ "aborted": aborted }))
            }
            _ => format!(
                "aborted the transaction of producer {id} on {topic}/{partition} from offset {start}\n"
            ),
        })
    }

    async fn find_hanging(
        &self,
        client: &mut ClusterClient,
        topic: &str,
        partition: i32,
    ) -> Result<Producer> {
        let wanted = match (self.producer_id, self.start_offset) {
            (Some(id), _) => format!("of producer {id}"),
            (_, offset) => format!("from offset {}", offset.unwrap_or_default()),
        };
        let missing = || format!("{topic}/{partition} has no open transaction {wanted}");
        let mut found = producers::describe(client, topic, partition).await?;
        found.retain(|producer| {
            producer.start_offset().is_some_and(|offset| {
                self.start_offset == Some(offset)
                    || self.producer_id == Some(producer.state.producer_id.0)
            })
        });
        producers::mark_hanging(client, topic, &mut found).await?;
        let producer = found.pop().with_context(missing)?;
        if producer.is_hanging {
            return Ok(producer);
        }
        let id = producer.transactional_id.with_context(missing)?;
        bail!(
            "the transaction {wanted} on {topic}/{partition} is still in progress under the \
             transactional id {id:?}; abort it on all its partitions with `sq transaction abort ID`"
        )
    }
}

async fn abort_in_progress(client: &mut ClusterClient, id: &str) -> Result<()> {
    // `InitProducerId` would create an unknown id, and fence an idle producer.
    let found = coordinator::describe(client, id).await?;
    let state = found.transaction_state.as_str();
    match State::parse(state) {
        Some(State::Ongoing) => {}
        Some(State::PrepareCommit) => bail!("the transaction of {id:?} is already committing"),
        Some(State::PrepareAbort) => bail!("the transaction of {id:?} is already aborting"),
        _ => bail!("{id:?} has no transaction in progress; its state is {state}"),
    }
    let request = InitProducerIdRequest::default()
        .with_transactional_id(Some(text(id).into()))
        .with_transaction_timeout_ms(found.transaction_timeout_ms);
    let (deadline, mut is_aborting) = (client.deadline(), false);
    loop {
        let route = Route::TransactionCoordinator(id);
        let response = client.call(route, 4, &request, |r| r.error_code).await?;
        if response.error_code != ResponseError::ConcurrentTransactions.code() {
            check_id(id, response.error_code, "Write")?;
            ensure!(
                is_aborting,
                "the transaction of {id:?} ended first, and may have committed; its producer is fenced"
            );
            return Ok(());
        }
        if !is_aborting {
            // A commit that came first gives the same error.
            match State::parse(&coordinator::describe(client, id).await?.transaction_state) {
                Some(State::PrepareCommit | State::CompleteCommit) => {
                    bail!("the transaction of {id:?} committed before it could be aborted")
                }
                state => is_aborting = state != Some(State::Ongoing),
            }
        }
        ensure!(
            SystemClock.now() < deadline,
            "the abort of {id:?} has not reached all its partitions yet; \
             follow it with `sq transaction describe ID`"
        );
        SystemClock.sleep(POLL_INTERVAL).await;
    }
}

async fn write_abort_marker(
    client: &mut ClusterClient,
    topic: &str,
    producer: &Producer,
) -> Result<()> {
    let (partition, state) = (producer.partition, &producer.state);
    let target = WritableTxnMarkerTopic::default()
        .with_name(topic_name(topic))
        .with_partition_indexes(vec![partition]);
    let marker = WritableTxnMarker::default()
        .with_producer_id(state.producer_id)
        .with_producer_epoch(state.producer_epoch.try_into()?)
        .with_coordinator_epoch(state.coordinator_epoch.max(0))
        .with_transaction_result(false)
        .with_topics(vec![target]);
    let request = WriteTxnMarkersRequest::default().with_markers(vec![marker]);
    let code = |r: &WriteTxnMarkersResponse| {
        let topics = r.markers.iter().flat_map(|marker| &marker.topics);
        let result = topics.flat_map(|topic| &topic.partitions).next();
        result.map_or(-1, |partition| partition.error_code)
    };
    let response = client
        .call(Route::Leader(topic, partition), 1, &request, code)
        .await?;
    match ResponseError::try_from_code(code(&response)) {
        Some(ResponseError::ClusterAuthorizationFailed) => {
            bail!("not authorized: requires Alter on the cluster")
        }
        Some(ResponseError::InvalidProducerEpoch) => bail!(
            "producer {} has a newer epoch on {topic}/{partition}; describe the topic again",
            state.producer_id.0
        ),
        _ => check(&format!("{topic}/{partition}"), code(&response), None),
    }
}
