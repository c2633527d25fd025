//! Requests that mix open and still-opening partitions.

use std::path::Path;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use kafka_protocol::messages::fetch_request::{FetchPartition, FetchTopic};
use kafka_protocol::messages::list_offsets_request::{ListOffsetsPartition, ListOffsetsTopic};
use kafka_protocol::messages::metadata_request::MetadataRequestTopic;
use kafka_protocol::messages::metadata_response::MetadataResponsePartition;
use kafka_protocol::messages::produce_request::{PartitionProduceData, TopicProduceData};
use kafka_protocol::messages::{
    FetchRequest, ListOffsetsRequest, MetadataRequest, ProduceRequest, TopicName as WireName,
};
use sq_protocol::ResponseError;
use sq_protocol::table::{AnyRequest, AnyResponse};
use sq_sim::{
    Effect, Errno, Fault, FileSystem, InMemoryFileSystem, OpKind, PathPattern, VirtualClock,
};
use sq_util::budget::MemoryPermit;
use tokio::sync::watch;

use super::{Caller, FetchCursor, text};
use crate::testing::{self, DIR, TestBroker, batch, block_on, in_time, new_topic, pass};
use crate::topics::NewTopic;

/// The longest that a request may wait for an opening partition.
const SHORT: Duration = Duration::from_secs(4);

/// A broker with two single-partition topics, one of which opens slowly or fails to open.
struct Machine {
    clock: VirtualClock,
    broker: TestBroker,
    stop: watch::Sender<bool>,
}

impl Machine {
    async fn that_opens_in(time: Duration) -> Self {
        Self::that_meets(Fault::new(Effect::Delay(time..=time))).await
    }

    /// Injects `fault` into the opening of the slow topic.
    async fn that_meets(fault: Fault) -> Self {
        let (machine, fs) = Self::empty().await;
        let fault = fault.on(&[OpKind::ListDir]);
        fs.inject(fault.path(PathPattern::Under("/data/slow/0".into())));
        for name in ["quick", "slow"] {
            let created = machine.broker.topics.create(new_topic(name));
            in_time(&machine.clock, created).await.unwrap();
        }
        machine
    }

    /// A broker without topics, and its disk.
    async fn empty() -> (Self, InMemoryFileSystem) {
        let clock = VirtualClock::new();
        let fs = InMemoryFileSystem::with_clock(1, Arc::new(clock.clone()));
        fs.create_dir_all(Path::new(DIR)).await.unwrap();
        let machine = Self {
            broker: testing::broker(&fs, &clock, |_| {}).await,
            clock,
            stop: watch::Sender::new(false),
        };
        (machine, fs)
    }

    /// Returns the response and the elapsed time.
    async fn ask(&self, version: i16, body: AnyRequest) -> (AnyResponse, Duration) {
        let (caller, before) = (self.caller(), self.clock.elapsed());
        let answer = super::testing::ask(&self.broker, &caller, version, body);
        let answer = in_time(&self.clock, answer).await;
        (answer, self.clock.elapsed().saturating_sub(before))
    }

    /// Produces to both topics. Returns the error codes and the elapsed time.
    async fn produce(&self) -> ([i16; 2], Duration) {
        let topic = |name: &str| {
            let data = PartitionProduceData::default().with_records(Some(batch(None, 1, 20)));
            TopicProduceData::default()
                .with_name(WireName(text(name)))
                .with_partition_data(vec![data])
        };
        let request = ProduceRequest::default()
            .with_acks(-1)
            .with_topic_data(vec![topic("slow"), topic("quick")]);
        let (answer, took) = self.ask(9, AnyRequest::Produce(request)).await;
        let AnyResponse::Produce(response) = answer else {
            panic!("{answer:?}");
        };
        let code = |n: usize| response.responses[n].partition_responses[0].error_code;
        ([code(0), code(1)], took)
    }

    /// Returns each topic's error code and fetched bytes, and the elapsed time.
    async fn fetch(&self, names: &[&str]) -> (Vec<(i16, usize)>, Duration) {
        self.fetch_in(-1, names).await
    }

    /// Like `fetch`, with a current leader epoch.
    async fn fetch_in(&self, epoch: i32, names: &[&str]) -> (Vec<(i16, usize)>, Duration) {
        let topic = |name: &&str| {
            let partition = FetchPartition::default()
                .with_current_leader_epoch(epoch)
                .with_partition_max_bytes(1 << 20);
            FetchTopic::default()
                .with_topic(WireName(text(name)))
                .with_partitions(vec![partition])
        };
        let request = FetchRequest::default()
            .with_min_bytes(1)
            .with_max_bytes(1 << 20)
            .with_session_epoch(-1)
            .with_topics(names.iter().map(topic).collect());
        let (answer, took) = self.ask(12, AnyRequest::Fetch(request)).await;
        let AnyResponse::Fetch(response) = answer else {
            panic!("{answer:?}");
        };
        let partitions = response.topics.iter().map(|topic| &topic.partitions[0]);
        let seen = partitions.map(|p| (p.error_code, p.records.iter().map(Bytes::len).sum()));
        (seen.collect(), took)
    }

    /// Fetches without advancing the clock, and returns the error code.
    async fn fetch_unaided(&self, wait_ms: i32, name: &str) -> i16 {
        let partition = FetchPartition::default().with_current_leader_epoch(-1);
        let topic = FetchTopic::default()
            .with_topic(WireName(text(name)))
            .with_partitions(vec![partition]);
        let request = FetchRequest::default()
            .with_max_wait_ms(wait_ms)
            .with_min_bytes(1)
            .with_topics(vec![topic]);
        let (caller, memory) = (self.caller(), MemoryPermit::nothing());
        let (response, _) = super::fetch::handle(
            &self.broker,
            (&caller, super::fetch::Client::default()),
            (12, request),
            memory,
        )
        .await;
        response.topics[0].partitions[0].error_code
    }

    fn caller(&self) -> Caller {
        Caller {
            hurry: self.stop.subscribe(),
            cursor: Arc::new(Mutex::new(FetchCursor::default())),
            ahead: Arc::default(),
        }
    }

    /// Returns both topics' error codes and end offsets, and the elapsed time.
    async fn ends(&self) -> (Vec<(i16, i64)>, Duration) {
        let topic = |name: &&str| {
            let partition = ListOffsetsPartition::default()
                .with_timestamp(-1)
                .with_current_leader_epoch(-1);
            ListOffsetsTopic::default()
                .with_name(WireName(text(name)))
                .with_partitions(vec![partition])
        };
        let topics = ["slow", "quick"].iter().map(topic).collect();
        let body = AnyRequest::ListOffsets(ListOffsetsRequest::default().with_topics(topics));
        let (answer, took) = self.ask(9, body).await;
        let AnyResponse::ListOffsets(response) = answer else {
            panic!("{answer:?}");
        };
        let partitions = response.topics.iter().map(|topic| &topic.partitions[0]);
        (partitions.map(|p| (p.error_code, p.offset)).collect(), took)
    }

    /// Both partitions' error codes and leaders in this `Metadata` version.
    async fn leaders(&self, version: i16) -> Vec<(i16, i32)> {
        let partitions = self.metadata(version).await;
        let leader = |p: &MetadataResponsePartition| (p.error_code, p.leader_id.0);
        partitions.iter().map(leader).collect()
    }

    /// The slow partition's leader and epoch.
    async fn leadership(&self) -> (i32, i32) {
        let slow = &self.metadata(12).await[0];
        (slow.leader_id.0, slow.leader_epoch)
    }

    /// Both partitions in this `Metadata` version.
    async fn metadata(&self, version: i16) -> Vec<MetadataResponsePartition> {
        let topics = ["slow", "quick"].map(|name| {
            let name = WireName(text(name));
            MetadataRequestTopic::default().with_name(Some(name))
        });
        let request = MetadataRequest::default().with_topics(Some(topics.into()));
        let body = AnyRequest::Metadata(request);
        let AnyResponse::Metadata(response) = self.ask(version, body).await.0 else {
            panic!("no metadata");
        };
        let partitions = response.topics.iter().map(|t| t.partitions[0].clone());
        partitions.collect()
    }
}

/// The error that every client retries. The Java consumer throws on `LEADER_NOT_AVAILABLE`.
fn ask_again() -> i16 {
    ResponseError::NotLeaderOrFollower.code()
}

#[test]
fn produce_to_a_slowly_opening_partition_fails_and_stores_nothing() {
    // Regression: the batch blocked its connection until the log opened, and was stored after the
    // client had timed out and resent it.
    block_on(async {
        let machine = Machine::that_opens_in(Duration::from_secs(20)).await;
        let (codes, took) = machine.produce().await;
        assert_eq!(codes, [ask_again(), 0]);
        assert!(took <= SHORT, "{took:?}");
        // Later requests share the deadline, which has passed.
        let (codes, took) = machine.produce().await;
        assert_eq!((codes, took), ([ask_again(), 0], Duration::ZERO));
        pass(&machine.clock, Duration::from_secs(30)).await;
        assert_eq!(machine.ends().await.0, [(0, 0), (0, 2)]);
        assert_eq!(machine.produce().await.0, [0, 0]);
    });
}

#[test]
fn produce_does_not_wait_for_an_opening_partition_during_shutdown() {
    // Regression: the waiting connection missed the stop signal and delayed shutdown until it was closed by force.
    block_on(async {
        let machine = Machine::that_opens_in(Duration::from_secs(20)).await;
        machine.stop.send_replace(true);
        let (codes, took) = machine.produce().await;
        assert_eq!((codes, took), ([ask_again(), 0], Duration::ZERO));
    });
}

#[test]
fn fetch_waits_briefly_for_an_opening_partition_unless_it_has_data() {
    // Regression: the fetch waited for each opening partition in turn, then returned an error that consumers throw on.
    block_on(async {
        let machine = Machine::that_opens_in(Duration::from_secs(20)).await;
        let (seen, took) = machine.fetch(&["slow", "quick"]).await;
        assert_eq!(seen, [(ask_again(), 0), (0, 0)]);
        assert!(!took.is_zero() && took <= SHORT, "{took:?}");
        machine.produce().await;
        let (seen, took) = machine.fetch(&["slow", "quick"]).await;
        assert_eq!((seen[0], seen[1].0), ((ask_again(), 0), 0));
        assert!(seen[1].1 > 0 && took.is_zero(), "{took:?}");

        let machine = Machine::that_opens_in(Duration::from_millis(100)).await;
        assert_eq!(machine.fetch(&["slow"]).await.0, [(0, 0)]);
    });
}

#[test]
fn fetch_keeps_to_max_wait_while_a_partition_opens() {
    block_on(async {
        for (opens_in_ms, code) in [(10, 0), (20_000, ask_again())] {
            let machine = Machine::that_opens_in(Duration::from_millis(opens_in_ms)).await;
            let steps = async {
                for _ in 0..20 {
                    pass(&machine.clock, Duration::from_millis(25)).await;
                }
            };
            let fetch = machine.fetch_unaided(300, "slow");
            let seen = tokio::select! {
                biased;
                seen = fetch => seen,
                () = steps => panic!("the fetch outlasted its max_wait"),
            };
            assert_eq!(seen, code);
        }
    });
}

#[test]
fn an_opening_partition_does_not_fail_list_offsets_for_others() {
    // Regression: one opening partition made all others in the request fail with REQUEST_TIMED_OUT.
    block_on(async {
        let machine = Machine::that_opens_in(Duration::from_secs(40)).await;
        let (ends, took) = machine.ends().await;
        assert_eq!(ends, [(ask_again(), -1), (0, 0)]);
        assert!(took <= SHORT, "{took:?}");
        pass(&machine.clock, Duration::from_secs(50)).await;
        assert_eq!(machine.ends().await, (vec![(0, 0), (0, 0)], Duration::ZERO));
    });
}

#[test]
fn offset_lookups_wait_for_the_opening_queue() {
    block_on(async {
        for (seconds, expected) in [(8, (0, 0)), (60, (ask_again(), -1))] {
            let delay = Duration::from_secs(seconds);
            let fault = Fault::new(Effect::Delay(delay..=delay)).on(&[OpKind::ListDir]);
            let (machine, fs) = Machine::empty().await;
            fs.inject(fault.path(PathPattern::Contains("/wide/".into())).times(16));
            let wide = NewTopic {
                partitions: 16,
                ..new_topic("wide")
            };
            // The wide topic takes every opening slot.
            for topic in [wide, new_topic("slow"), new_topic("quick")] {
                let created = machine.broker.topics.create(topic);
                in_time(&machine.clock, created).await.unwrap();
            }
            let (ends, took) = machine.ends().await;
            assert_eq!(ends, [expected; 2]);
            assert!(took > SHORT && took <= Duration::from_secs(21), "{took:?}");
            assert_eq!(machine.ends().await, (ends, Duration::ZERO));
        }
    });
}

#[test]
fn a_partition_that_can_not_be_opened_has_no_leader() {
    // With a leader, producers keep sending keyless records to it until they time out. sarama and
    // franz-go check only the error code, but kafkajs (version 6) rejects a topic that has one.
    block_on(async {
        let machine = Machine::that_meets(Fault::new(Effect::Fail(Errno::Io)).always()).await;
        pass(&machine.clock, Duration::from_secs(1)).await;
        let no_leader = ResponseError::LeaderNotAvailable.code();
        assert_eq!(machine.leaders(12).await, [(no_leader, -1), (0, 1)]);
        assert_eq!(machine.leaders(6).await, [(0, -1), (0, 1)]);

        let machine = Machine::that_opens_in(Duration::from_secs(20)).await;
        assert_eq!(machine.leaders(12).await, [(0, 1), (0, 1)]);
    });
}

#[test]
fn a_topic_that_is_deleted_while_it_opens_has_no_storage_error() {
    block_on(async {
        let machine = Machine::that_opens_in(Duration::from_secs(1)).await;
        let topics = &machine.broker.topics;
        let id = topics.current().by_name("slow").unwrap().record.id;
        // A deletion commits first, and closes the partitions afterwards.
        let deleted = topics.metadata().delete_topic(id);
        in_time(&machine.clock, deleted).await.unwrap();
        pass(&machine.clock, Duration::from_secs(20)).await;
        assert_eq!(machine.fetch(&["slow"]).await.0, [(ask_again(), 0)]);
    });
}

#[test]
fn a_partition_that_opens_after_a_failure_bumps_its_leader_epoch() {
    // librdkafka 2.4 to 2.6 accepts a new leader only with a greater epoch. With the same one, its
    // consumers stalled and its producers timed out until the next restart.
    block_on(async {
        for attempts in [1, 3] {
            let fault = Fault::new(Effect::Fail(Errno::Io)).times(attempts);
            let machine = Machine::that_meets(fault).await;
            pass(&machine.clock, Duration::from_millis(1)).await;
            let (leader, without) = machine.leadership().await;
            assert_eq!(leader, -1);
            pass(&machine.clock, Duration::from_secs(attempts * attempts + 1)).await;
            let (leader, now) = machine.leadership().await;
            // A start uses at most two epochs.
            assert_eq!((leader, now), (1, without + 1));
            let fenced = ResponseError::FencedLeaderEpoch.code();
            assert_eq!(machine.fetch_in(without, &["slow"]).await.0, [(fenced, 0)]);
            assert_eq!(machine.fetch_in(now, &["slow"]).await.0, [(0, 0)]);

            // Closing the partition does not lower its epoch.
            let topic = Arc::clone(machine.broker.topics.current().by_name("slow").unwrap());
            in_time(&machine.clock, machine.broker.close()).await;
            assert_eq!(topic.partition(0).unwrap().leader_epoch(), now);
        }
    });
}
