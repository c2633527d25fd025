use futures_util::future::BoxFuture;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use sq_coordinator::group::TopicInfo;

use super::*;
use crate::coordinator::state_log::LogPartition;
use crate::testing::block_on;

impl Matcher {
    /// Blocks every job until the result is dropped.
    pub(in crate::coordinator) fn stall(&self) -> impl Sized {
        self.index.lock()
    }
}

#[derive(Default)]
struct Cluster {
    topics: Mutex<Arc<Vec<TopicInfo<'static>>>>,
}

impl Cluster {
    fn create(&self, id: u128, name: String) {
        let mut topics = self.topics.lock();
        Arc::make_mut(&mut topics).push(TopicInfo {
            id: Uuid::from_u128(id),
            name: name.leak(),
            partitions: 1,
        });
    }
}

impl Host for Cluster {
    fn catalog(&self) -> Option<Arc<dyn Catalog>> {
        Some(self.topics.lock().clone())
    }

    fn log(&self) -> Option<Vec<Arc<dyn LogPartition>>> {
        None
    }

    fn create_log(&self, _: u32) -> BoxFuture<'_, anyhow::Result<()>> {
        Box::pin(async move { Ok(()) })
    }
}

#[test]
fn a_slow_pattern_is_matched_in_several_jobs() {
    block_on(async {
        let (cluster, mut rng) = (Arc::new(Cluster::default()), StdRng::seed_from_u64(1));
        let mut expected = Vec::new();
        for id in 0..100 {
            let name: String = (0..249)
                .map(|_| ['a', 'b'][rng.random_range(0..2)])
                .collect();
            expected.extend((name.as_bytes()[228] == b'a').then_some(Uuid::from_u128(id)));
            cluster.create(id, name);
        }
        // Nearly every character leads to a new DFA state, and the second branch makes those wide.
        let pattern = ".*a.{20}|cdefghijklmnopqrstuvwxyzCDEFGHIJ";
        let matcher = Matcher::new(cluster, &Decoding::inline());
        let mut last = Arc::clone(&matcher).start(pattern.into()).await.unwrap();
        assert!(!last.is_complete);
        let mut found = last.topics;
        while !last.is_complete {
            let next = Arc::clone(&matcher).resume(pattern.into(), last.next_number);
            last = next.await.unwrap();
            found.append(&mut last.topics);
        }
        assert_eq!(found, expected);
    });
}

#[test]
fn a_pattern_meets_each_topic_once() {
    block_on(async {
        let cluster = Arc::new(Cluster::default());
        let matcher = Matcher::new(cluster.clone(), &Decoding::default());
        let mut from = 0;
        for id in [5, 9, 1] {
            cluster.create(id, format!("t{id}"));
            let found = Arc::clone(&matcher)
                .resume("t.".into(), from)
                .await
                .unwrap();
            assert_eq!(found.topics, [Uuid::from_u128(id)]);
            from = found.next_number;
            Arc::make_mut(&mut cluster.topics.lock()).retain(|topic| topic.name != "t9");
        }
    });
}
