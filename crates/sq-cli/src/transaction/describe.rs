//! `sq transaction describe`.

use anyhow::Result;
use clap::{ArgGroup, Args, value_parser};

use super::coordinator::{self, duration_ms};
use super::producers;
use crate::cluster_client::{Broker, ClusterClient};
use crate::output::{Cell, Format, Table};

/// Arguments of `sq transaction describe`.
#[derive(Clone, Debug, Args)]
#[command(group(ArgGroup::new("subject").required(true)))]
pub struct DescribeArgs {
    /// The transactional id.
    #[arg(group = "subject")]
    id: Option<String>,
    /// Show this topic's producers instead, and mark hanging transactions.
    #[arg(long, group = "subject")]
    topic: Option<String>,
    /// Show only this partition of the topic.
    #[arg(long, conflicts_with = "id", value_parser = value_parser!(i32).range(0..))]
    partition: Option<i32>,
    #[command(flatten)]
    pub(super) broker: Broker,
}

impl DescribeArgs {
    pub(super) async fn run(&self, client: &mut ClusterClient, format: Format) -> Result<String> {
        match &self.topic {
            Some(topic) => describe_topic(client, topic, self.partition, format).await,
            None => describe_id(client, self.id.as_deref().unwrap_or_default(), format).await,
        }
    }
}

async fn describe_id(client: &mut ClusterClient, id: &str, format: Format) -> Result<String> {
    let mut found = coordinator::describe(client, id).await?;
    let summary = Table::new([
        "transactional_id",
        "state",
        "producer_id",
        "producer_epoch",
        "timeout_ms",
        "start_time_ms",
        "duration_ms",
    ])
    .with_rows([[
        id.into(),
        found.transaction_state.as_str().into(),
        found.producer_id.0.into(),
        found.producer_epoch.into(),
        Cell::millis(found.transaction_timeout_ms),
        Cell::time_ms(Some(found.transaction_start_time_ms).filter(|ms| *ms >= 0)),
        Cell::millis(duration_ms(&found)),
    ]]);
    let mut topics = Table::new(["topic", "partitions"]);
    found.topics.sort_by(|a, b| a.topic.cmp(&b.topic));
    for topic in &mut found.topics {
        topic.partitions.sort_unstable();
        topics.row([
            topic.topic.as_str().into(),
            topic.partitions.as_slice().into(),
        ]);
    }
    if format == Format::Json {
        let object = summary.json_object([("topics", topics.json())]);
        return Ok(format!("{object}\n"));
    }
    let mut tables = vec![summary.render(format)];
    tables.extend((!found.topics.is_empty()).then(|| topics.render(format)));
    Ok(tables.join("\n"))
}

async fn describe_topic(
    client: &mut ClusterClient,
    topic: &str,
    only: Option<i32>,
    format: Format,
) -> Result<String> {
    let mut partitions = Vec::from_iter(only);
    if only.is_none() {
        for partition in client.topic(topic, false).await?.partitions {
            let index = partition.partition_index;
            // An offline partition should not hide the others.
            if partition.leader_id.0 < 0 {
                tracing::warn!("{topic}/{index} has no leader and is left out");
            } else {
                partitions.push(index);
            }
        }
    }
    let mut all = producers::describe_all(client, topic, &partitions).await?;
    producers::mark_hanging(client, topic, &mut all).await?;
    let rows = all.iter().map(|producer| {
        let state = &producer.state;
        let transaction = producer.start_offset().map(|_| {
            if producer.is_hanging {
                "hanging"
            } else {
                "open"
            }
        });
        [
            producer.partition.into(),
            state.producer_id.0.into(),
            state.producer_epoch.into(),
            Some(state.last_sequence).filter(|n| *n >= 0).into(),
            Cell::time_ms(Some(state.last_timestamp).filter(|ms| *ms >= 0)),
            transaction.into(),
            producer.start_offset().into(),
            producer.transactional_id.as_deref().into(),
        ]
    });
    let fields = [
        "partition",
        "producer_id",
        "producer_epoch",
        "last_sequence",
        "last_time_ms",
        "transaction",
        "start_offset",
        "transactional_id",
    ];
    Ok(Table::new(fields).with_rows(rows).render(format))
}
