//! A transactional producer of either protocol version.
//!
//! 1. `InitProducerId` fences earlier instances. The producer repeats it whenever it was fenced.
//! 2. It writes batches and offsets. In version 1 it first adds each participant.
//! 3. It ends the transaction, properly or in one of the ways of [`Ending`].
//!
//! Some requests are delivered late, in the next transaction. Version 1 cannot tell those from new
//! ones, so there the producer first takes a new epoch, as it does after an unanswered request.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::rc::Rc;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use kafka_protocol::ResponseError;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use sq_protocol::batch::{Compression, recompress};
use sq_sim::Clock;

use crate::client::{Client, LateRequest, Session, TopicPartition, Version, is_fenced, retry};
use crate::history::{Content, Outcome};
use crate::host::Turmoil;
use crate::workload::Workload;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Ending {
    Commit,
    Abort,
    /// Aborts while a batch is on its way.
    AbortBeforeBatch,
    /// Commits at about the time of the timeout.
    Stall,
    /// Commits while or after a new instance starts.
    Fence,
    /// Leaves the transaction open.
    Abandon,
}

impl Ending {
    pub(crate) fn random(rng: &mut StdRng) -> Self {
        // The first two hold back consumers and compaction, so they are rare.
        match rng.random_range(0..48) {
            0 => Self::Abandon,
            1 => Self::Stall,
            2..6 => Self::Fence,
            6..12 => Self::AbortBeforeBatch,
            12..20 => Self::Abort,
            _ => Self::Commit,
        }
    }
}

pub(crate) struct Producer {
    workload: Rc<Workload>,
    rng: StdRng,
    session: Session,
    needs_init: bool,
    coordinator: Client,
    group_coordinator: Client,
    leaders: BTreeMap<TopicPartition, Client>,
    sequences: BTreeMap<TopicPartition, i32>,
    /// The current transaction's number in the history, and its partitions.
    transaction: usize,
    partitions: BTreeSet<TopicPartition>,
    late: Vec<LateRequest>,
}

impl Producer {
    pub(crate) fn new(
        workload: &Rc<Workload>,
        rng: &mut StdRng,
        version: Version,
        timeout_ms: i32,
    ) -> Self {
        Self {
            workload: Rc::clone(workload),
            session: Session {
                version,
                transactional_id: format!("{version:?}-{}", rng.random::<u32>()).into(),
                timeout_ms,
                producer_id: -1,
                epoch: -1,
            },
            rng: StdRng::seed_from_u64(rng.random()),
            needs_init: true,
            coordinator: workload.client(),
            group_coordinator: workload.client(),
            leaders: BTreeMap::new(),
            sequences: BTreeMap::new(),
            transaction: 0,
            partitions: BTreeSet::new(),
            late: Vec::new(),
        }
    }

    pub(crate) fn coordinator_host(&self) -> usize {
        self.coordinator.host
    }

    /// Turns to another coordinator. Returns a commit that is still on its way to the last one.
    pub(crate) fn leave_commit_for(&mut self, host: usize) -> Result<LateRequest> {
        let late = self.coordinator.commit_late(&self.session)?;
        self.coordinator = Client::new(self.workload.hosts, host);
        Ok(late)
    }

    pub(crate) fn leader_hosts(&self) -> impl Iterator<Item = usize> {
        self.leaders.values().map(|leader| leader.host)
    }

    /// Takes a new epoch if the last transaction requires it.
    pub(crate) async fn init(&mut self) -> Result<()> {
        let (coordinator, group) = (&mut self.coordinator, &mut self.group_coordinator);
        let has_unanswered = coordinator.has_unanswered || group.has_unanswered;
        if self.needs_init || (has_unanswered && self.session.version == Version::V1) {
            retry!(coordinator.init_producer(&mut self.session));
            (coordinator.has_unanswered, group.has_unanswered) = (false, false);
            self.needs_init = false;
            self.sequences.clear();
        }
        Ok(())
    }

    /// The group's offset, once no transaction has one pending.
    pub(crate) async fn stable_offset(&mut self) -> Result<i64> {
        let group = &mut self.group_coordinator;
        Ok(retry!(group.stable_offset()))
    }

    /// Runs one transaction, and returns whether its commit was acknowledged.
    pub(crate) async fn transact(
        &mut self,
        batches: &[(TopicPartition, Vec<Content>)],
        offset: Option<i64>,
        ending: Ending,
    ) -> Result<bool> {
        self.begin().await?;
        let steps = async {
            let mut late = std::mem::take(&mut self.late);
            for (partition, contents) in batches {
                self.write(*partition, contents).await?;
                if let Some(request) = late.pop() {
                    request.deliver().await;
                }
            }
            if let Some(offset) = offset {
                self.commit_offset(offset).await?;
            }
            self.finish(ending).await
        };
        match steps.await {
            Err(error) if is_fenced(&error) => {
                self.log(format_args!("is fenced: {error}"));
                self.needs_init = true;
                Ok(false)
            }
            other => other,
        }
    }

    pub(crate) async fn begin(&mut self) -> Result<()> {
        self.init().await?;
        self.transaction = self.workload.history.borrow_mut().begin();
        self.partitions.clear();
        Ok(())
    }

    pub(crate) async fn write(
        &mut self,
        partition: TopicPartition,
        contents: &[Content],
    ) -> Result<()> {
        if self.partitions.insert(partition) && self.session.version == Version::V1 {
            let coordinator = &mut self.coordinator;
            retry!(coordinator.add_partition(&self.session, partition));
        }
        let (numbers, batch) = self.batch(partition, contents)?;
        let leader = self.leaders.entry(partition);
        let leader = leader.or_insert_with(|| self.workload.client());
        let base = retry!(leader.produce_in(&self.session, partition, batch.clone()));
        // Its sequence number marks this duplicate in either version.
        if self.rng.random_ratio(1, 12) {
            self.late.push(leader.duplicate());
        }
        self.log(format_args!("wrote {partition}:{base}"));
        self.workload
            .history
            .borrow_mut()
            .acknowledge(numbers, base)
    }

    fn batch(
        &mut self,
        partition: TopicPartition,
        contents: &[Content],
    ) -> Result<(Range<usize>, Bytes)> {
        let mut history = self.workload.history.borrow_mut();
        let (numbers, mut batch) = history.write(partition, Some(self.transaction), contents);
        let sequence = self.sequences.entry(partition).or_default();
        batch.set_producer(self.session.producer_id, self.session.epoch, *sequence);
        *sequence += i32::try_from(contents.len())?;
        batch.set_transactional();
        Ok((numbers, compress(&batch.finish(), &mut self.rng)?))
    }

    async fn commit_offset(&mut self, offset: i64) -> Result<()> {
        let (coordinator, group) = (&mut self.coordinator, &mut self.group_coordinator);
        if self.session.version == Version::V1 {
            retry!(coordinator.add_offsets(&self.session));
        }
        retry!(group.commit_in(&self.session, offset));
        if self.rng.random_ratio(1, 8) {
            self.deliver_later(self.group_coordinator.duplicate());
        }
        self.log(format_args!("sent offset {offset}"));
        Ok(())
    }

    async fn finish(&mut self, ending: Ending) -> Result<bool> {
        self.log(format_args!("ends by {ending:?}"));
        match ending {
            Ending::Commit => self.end(Outcome::Committed).await.map(|()| true),
            Ending::Abort => self.end(Outcome::Aborted).await.map(|()| false),
            Ending::AbortBeforeBatch => self.abort_before_batch().await.map(|()| false),
            Ending::Stall => {
                let timeout_ms = u64::try_from(self.session.timeout_ms)?;
                Turmoil
                    .sleep(self.millis(timeout_ms - 300..timeout_ms + 300))
                    .await;
                self.end(Outcome::Committed).await.map(|()| true)
            }
            Ending::Fence => self.fence().await,
            Ending::Abandon => {
                self.needs_init = true;
                Ok(false)
            }
        }
    }

    pub(crate) async fn end(&mut self, outcome: Outcome) -> Result<()> {
        let commit = outcome == Outcome::Committed;
        if commit {
            self.workload
                .history
                .borrow_mut()
                .send_commit(self.transaction);
        }
        let (coordinator, session) = (&mut self.coordinator, &mut self.session);
        let answer: Result<()> = async {
            retry!(coordinator.end(session, commit));
            Ok(())
        }
        .await;
        let mut history = self.workload.history.borrow_mut();
        if let Err(error) = answer {
            // An application takes this answer for an abort. Other errors leave the outcome open.
            if error.downcast_ref() == Some(&ResponseError::InvalidTxnState) {
                let evidence = format_args!("EndTxn got INVALID_TXN_STATE");
                history.decide(self.transaction, Outcome::Aborted, evidence)?;
            }
            return Err(error);
        }
        let evidence = format_args!("EndTxn was acknowledged as {outcome:?}");
        history.decide(self.transaction, outcome, evidence)?;
        drop(history);
        self.log(format_args!("is {outcome:?}"));
        if self.session.version == Version::V2 {
            self.sequences.clear();
        }
        if self.rng.random_ratio(1, 8) {
            self.deliver_later(self.coordinator.duplicate());
        }
        Ok(())
    }

    /// The batch races the abort marker, or arrives in the next transaction.
    async fn abort_before_batch(&mut self) -> Result<()> {
        let partition = *self.partitions.last().context("no partition")?;
        let (_, batch) = self.batch(partition, &[Content::Value { key: 0 }])?;
        let leader = self.leaders.get(&partition).context("no leader")?;
        let request = leader.produce_late(&self.session, partition, batch)?;
        if self.rng.random_ratio(1, 3) {
            self.deliver_later(request);
            return self.end(Outcome::Aborted).await;
        }
        // The producer does not learn whether the batch used its sequence number.
        self.needs_init |= self.session.version == Version::V1;
        let delay = self.millis(0..80);
        let deliver = async {
            Turmoil.sleep(delay).await;
            request.deliver().await;
        };
        tokio::join!(biased; self.end(Outcome::Aborted), deliver).0
    }

    /// Starts a new instance, commits as the old one, and goes on as the new one.
    async fn fence(&mut self) -> Result<bool> {
        let mut successor = self.session.clone();
        let mut coordinator = self.coordinator.beside();
        let init = async {
            retry!(coordinator.init_producer(&mut successor));
            anyhow::Ok(())
        };
        let answer = if self.rng.random() {
            let (answer, started) = tokio::join!(biased; self.end(Outcome::Committed), init);
            started.map(|()| answer)?
        } else {
            init.await?;
            let answer = self.end(Outcome::Committed).await;
            ensure!(answer.is_err(), "safety: a fenced producer committed");
            answer
        };
        self.session = successor;
        self.sequences.clear();
        match answer {
            Err(error) if is_fenced(&error) => Ok(false),
            other => other.map(|()| true),
        }
    }

    fn deliver_later(&mut self, request: LateRequest) {
        self.late.push(request);
        self.needs_init |= self.session.version == Version::V1;
    }

    fn millis(&mut self, range: Range<u64>) -> Duration {
        Duration::from_millis(self.rng.random_range(range))
    }

    fn log(&self, event: std::fmt::Arguments<'_>) {
        let session = &self.session;
        tracing::info!(
            "transaction {} of {} ({}/{}) {event}",
            self.transaction,
            session.transactional_id,
            session.producer_id,
            session.epoch
        );
    }
}

/// Compresses some batches, with the codecs that are cheap to start.
pub(crate) fn compress(batch: &Bytes, rng: &mut StdRng) -> Result<Bytes> {
    let codec = match rng.random_range(0..12) {
        0 => Compression::Snappy,
        1 => Compression::Lz4,
        _ => Compression::None,
    };
    Ok(recompress(batch, codec, usize::MAX)?)
}
