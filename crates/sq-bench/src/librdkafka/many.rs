//! Batch consume through the C API. The safe API's allocation and two locks per message would dominate
//! the measurement.

#![expect(
    unsafe_code,
    reason = "a call of the C library that has no safe counterpart"
)]

use std::ptr::{self, NonNull};
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use rdkafka::bindings as c;
use rdkafka::consumer::{BaseConsumer, Consumer as _};

/// Messages per call.
const AT_A_TIME: usize = 10_000;

/// A consumer's fetched messages.
pub(super) struct Messages<'a> {
    queue: NonNull<c::rd_kafka_queue_t>,
    taken: Vec<*mut c::rd_kafka_message_t>,
    /// The queue is the consumer's.
    _consumer: &'a BaseConsumer,
}

impl<'a> Messages<'a> {
    pub(super) fn of(consumer: &'a BaseConsumer) -> Result<Self> {
        let client = consumer.client().native_ptr();
        // SAFETY: the client is alive for as long as `consumer` is borrowed.
        let queue = unsafe { c::rd_kafka_queue_get_consumer(client) };
        Ok(Self {
            queue: NonNull::new(queue).context("no queue to take messages from")?,
            taken: vec![ptr::null_mut(); AT_A_TIME],
            _consumer: consumer,
        })
    }

    /// Waits for messages and passes each offset to `each`.
    pub(super) fn take(
        &mut self,
        patience: Duration,
        mut each: impl FnMut(i64) -> Result<()>,
    ) -> Result<()> {
        let wait_ms = i32::try_from(patience.as_millis())?;
        // SAFETY: we own the queue until drop, and the buffer has room for this many pointers.
        let count = unsafe {
            c::rd_kafka_consume_batch_queue(
                self.queue.as_ptr(),
                wait_ms,
                self.taken.as_mut_ptr(),
                self.taken.len(),
            )
        };
        let count = usize::try_from(count).context("no messages can be taken")?;
        let mut outcome = Ok(());
        for message in self.taken.iter().take(count) {
            // SAFETY: the call above set this many pointers, each to a message that we own.
            let (error, offset) = unsafe {
                let message = &**message;
                (message.err, message.offset)
            };
            // SAFETY: the message is ours, and is not used again.
            unsafe { c::rd_kafka_message_destroy(*message) };
            if outcome.is_ok() {
                outcome = match error {
                    c::rd_kafka_resp_err_t::RD_KAFKA_RESP_ERR_NO_ERROR => each(offset),
                    error => Err(anyhow::anyhow!("consume failed with {error:?}")),
                };
            }
        }
        if count == 0 {
            bail!("no message received for {patience:?}");
        }
        outcome
    }
}

impl Drop for Messages<'_> {
    fn drop(&mut self) {
        // SAFETY: it is ours, and is not used again.
        unsafe { c::rd_kafka_queue_destroy(self.queue.as_ptr()) };
    }
}
