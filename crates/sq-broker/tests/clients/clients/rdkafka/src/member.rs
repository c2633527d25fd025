//! Group member for `groups.py`. The suite's README has the output format.

use std::time::Duration;

use rdkafka::ClientContext;
use rdkafka::consumer::{BaseConsumer, Consumer, ConsumerContext, Rebalance};
use rdkafka::message::Message;

use crate::{Outcome, base};

struct Listener;

impl ClientContext for Listener {}

impl ConsumerContext for Listener {
    fn pre_rebalance(&self, _: &BaseConsumer<Self>, rebalance: &Rebalance<'_>) {
        let (event, partitions) = match rebalance {
            Rebalance::Assign(partitions) => ("assigned", partitions),
            Rebalance::Revoke(partitions) => ("revoked", partitions),
            Rebalance::Error(error) => return eprintln!("{error}"),
        };
        let elements = partitions.elements();
        let indexes: Vec<_> = elements.iter().map(|e| e.partition().to_string()).collect();
        println!("{event} {}", indexes.join(" "));
    }
}

pub(crate) fn run(bootstrap: &str, topic: &str, group: &str, mode: &str) -> Outcome<()> {
    let mut config = base(bootstrap);
    config.set("group.id", group);
    if mode != "default" {
        config.set("auto.offset.reset", "earliest");
        config.set("auto.commit.interval.ms", "500");
    }
    if matches!(mode, "eager" | "cooperative") {
        config.set("session.timeout.ms", "10000");
        config.set("heartbeat.interval.ms", "500");
    }
    if mode == "cooperative" {
        config.set("partition.assignment.strategy", "cooperative-sticky");
    } else if mode == "consumer" {
        config.set("group.protocol", "consumer");
    }
    let consumer: BaseConsumer<_> = config.create_with_context(Listener)?;
    consumer.subscribe(&[topic])?;
    let input = std::thread::Builder::new()
        .name("input".into())
        .spawn(|| std::io::read_to_string(std::io::stdin()))?;
    while !input.is_finished() {
        match consumer.poll(Duration::from_millis(200)) {
            Some(Ok(record)) => {
                let value = String::from_utf8_lossy(record.payload().unwrap_or_default());
                println!("record {} {} {value}", record.partition(), record.offset());
            }
            // A broker restart surfaces here as a transport error.
            Some(Err(error)) => eprintln!("{error}"),
            None => {}
        }
    }
    Ok(())
}
