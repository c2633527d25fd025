//! The transitions that producers and participants request.

use kafka_protocol::ResponseError::{
    self, ConcurrentTransactions, InvalidProducerIdMapping, InvalidRequest,
    InvalidTransactionTimeout, InvalidTxnState, PolicyViolation, ProducerFenced,
};
use sq_protocol::batch::Marker;

use super::{Answer, Context, Phase, Producer, Record, Transactions, Verify};
use crate::group::MAX_ID_BYTES;

/// Keeps a record within the log's batch size. The estimate counts about 300,000 partitions twice.
const MAX_RECORD_BYTES: usize = 32 << 20;

/// Why a request was not carried out.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Refusal {
    Error(ResponseError),
    /// Repeat the request with an unused producer id.
    NeedsProducerId,
    /// Repeat the request once this many bytes are free.
    NeedsMemory(usize),
}

impl From<ResponseError> for Refusal {
    fn from(error: ResponseError) -> Self {
        Self::Error(error)
    }
}

/// `InitProducerId`.
#[derive(Clone, Copy, Debug)]
pub struct Init {
    pub timeout_ms: i32,
    /// The producer that asks for a new epoch; `None` for a new instance.
    pub current: Option<Producer>,
}

/// `EndTxn`.
#[derive(Clone, Copy, Debug)]
pub struct End {
    pub producer: Producer,
    pub is_commit: bool,
    /// Transaction version 2 raises the epoch with each decision.
    pub bumps_epoch: bool,
}

/// The error for a transactional id that has no state.
fn unknown(id: &str) -> ResponseError {
    if id.is_empty() {
        InvalidRequest
    } else {
        InvalidProducerIdMapping
    }
}

impl Record {
    fn check_producer(&self, producer: Producer) -> Result<(), ResponseError> {
        if producer.id != self.producer.id && self.previous.is_none_or(|p| p.id != producer.id) {
            Err(InvalidProducerIdMapping)
        } else if producer != self.producer || producer.is_exhausted() {
            Err(ProducerFenced)
        } else {
            Ok(())
        }
    }

    /// `producer`, or a new id if it cannot be used.
    fn usable(&self, producer: Producer, unused_id: Option<i64>) -> Result<Producer, Refusal> {
        if !producer.is_exhausted() && !self.is_retired {
            return Ok(producer);
        }
        Ok(Producer::new(unused_id.ok_or(Refusal::NeedsProducerId)?, 0))
    }
}

impl Transactions {
    /// Fences earlier producers of an id, and returns the new one.
    pub fn init(
        &mut self,
        cx: &mut Context<'_>,
        id: &str,
        request: Init,
        unused_id: Option<i64>,
    ) -> Result<Producer, Refusal> {
        if !(1..=MAX_ID_BYTES).contains(&id.len()) {
            return Err(InvalidRequest.into());
        }
        let is_allowed = |ms: &u32| (1..=cx.config.max_timeout_ms).contains(&u64::from(*ms));
        let timeout_ms = request.timeout_ms.try_into().ok().filter(is_allowed);
        let timeout_ms = timeout_ms.ok_or(InvalidTransactionTimeout)?;
        let mut record = match self.get(id) {
            Some(record) => record.clone(),
            None => self.create(cx, id, request.current)?,
        };
        let is_retry = request.current.is_some() && request.current == record.previous;
        if !is_retry
            && request
                .current
                .is_some_and(|given| given != record.producer)
        {
            return Err(ProducerFenced.into());
        }
        if record.phase() == Phase::Ongoing {
            self.fence(cx, record, request.current);
            return Err(ConcurrentTransactions.into());
        }
        if record.phase().is_preparing() {
            return Err(ConcurrentTransactions.into());
        }
        let next = if is_retry {
            record.producer
        } else {
            record.producer.bumped()
        };
        let producer = record.usable(next, unused_id)?;
        record.set_phase(Phase::Empty);
        let record = Record {
            producer,
            previous: request.current,
            timeout_ms,
            is_bumped_by_end: false,
            is_retired: false,
            ..record
        };
        self.store(cx, record);
        Ok(producer)
    }

    /// The state of an unknown id. The producer of an expired or evicted id may continue under a new
    /// producer id.
    fn create(
        &self,
        cx: &Context<'_>,
        id: &str,
        owner: Option<Producer>,
    ) -> Result<Record, Refusal> {
        let record = Record {
            id: id.to_owned(),
            previous: owner,
            is_retired: true,
            ..Record::default()
        };
        self.check_memory(cx, &record).map(|()| record)
    }

    fn check_memory(&self, cx: &Context<'_>, record: &Record) -> Result<(), Refusal> {
        let (bytes, before) = (
            record.bytes(),
            self.get(&record.id).map_or(0, Record::bytes),
        );
        match bytes.saturating_sub(before) {
            _ if bytes > MAX_RECORD_BYTES.min(cx.config.memory_bytes) => {
                Err(PolicyViolation.into())
            }
            growth if growth > cx.free_bytes => Err(Refusal::NeedsMemory(growth)),
            _ => Ok(()),
        }
    }

    /// Verifies or adds participants.
    pub fn verify(&mut self, cx: &mut Context<'_>, request: &Verify) -> Result<Answer, Refusal> {
        let record = self.get(&request.id).filter(|record| !record.is_retired);
        let record = record.ok_or_else(|| unknown(&request.id))?;
        record.check_producer(request.producer)?;
        let is_ongoing = record.phase() == Phase::Ongoing;
        let has =
            |participant| is_ongoing && record.participants.binary_search(participant).is_ok();
        let accepted: Vec<_> = request.participants.iter().map(has).collect();
        if !request.adds || !accepted.contains(&false) {
            return Ok(Answer::new(record.number, accepted));
        }
        if record.phase().is_preparing() {
            return Err(ConcurrentTransactions.into());
        }
        let mut record = record.clone();
        if !is_ongoing {
            record.set_phase(Phase::Ongoing);
            record.number = record.number.wrapping_add(1) & Marker::MAX_NUMBER;
            (record.started_ms, record.previous) = (cx.wall_ms, None);
        }
        record.participants.extend_from_slice(&request.participants);
        record.participants.sort();
        record.participants.dedup();
        self.check_memory(cx, &record)?;
        let answer = Answer::new(record.number, vec![true; accepted.len()]);
        self.store(cx, record);
        Ok(answer)
    }

    /// Decides a transaction. Returns the producer of the next one.
    pub fn end(
        &mut self,
        cx: &mut Context<'_>,
        id: &str,
        request: End,
        unused_id: Option<i64>,
    ) -> Result<Producer, Refusal> {
        let record = self.get(id).ok_or_else(|| unknown(id))?;
        let phase = record.phase();
        let is_retry = if request.bumps_epoch {
            // After a timeout, the producer's own abort gives it the next epoch.
            let is_timed_out = !request.is_commit
                && matches!(phase, Phase::PrepareAbort | Phase::CompleteAbort)
                && record.usable(record.producer, None).is_ok();
            (record.is_bumped_by_end || is_timed_out) && record.previous == Some(request.producer)
        } else {
            record.check_producer(request.producer)?;
            !matches!(phase, Phase::Empty | Phase::Ongoing)
        };
        if is_retry {
            // Like the first answer, this one does not wait for the markers.
            let is_same = phase.is_commit() == request.is_commit;
            return is_same
                .then_some(record.producer)
                .ok_or(InvalidTxnState.into());
        }
        record.check_producer(request.producer)?;
        if phase.is_preparing() {
            return Err(ConcurrentTransactions.into());
        }
        // A version 2 producer aborts without knowing whether any of its writes arrived.
        if phase != Phase::Ongoing && (request.is_commit || !request.bumps_epoch) {
            return Err(InvalidTxnState.into());
        }
        let mut record = record.clone();
        record.ended_by = record.producer;
        if request.bumps_epoch {
            record.ended_by = record.producer.bumped();
            record.producer = record.usable(record.ended_by, unused_id)?;
            (record.previous, record.is_bumped_by_end) = (Some(request.producer), true);
            record.is_retired = false;
        }
        let next = record.producer;
        self.decide(cx, record, request.is_commit);
        Ok(next)
    }
}
