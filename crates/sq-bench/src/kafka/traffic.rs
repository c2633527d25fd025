//! A producer and a consumer for each broker, which run in the background of a job.
//!
//! 1. The producer writes one batch to each partition that the broker leads in turn, in requests of about 1 MB.
//! 2. It passes the offsets of each response to the consumer, which fetches those batches after a set delay.
//! 3. In a cluster, a refused batch is counted, and makes every producer look up its partitions again.

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::sync::mpsc::{Receiver, Sender, channel};
use std::thread;
use std::time::Duration;

use anyhow::{Result, anyhow, ensure};
use bytes::{Bytes, BytesMut};
use kafka_protocol::ResponseError;
use parking_lot::Mutex;
use sq_sim::Instant;

use crate::interrupt;
use crate::stats::float;
use crate::time::{now, sleep};
use crate::wire::{Connection, Isolation, produce_frame_for};
use crate::writes::REQUEST_RECORDS;
use crate::writes::producer::{Load, Producer, resolve};

const IN_FLIGHT: usize = 2;
const POLL: Duration = Duration::from_millis(10);
const BACKOFF: Duration = Duration::from_millis(100);

/// When a response arrived, and the partition and base offset of each batch that was stored.
type Stored = (Instant, Vec<(i32, u64)>);

pub(super) struct Traffic {
    topic: String,
    batch: Bytes,
    load: Load,
    brokers: Vec<(i32, SocketAddr)>,
    /// In total; `None` is as fast as the brokers answer.
    pub(super) bytes_per_second: Option<f64>,
    pub(super) consumer_delay: Duration,
}

#[derive(Default)]
pub(super) struct Progress {
    pub(super) produced_bytes: AtomicU64,
    pub(super) consumed_bytes: AtomicU64,
    pub(super) refused_batches: AtomicU64,
    pub(super) longest_request: Mutex<Duration>,
    is_stopped: AtomicBool,
}

impl Progress {
    /// Ends the traffic. Later errors are ignored, so that the job may kill the broker.
    pub(super) fn stop(&self) {
        self.is_stopped.store(true, Relaxed);
    }

    fn check(&self) -> Result<()> {
        ensure!(!self.is_stopped.load(Relaxed), "the traffic has stopped");
        interrupt::check()
    }

    pub(super) fn wait_for(&self, mut is_done: impl FnMut() -> Result<bool>) -> Result<()> {
        while !is_done()? {
            self.wait_until(now() + POLL)?;
        }
        Ok(())
    }

    pub(super) fn wait_until(&self, time: Instant) -> Result<()> {
        while now() < time && self.check().is_ok() {
            sleep(time.saturating_duration_since(now()).min(POLL));
        }
        self.check()
    }

    /// Keeps an error only if it is what stops the traffic.
    fn first_error(&self, result: Result<()>) -> Result<()> {
        result.or_else(|error| {
            if self.is_stopped.swap(true, Relaxed) {
                Ok(())
            } else {
                Err(error)
            }
        })
    }
}

/// Stops the traffic even if the job panics.
struct StopOnDrop<'a>(&'a Progress);

impl Drop for StopOnDrop<'_> {
    fn drop(&mut self) {
        self.0.stop();
    }
}

impl Traffic {
    /// Traffic with the topic and the batch of `producer`.
    pub(super) fn new(producer: &mut Producer) -> Result<Self> {
        let brokers = producer.leader()?.0.metadata(&[])?.brokers;
        let brokers = brokers
            .iter()
            .map(|b| Ok((b.node_id.0, resolve(&format!("{}:{}", b.host, b.port))?)));
        Ok(Self {
            topic: producer.topic.clone(),
            batch: producer.batch.clone(),
            load: producer.load,
            brokers: brokers.collect::<Result<_>>()?,
            bytes_per_second: None,
            consumer_delay: Duration::ZERO,
        })
    }

    /// Runs until `job` returns and the requests in flight are answered.
    pub(super) fn during<T>(
        &self,
        job: impl FnOnce(&Progress) -> Result<T>,
    ) -> Result<(T, Progress)> {
        let progress = Progress::default();
        let result = thread::scope(|scope| {
            let (progress, mut clients) = (&progress, Vec::new());
            let running = StopOnDrop(progress);
            for &(id, address) in &self.brokers {
                let (sender, stored) = channel();
                clients.extend([
                    scope.spawn(move || {
                        progress.first_error(self.produce(id, address, &sender, progress))
                    }),
                    scope.spawn(move || {
                        progress.first_error(self.consume(address, &stored, progress))
                    }),
                ]);
            }
            let result = job(progress);
            drop(running);
            for client in clients {
                client.join().map_err(|_| anyhow!("a client panicked"))??;
            }
            result
        })?;
        Ok((result, progress))
    }

    /// Requests of equal size that together cover the partitions that broker `id` leads, and the time between them.
    fn requests(&self, id: i32, broker: &mut Connection) -> Result<(Vec<BytesMut>, Duration)> {
        let metadata = broker.metadata(&[&self.topic])?;
        let partitions = metadata.topics.iter().flat_map(|topic| &topic.partitions);
        let led: Vec<_> = partitions
            .filter(|p| p.leader_id.0 == id)
            .map(|p| p.partition_index)
            .collect();
        let count = (led.len() * self.load.batch_records as usize)
            .div_ceil(REQUEST_RECORDS as usize)
            .max(1);
        let groups = led.chunks(led.len().div_ceil(count).max(1));
        let frames = groups.map(|group| produce_frame_for(&self.topic, group, self.batch.clone()));
        let round_bytes = float(self.batch.len() as u64) * f64::from(self.load.partitions);
        let round_seconds = self.bytes_per_second.map_or(0.0, |rate| round_bytes / rate);
        let interval = Duration::try_from_secs_f64(round_seconds / float(count as u64))?;
        Ok((frames.collect::<Result<_>>()?, interval))
    }

    fn produce(
        &self,
        id: i32,
        address: SocketAddr,
        stored: &Sender<Stored>,
        progress: &Progress,
    ) -> Result<()> {
        let mut broker = Connection::open(address)?;
        loop {
            let refused = progress.refused_batches.load(Relaxed);
            let (requests, interval) = self.requests(id, &mut broker)?;
            let (mut due, mut in_flight) = (now(), VecDeque::new());
            for request in requests.iter().cycle() {
                if progress.wait_until(due).is_err()
                    || progress.refused_batches.load(Relaxed) != refused
                {
                    break;
                }
                due += interval;
                in_flight.push_back(now());
                broker.send(request)?;
                if in_flight.len() == IN_FLIGHT
                    && let Some(sent) = in_flight.pop_front()
                {
                    self.receive(&mut broker, sent, stored, progress)?;
                }
            }
            for sent in in_flight {
                self.receive(&mut broker, sent, stored, progress)?;
            }
            progress.wait_until(now() + BACKOFF)?;
        }
    }

    fn receive(
        &self,
        broker: &mut Connection,
        sent: Instant,
        stored: &Sender<Stored>,
        progress: &Progress,
    ) -> Result<()> {
        let (response, mut offsets) = (broker.produce_response()?, Vec::new());
        for partition in response
            .responses
            .iter()
            .flat_map(|topic| &topic.partition_responses)
        {
            if let Some(error) = ResponseError::try_from_code(partition.error_code) {
                ensure!(self.is_transient(error), "not stored: {partition:?}");
                progress.refused_batches.fetch_add(1, Relaxed);
            } else {
                offsets.push((partition.index, partition.base_offset.try_into()?));
            }
        }
        progress
            .produced_bytes
            .fetch_add((offsets.len() * self.batch.len()) as u64, Relaxed);
        let mut longest = progress.longest_request.lock();
        *longest = (now() - sent).max(*longest);
        if !offsets.is_empty() {
            // A consumer that has gone has stopped the traffic.
            let _ = stored.send((now(), offsets));
        }
        Ok(())
    }

    fn consume(
        &self,
        address: SocketAddr,
        stored: &Receiver<Stored>,
        progress: &Progress,
    ) -> Result<()> {
        let mut broker = Connection::open(address)?;
        // Room for one batch and a broker's framing, but not for two.
        let most = i32::try_from(self.batch.len() + 128)?;
        for (time, offsets) in stored {
            progress.wait_until(time + self.consumer_delay)?;
            match broker.fetch_partitions(
                &self.topic,
                &offsets,
                most,
                4 << 20,
                Isolation::ReadUncommitted,
            ) {
                Ok(fetched) => {
                    let batches = fetched
                        .iter()
                        .filter(|partition| partition.records > 0)
                        .count();
                    progress
                        .consumed_bytes
                        .fetch_add((batches * self.batch.len()) as u64, Relaxed);
                }
                Err(error)
                    if error
                        .downcast_ref()
                        .is_some_and(|error| self.is_transient(*error)) => {}
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }

    /// An overloaded cluster moves leaders and drops followers, which the jobs report.
    fn is_transient(&self, error: ResponseError) -> bool {
        self.load.replicas > 1 && error.is_retriable()
    }
}
