//! One topic on a broker of its own.

use std::net::SocketAddr;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use bytes::{Bytes, BytesMut};
use sq_sim::{Clock as _, SystemClock};
use tempfile::TempDir;

use super::Bench;
use super::bucket::Folder;
use crate::batch::{keyed_batch, value};
use crate::broker::{Broker, free_address};
use crate::cluster::brokers::retry;
use crate::metrics::Metrics;
use crate::time::now;
use crate::wire::{Connection, Isolation, produce_frame_for};

const TOPIC: &str = "tiering";
pub(super) const RECORD_BYTES: u32 = 1024;
/// The default `max.partition.fetch.bytes` and `fetch.max.bytes` of Kafka's clients.
const PARTITION_FETCH_BYTES: i32 = 1 << 20;
const FETCH_BYTES: i32 = 50 << 20;
/// What the `fetch` benchmark asks of its only partition.
const SINGLE_FETCH_BYTES: i32 = 8 << 20;
const STALL_TIMEOUT: Duration = Duration::from_secs(30);
/// The broker deletes its copy of the records as soon as they are uploaded.
pub(super) const NO_LOCAL_COPY: &str =
    "retention_check_interval_ms = 100\ntopic.local.retention.ms = 1\n";

/// When dropped, kills the broker and then deletes its data and its folder in the bucket.
pub(super) struct Topic<'a> {
    pub(super) connection: Connection,
    pub(super) broker: Broker,
    setup: Setup<'a>,
}

/// What outlasts a restart.
struct Setup<'a> {
    bench: &'a Bench<'a>,
    dir: TempDir,
    folder: Option<Folder<'a>>,
    settings: String,
    http: SocketAddr,
    partitions: i32,
}

impl<'a> Setup<'a> {
    fn start(self) -> Result<Topic<'a>> {
        let broker = Broker::start_with(&self.bench.sq, self.dir.path(), &self.settings)?;
        Ok(Topic {
            connection: Connection::open(broker.address())?,
            broker,
            setup: self,
        })
    }
}

impl<'a> Topic<'a> {
    pub(super) fn tiered(bench: &'a Bench<'a>, partitions: i32, settings: &str) -> Result<Self> {
        Self::create(bench, Some(bench.location.folder()?), partitions, settings)
    }

    /// One partition on a broker without a bucket.
    pub(super) fn untiered(bench: &'a Bench<'a>) -> Result<Self> {
        Self::create(bench, None, 1, "")
    }

    fn create(
        bench: &'a Bench<'a>,
        folder: Option<Folder<'a>>,
        partitions: i32,
        settings: &str,
    ) -> Result<Self> {
        let (dir, http) = (tempfile::tempdir_in(bench.run.dir())?, free_address()?);
        let bucket = folder.as_ref().map_or_default(Folder::settings);
        let settings = format!("http.listen = \"{http}\"\n{bucket}{settings}");
        let mut topic = Setup {
            bench,
            dir,
            folder,
            settings,
            http,
            partitions,
        }
        .start()?;
        let segment_bytes = bench.scale(1 << 20, 64 << 20).to_string();
        topic
            .connection
            .create_topic(TOPIC, partitions, &[("segment.bytes", segment_bytes)])?;
        Ok(topic)
    }

    /// Restarts the broker, which empties its cache, and waits until it serves every partition.
    pub(super) fn restart(self) -> Result<Self> {
        self.broker.stop()?;
        let mut topic = self.setup.start()?;
        for partition in 0..topic.setup.partitions {
            retry(|| topic.connection.end_offset(TOPIC, partition))?;
        }
        Ok(topic)
    }

    pub(super) fn folder(&self) -> Result<&Folder<'a>> {
        self.setup
            .folder
            .as_ref()
            .context("the topic is not tiered")
    }

    pub(super) fn metric(&self, name: &str) -> Result<f64> {
        Metrics::scrape(self.setup.http)?.get(name)
    }

    /// A produce request with a batch of `records` for each partition.
    pub(super) fn request(&self, records: u32) -> Result<BytesMut> {
        let value = Bytes::from(value(RECORD_BYTES as usize));
        let records = (0..records).map(|_| (None, value.clone()));
        let batch = keyed_batch(records, SystemClock.wall_ms().try_into()?)?;
        let partitions: Vec<_> = (0..self.setup.partitions).collect();
        produce_frame_for(TOPIC, &partitions, batch)
    }

    /// Waits until everything is uploaded.
    pub(super) fn back_up(&self) -> Result<()> {
        let output = Command::new(&self.setup.bench.sq)
            .args(["backup", "--wait", "2m", "-b"])
            .arg(self.broker.address().to_string())
            .output()?;
        let error = String::from_utf8_lossy(&output.stderr);
        ensure!(output.status.success(), "sq backup failed: {error}");
        Ok(())
    }

    /// Produces about `bytes`, and waits until only the bucket has them. Needs [`NO_LOCAL_COPY`].
    pub(super) fn fill_bucket(&mut self, bytes: u64) -> Result<()> {
        let partitions = self.setup.partitions.unsigned_abs();
        let records = (4096 / partitions).min(512);
        let request = self.request(records)?;
        for _ in 0..bytes.div_ceil((partitions * records * RECORD_BYTES).into()) {
            self.connection.produce(&request)?;
        }
        self.back_up()?;
        for partition in 0..self.setup.partitions {
            let end = self.end_offset()?;
            retry(|| {
                let start = self.connection.local_start_offset(TOPIC, partition)?;
                ensure!(
                    start == end,
                    "the broker keeps offsets {start}..{end} of partition {partition}"
                );
                Ok(())
            })?;
        }
        Ok(())
    }

    /// It is the same for all partitions.
    pub(super) fn end_offset(&mut self) -> Result<u64> {
        retry(|| self.connection.end_offset(TOPIC, 0))
    }

    /// Fetches offsets `0..end` of all partitions together, as one consumer does. Returns the bytes read.
    pub(super) fn read(&mut self, end: u64) -> Result<u64> {
        let mut offsets: Vec<_> = (0..self.setup.partitions).map(|index| (index, 0)).collect();
        let limit = if offsets.len() == 1 {
            SINGLE_FETCH_BYTES
        } else {
            PARTITION_FETCH_BYTES
        };
        let (mut bytes, mut progress_at) = (0, now());
        while !offsets.is_empty() {
            ensure!(
                now() - progress_at < STALL_TIMEOUT,
                "fetches return nothing at {offsets:?}"
            );
            let isolation = Isolation::ReadUncommitted;
            for fetched in
                self.connection
                    .fetch_partitions(TOPIC, &offsets, limit, FETCH_BYTES, isolation)?
            {
                let Some(next) = fetched.next_offset else {
                    continue;
                };
                let at = offsets
                    .iter()
                    .position(|(index, _)| *index == fetched.partition);
                let (index, from) =
                    offsets.remove(at.context("the response has another partition")?);
                ensure!(
                    from + fetched.records == next,
                    "partition {index} returned {fetched:?} from offset {from}"
                );
                // Like Kafka's consumer, ask last for the partitions that were just served.
                offsets.extend((next < end).then_some((index, next)));
                (bytes, progress_at) = (bytes + fetched.bytes, now());
            }
        }
        Ok(bytes)
    }
}
