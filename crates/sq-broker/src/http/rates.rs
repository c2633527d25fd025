//! The recent traffic of every topic on this broker, from samples of its counters.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use sq_meta::TopicId;
use sq_sim::{Clock, CollectMap, Instant, task};
use tokio_util::task::AbortOnDropHandle;

use crate::broker::Broker;
use crate::metrics::throughput::Traffic;
use crate::topics::{Topic, Topics};

/// A rate covers one to two of these.
const PERIOD: Duration = Duration::from_secs(10);

/// [`Traffic`] per second, by name. Idle topics are left out.
pub(super) type TopicRates = BTreeMap<String, [f64; 3]>;

#[derive(Clone)]
struct Sample {
    at: Instant,
    totals: BTreeMap<TopicId, Traffic>,
}

impl Sample {
    fn take(topics: &Topics, clock: &dyn Clock) -> Self {
        let topics = topics.current();
        let totals = topics.iter().map(|topic| (topic.record.id, totals(topic)));
        Self {
            at: clock.now(),
            totals: totals.filter(|(_, sums)| *sums != [0; 3]).collect_map(),
        }
    }

    #[expect(clippy::cast_precision_loss, reason = "a rate is approximate")]
    fn rates_since(&self, topic: &Topic, now: Instant) -> [f64; 3] {
        let seconds = (now - self.at).as_secs_f64().max(1.0);
        let before = self.totals.get(&topic.record.id).copied();
        let mut amounts = totals(topic);
        for (amount, before) in amounts.iter_mut().zip(before.unwrap_or_default()) {
            *amount = amount.saturating_sub(before);
        }
        amounts.map(|amount| amount as f64 / seconds)
    }
}

fn totals(topic: &Topic) -> Traffic {
    let (produced, fetched) = (&topic.traffic.produced, &topic.traffic.fetched);
    [produced.records(), produced.bytes(), fetched.bytes()]
}

/// Samples until it is dropped.
pub(super) struct Rates {
    /// The older of the last two samples.
    base: Arc<Mutex<Sample>>,
    _task: AbortOnDropHandle<()>,
}

impl Rates {
    pub(super) fn start(broker: &Broker) -> Self {
        let (topics, clock) = (Arc::clone(&broker.topics), Arc::clone(&broker.clock));
        let base = Arc::new(Mutex::new(Sample::take(&topics, &*clock)));
        let shared = Arc::clone(&base);
        let run = move || sample(topics.clone(), clock.clone(), shared.clone());
        let task = task::spawn(task::restarting(&broker.clock, "topic_rates", run));
        Self {
            base,
            _task: AbortOnDropHandle::new(task),
        }
    }

    pub(super) fn current(&self, broker: &Broker) -> TopicRates {
        let (topics, base) = (broker.topics.current(), self.base.lock());
        let now = broker.clock.now();
        let busy = topics.iter().filter_map(|topic| {
            let rates = base.rates_since(topic, now);
            let is_busy = rates.iter().any(|rate| *rate > 0.0);
            is_busy.then(|| (topic.record.name.to_string(), rates))
        });
        busy.collect_map()
    }
}

async fn sample(topics: Arc<Topics>, clock: Arc<dyn Clock>, base: Arc<Mutex<Sample>>) {
    loop {
        let newer = Sample::take(&topics, &*clock);
        clock.sleep(PERIOD).await;
        *base.lock() = newer;
    }
}

#[test]
fn a_rate_covers_only_recent_traffic() {
    use crate::testing::{block_on, broker, disk, new_topic};

    block_on(async {
        let clock = sq_sim::VirtualClock::new();
        let broker = broker(&disk(1).await, &clock, |_| {}).await;
        let topic = broker.topics.create(new_topic("t")).await.unwrap();
        topic.traffic.produced.add(1000, 1000);
        let rates = Rates::start(&broker);
        tokio::task::yield_now().await;
        topic.traffic.produced.add(20, 200);
        topic.traffic.fetched.add(1, 60);
        let mut found = Vec::new();
        for _ in 0..2 {
            clock.advance(PERIOD);
            tokio::task::yield_now().await;
            found.push(rates.current(&broker));
        }
        let busy = TopicRates::from([("t".to_owned(), [2.0, 20.0, 6.0])]);
        assert_eq!(found, [busy, TopicRates::new()]);
    });
}
