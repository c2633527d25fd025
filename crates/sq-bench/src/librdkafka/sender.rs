//! A producer whose flushes and commits return as soon as the broker has answered.

use std::thread;
use std::time::Duration;

use anyhow::{Result, ensure};
use rdkafka::bindings as c;
use rdkafka::client::{Client, ClientContext};
use rdkafka::error::{KafkaError, RDKafkaErrorCode};
use rdkafka::producer::{BaseProducer, BaseRecord, Producer as _};

use super::{CLIENT_TIMEOUT, PAUSE, config};

pub(crate) struct Sender {
    producer: BaseProducer,
    topic: String,
    is_transactional: bool,
}

impl Sender {
    pub(crate) fn start(bootstrap: &str, topic: &str, settings: &[(&str, &str)]) -> Result<Self> {
        let mut config = config(bootstrap);
        // Without success reports, a flush needs nobody to poll.
        config.set("delivery.report.only.error", "true");
        for &(key, value) in settings {
            config.set(key, value);
        }
        let producer: BaseProducer = config.create()?;
        producer
            .client()
            .fetch_metadata(Some(topic), CLIENT_TIMEOUT)?;
        let is_transactional = config.get("transactional.id").is_some();
        if is_transactional {
            producer.init_transactions(CLIENT_TIMEOUT)?;
        }
        Ok(Self {
            producer,
            topic: topic.to_owned(),
            is_transactional,
        })
    }

    /// Begins a transaction, if the producer is transactional.
    pub(crate) fn begin(&self) -> Result<()> {
        if self.is_transactional {
            self.producer.begin_transaction()?;
        }
        Ok(())
    }

    /// Queues a record for partition 0. If the queue is full, pauses and returns false.
    pub(crate) fn offer(&self, value: &[u8]) -> Result<bool> {
        self.offer_to(0, value)
    }

    pub(crate) fn offer_to(&self, partition: i32, value: &[u8]) -> Result<bool> {
        let record = BaseRecord::<[u8], [u8]>::to(&self.topic)
            .partition(partition)
            .payload(value);
        match self.producer.send(record) {
            Ok(()) => Ok(true),
            Err((KafkaError::MessageProduction(RDKafkaErrorCode::QueueFull), _)) => {
                thread::park_timeout(PAUSE);
                Ok(false)
            }
            Err((error, _)) => Err(error.into()),
        }
    }

    /// Waits until every record is acknowledged, and commits the transaction if there is one.
    pub(crate) fn commit(&self) -> Result<()> {
        // A failed record stays in the queue, because its report is never polled.
        flush(self.producer.client(), CLIENT_TIMEOUT)?;
        if self.is_transactional {
            self.producer.commit_transaction(CLIENT_TIMEOUT)?;
        }
        Ok(())
    }
}

/// Waits until the producer's queue is empty. A record leaves it when its delivery report, if any, has been polled.
#[expect(unsafe_code, reason = "the safe flush waits in steps of 100 ms")]
pub(crate) fn flush(producer: &Client<impl ClientContext>, timeout: Duration) -> Result<()> {
    let timeout_ms = i32::try_from(timeout.as_millis())?;
    // SAFETY: the client is alive for as long as it is borrowed.
    let code = unsafe { c::rd_kafka_flush(producer.native_ptr(), timeout_ms) };
    ensure!(
        code == c::rd_kafka_resp_err_t::RD_KAFKA_RESP_ERR_NO_ERROR,
        "a record failed or was not acknowledged within {timeout:?}"
    );
    Ok(())
}
