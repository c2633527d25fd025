use kafka_protocol::ResponseError::{
    self, ConcurrentTransactions, InvalidProducerIdMapping, InvalidTransactionTimeout,
    InvalidTxnState, PolicyViolation, ProducerFenced,
};
use uuid::Uuid;

use super::*;

const TIMEOUT_MS: i32 = 1_000;

/// A coordinator with its log, and the markers that it has sent but not completed.
#[derive(Default)]
struct Fixture {
    config: TransactionSettings,
    state: Transactions,
    log: Vec<Vec<u8>>,
    markers: Vec<Markers>,
    now_ms: u64,
    last_id: i64,
}

impl Fixture {
    fn run<T>(&mut self, step: impl FnOnce(&mut Transactions, &mut Context<'_>) -> T) -> T {
        let mut cx = Context {
            config: &self.config,
            now_ms: self.now_ms,
            wall_ms: self.now_ms,
            expiry_ms: self.now_ms,
            free_bytes: self.config.memory_bytes.saturating_sub(self.state.bytes()),
            last_cut: self.now_ms,
            effects: Effects::default(),
        };
        let output = step(&mut self.state, &mut cx);
        self.log.extend(cx.effects.records);
        self.markers
            .extend(cx.effects.markers.into_iter().map(|(_, markers)| markers));
        output
    }

    fn with_id(
        &mut self,
        step: impl Fn(&mut Transactions, &mut Context<'_>, Option<i64>) -> Result<Producer, Refusal>,
    ) -> Result<Producer, ResponseError> {
        let mut unused = None;
        loop {
            match self.run(|state, cx| step(state, cx, unused)) {
                Ok(producer) => return Ok(producer),
                Err(Refusal::Error(error)) => return Err(error),
                Err(Refusal::NeedsProducerId) => self.last_id += 1,
                Err(Refusal::NeedsMemory(bytes)) => panic!("needs {bytes} bytes"),
            }
            assert!(unused.replace(self.last_id).is_none());
        }
    }

    fn init(&mut self, current: Option<Producer>) -> Result<Producer, ResponseError> {
        self.init_as("t", current)
    }

    fn init_as(&mut self, id: &str, current: Option<Producer>) -> Result<Producer, ResponseError> {
        let request = Init {
            timeout_ms: TIMEOUT_MS,
            current,
        };
        self.with_id(|state, cx, unused| state.init(cx, id, request, unused))
    }

    fn verify(
        &mut self,
        producer: Producer,
        partition: i32,
        adds: bool,
    ) -> Result<Option<u32>, ResponseError> {
        let request = Verify {
            id: "t".to_owned(),
            producer,
            participants: vec![Participant::partition(Uuid::max(), partition)],
            adds,
            confirms: false,
        };
        match self.run(|state, cx| state.verify(cx, &request)) {
            Ok(answer) => Ok(answer.accepted[0].then_some(answer.number)),
            Err(Refusal::Error(error)) => Err(error),
            Err(other) => panic!("{other:?}"),
        }
    }

    fn add(&mut self, producer: Producer, partitions: &[i32]) -> Result<(), Refusal> {
        let participant = |index: &i32| Participant::partition(Uuid::max(), *index);
        let request = Verify {
            id: "t".to_owned(),
            producer,
            participants: partitions.iter().map(participant).collect(),
            adds: true,
            confirms: false,
        };
        self.run(|state, cx| state.verify(cx, &request)).map(drop)
    }

    fn idle(&self, keep: &str, bytes: usize) -> Vec<String> {
        let idle = self.state.oldest_idle(keep, bytes, 0);
        idle.into_iter().map(|idle| idle.id).collect()
    }

    fn evict(&mut self, chosen: &[IdleId]) -> usize {
        self.run(|state, cx| chosen.iter().filter(|idle| state.evict(cx, idle)).count())
    }

    fn end(
        &mut self,
        producer: Producer,
        is_commit: bool,
        version: u8,
    ) -> Result<Producer, ResponseError> {
        let request = End {
            producer,
            is_commit,
            bumps_epoch: version == 2,
        };
        self.with_id(|state, cx, unused| state.end(cx, "t", request, unused))
    }

    /// Completes the one outstanding decision. Returns its producer and whether it commits.
    fn complete(&mut self) -> (Producer, bool) {
        let [markers] = &std::mem::take(&mut self.markers)[..] else {
            panic!("expected one decision");
        };
        self.run(|state, cx| state.complete(cx, "t", markers.number));
        (markers.producer, markers.is_commit)
    }

    fn pass(&mut self, ms: u64) {
        self.now_ms += ms;
        self.run(Transactions::expire);
    }

    fn reload(&mut self, has_gaps: bool) {
        (self.state, self.markers) = Default::default();
        for value in &self.log {
            self.state
                .replay(Record::from_value(value).unwrap().unwrap());
        }
        self.run(|state, cx| state.resume(cx, has_gaps));
    }

    fn at_last_epoch() -> (Self, Producer) {
        let mut fixture = Self::default();
        fixture.init(None).unwrap();
        let (mut record, producer) = (
            fixture.state.get("t").unwrap().clone(),
            Producer::new(1, 32_766),
        );
        record.producer = producer;
        fixture.state.replay(record);
        fixture.verify(producer, 0, true).unwrap();
        (fixture, producer)
    }
}

#[test]
fn a_repeated_decision_succeeds_after_a_failover_and_the_opposite_fails() {
    for (version, is_commit) in [(1, true), (1, false), (2, true), (2, false)] {
        let mut f = Fixture::default();
        let producer = f.init(None).unwrap();
        assert_eq!(f.verify(producer, 0, true), Ok(Some(1)));
        let next = f.end(producer, is_commit, version).unwrap();
        assert_eq!(next.epoch(), i16::from(version) - 1);
        f.reload(false);
        assert_eq!(f.end(producer, is_commit, version), Ok(next));
        assert_eq!(f.verify(next, 0, true), Err(ConcurrentTransactions));
        assert_eq!(f.end(producer, !is_commit, version), Err(InvalidTxnState));
        assert_eq!(f.complete(), (next, is_commit));
        assert_eq!(f.end(producer, is_commit, version), Ok(next));
        assert_eq!(f.end(producer, !is_commit, version), Err(InvalidTxnState));
        assert_eq!(f.verify(next, 0, true), Ok(Some(2)));
    }
}

#[test]
fn only_participants_of_the_ongoing_transaction_are_verified() {
    let mut f = Fixture::default();
    let producer = f.init(None).unwrap();
    assert_eq!(f.verify(producer, 0, false), Ok(None));
    f.verify(producer, 0, true).unwrap();
    assert_eq!(f.verify(producer, 0, false), Ok(Some(1)));
    assert_eq!(f.verify(producer, 1, false), Ok(None));
    assert_eq!(
        f.verify(Producer::new(9, 0), 0, false),
        Err(InvalidProducerIdMapping)
    );
    f.end(producer, false, 1).unwrap();
    assert_eq!(f.verify(producer, 0, false), Ok(None));
}

#[test]
fn a_late_version_2_request_cannot_touch_the_next_transaction() {
    let mut f = Fixture::default();
    let first = f.init(None).unwrap();
    // Nothing arrived, and the abort still fences what may be on its way.
    let second = f.end(first, false, 2).unwrap();
    f.complete();
    assert_eq!(f.verify(first, 0, true), Err(ProducerFenced));
    f.verify(second, 0, true).unwrap();
    assert_eq!(f.end(first, false, 2), Err(ProducerFenced));
    assert_eq!(f.init(Some(first)), Err(ProducerFenced));
    assert_eq!(f.state.get("t").unwrap().phase(), Phase::Ongoing);
}

#[test]
fn a_new_instance_aborts_and_fences_the_old_one() {
    let mut f = Fixture::default();
    let old = f.init(None).unwrap();
    f.verify(old, 0, true).unwrap();
    assert_eq!(f.init(None), Err(ConcurrentTransactions));
    assert_eq!(f.init(None), Err(ConcurrentTransactions));
    assert_eq!(f.complete(), (Producer::new(1, 1), false));
    assert_eq!(f.init(Some(old)), Err(ProducerFenced));
    let new = f.init(None).unwrap();
    for version in [1, 2] {
        assert_eq!(f.end(old, true, version), Err(ProducerFenced));
    }
    let bumped = f.init(Some(new)).unwrap();
    assert_eq!((bumped.epoch(), f.init(Some(new))), (3, Ok(bumped)));
}

#[test]
fn an_exhausted_epoch_fences_once_and_gives_a_new_producer_id() {
    let (fence, fresh) = (Producer::new(1, i16::MAX), Producer::new(2, 0));
    let (mut f, _) = Fixture::at_last_epoch();
    assert_eq!(f.init(None), Err(ConcurrentTransactions));
    assert_eq!(f.complete(), (fence, false));
    assert_eq!(f.verify(fence, 0, true), Err(ProducerFenced));
    assert_eq!(f.init(None), Ok(fresh));

    let (mut f, last) = Fixture::at_last_epoch();
    assert_eq!(f.end(last, true, 2), Ok(fresh));
    assert_eq!(f.complete(), (fence, true));
    assert_eq!(f.end(last, true, 2), Ok(fresh));
}

#[test]
fn a_timeout_counts_from_the_start_through_a_failover_and_idle_ids_expire() {
    let mut f = Fixture::default();
    let producer = f.init(None).unwrap();
    f.verify(producer, 0, true).unwrap();
    f.pass(600);
    f.verify(producer, 1, true).unwrap();
    f.reload(false);
    f.pass(399);
    assert_eq!(f.markers, []);
    f.pass(1);
    // A decision never expires.
    f.pass(f.config.id_expiry_ms);
    assert_eq!(f.markers[0].participants.len(), 2);
    assert_eq!(f.complete(), (producer.bumped(), false));
    assert_eq!(f.end(producer, true, 2), Err(ProducerFenced));
    assert_eq!(f.end(producer, false, 2), Ok(producer.bumped()));
    assert_eq!(f.init(Some(producer)), Ok(producer.bumped()));
    f.pass(f.config.id_expiry_ms);
    f.reload(false);
    assert_eq!((f.state.bytes(), f.state.deadline_ms()), (0, u64::MAX));
    assert_eq!(
        f.verify(producer.bumped(), 0, true),
        Err(InvalidProducerIdMapping)
    );
    assert_eq!(f.init(Some(producer.bumped())), Ok(Producer::new(2, 0)));
}

#[test]
fn a_log_with_gaps_replaces_its_producer_ids() {
    let mut f = Fixture::default();
    let producer = f.init(None).unwrap();
    f.reload(true);
    assert_eq!(f.verify(producer, 0, true), Err(InvalidProducerIdMapping));
    assert_eq!(f.init(Some(producer)), Ok(Producer::new(2, 0)));
}

#[test]
fn limits_refuse_a_new_id() {
    let mut f = Fixture::default();
    f.config.max_timeout_ms = 999;
    assert_eq!(f.init(None), Err(InvalidTransactionTimeout));
    (f.config.max_timeout_ms, f.config.memory_bytes) = (1_000, 100);
    assert_eq!(f.init(None), Err(PolicyViolation));
    assert_eq!(f.log.len(), 0);
}

#[test]
fn a_transaction_grows_only_into_free_memory() {
    let mut f = Fixture::default();
    f.init_as("other", None).unwrap();
    let producer = f.init(None).unwrap();
    f.config.memory_bytes = f.state.bytes();
    let Err(Refusal::NeedsMemory(bytes)) = f.add(producer, &[0, 1]) else {
        panic!("the limit is exceeded");
    };
    f.config.memory_bytes += bytes;
    assert_eq!(f.add(producer, &[0, 1]), Ok(()));
    assert_eq!(f.state.bytes(), f.config.memory_bytes);
    // No eviction could make room for these.
    let many: Vec<_> = (0..100).collect();
    assert_eq!(f.add(producer, &many), Err(PolicyViolation.into()));
    f.end(producer, true, 2).unwrap();
    assert!(f.complete().1);
}

#[test]
fn repeated_participants_take_no_memory() {
    let mut f = Fixture::default();
    let producer = f.init(None).unwrap();
    f.add(producer, &vec![0; 10_000]).unwrap();
    assert_eq!(f.state.get("t").unwrap().participants.capacity(), 1);
}

#[test]
fn only_idle_ids_are_evicted_in_order_of_use_and_stay_so() {
    let mut f = Fixture::default();
    let producer = f.init(None).unwrap();
    f.add(producer, &[0]).unwrap();
    for id in ["a", "c", "b", "a"] {
        f.pass(1);
        f.init_as(id, None).unwrap();
    }
    assert_eq!(f.idle("", usize::MAX), ["c", "b", "a"]);
    f.end(producer, true, 1).unwrap();
    f.reload(false);
    assert_eq!(f.idle("", usize::MAX), ["c", "b", "a"]);
    assert_eq!(f.idle("c", 1), ["b"]);

    let chosen = IdleId::oldest(f.state.oldest_idle("", usize::MAX, 0), 500);
    f.pass(1);
    f.init_as("b", None).unwrap();
    assert_eq!((chosen.len(), f.evict(&chosen)), (2, 1));
    let bytes = f.state.bytes();
    f.reload(false);
    assert_eq!(f.idle("", usize::MAX), ["a", "b"]);
    assert_eq!(f.state.bytes(), bytes);
}

#[test]
fn an_evicted_id_has_one_producer_at_a_time() {
    for is_replaced in [false, true] {
        let mut f = Fixture::default();
        let (fenced, evicted) = (f.init(None).unwrap(), f.init(None).unwrap());
        assert_eq!(f.evict(&f.state.oldest_idle("", 1, 0)), 1);
        for old in [fenced, evicted] {
            assert_eq!(f.verify(old, 0, true), Err(InvalidProducerIdMapping));
            assert_eq!(f.end(old, true, 2), Err(InvalidProducerIdMapping));
        }
        let owner = f.init((!is_replaced).then_some(evicted)).unwrap();
        assert_ne!(owner.id, evicted.id);
        assert_eq!(f.verify(owner, 0, true), Ok(Some(1)));
        for old in [fenced, evicted] {
            assert_eq!(f.init(Some(old)), Err(ProducerFenced));
            assert_eq!(f.verify(old, 0, true), Err(InvalidProducerIdMapping));
        }
    }
}

#[test]
fn pages_visit_every_id_once() {
    let mut f = Fixture::default();
    for number in 0..100 {
        f.init_as(&format!("{number:030000}"), None).unwrap();
    }
    let (mut after, mut pages, mut seen) = (None, 0, Vec::new());
    while pages == 0 || after.is_some() {
        after = f
            .state
            .page(after.as_deref(), |record| seen.push(record.producer.id));
        pages += 1;
    }
    assert_eq!((pages, seen), (3, (1..=100).collect()));
}

#[test]
fn an_older_broker_reads_a_confirmed_verification() {
    use prost::Message;

    #[derive(Message)]
    struct Released {
        #[prost(string, tag = "1")]
        id: String,
        #[prost(message, required, tag = "2")]
        producer: Producer,
        #[prost(message, repeated, tag = "3")]
        participants: Vec<Participant>,
        #[prost(bool, tag = "4")]
        adds: bool,
    }
    let mut request = Verify {
        id: "t".to_owned(),
        producer: Producer::new(7, 1),
        participants: vec![Participant::group("g")],
        adds: true,
        confirms: true,
    };
    let read = Released::decode(&*request.encode_to_vec()).unwrap();
    request.confirms = false;
    assert_eq!(read.encode_to_vec(), request.encode_to_vec());
}
