//! Background work goes on after a panic.

use sq_protocol::batch::BatchBuilder;
use sq_remote::Faults;
use sq_sim::task::{self, OnPanic};
use sq_util::testing::Logged;

use super::*;
use crate::metrics::{Exposition, tasks};
use crate::testing::batch;

async fn start(brokers: u32, settings: &'static str) -> Cluster {
    let mut cluster = Cluster {
        settings,
        is_standalone: brokers == 1,
        ..Cluster::default()
    };
    for id in 1..=brokers {
        cluster.boot(&[id]).await;
    }
    let pause = AdminCommand::PauseBalancing { paused: true };
    assert_eq!(cluster.admin::<()>(&pause).await.is_ok(), brokers > 1);
    cluster
}

fn inject(broker: &TestBroker, name: &'static str, policy: OnPanic) {
    broker
        .clock
        .task_supervisor()
        .unwrap()
        .inject_panic(name, policy);
}

/// The task's panics and stopped count, as a scrape shows them.
fn scraped(broker: &TestBroker, name: &str) -> [u64; 2] {
    let mut out = Exposition::new();
    tasks::export(&*broker.clock, &mut out);
    let text = out.finish();
    ["sq_task_panics_total", "sq_tasks_stopped"].map(|metric| {
        let series = format!("{metric}{{task=\"{name}\"}} ");
        text.lines()
            .find_map(|line| line.strip_prefix(&series))
            .unwrap()
            .parse()
            .unwrap()
    })
}

#[tokio::test(start_paused = true)]
async fn retention_repeats_its_check_and_passes_a_partition_that_panics() {
    for brokers in [1, 2] {
        for (policy, trimmed) in [(OnPanic::Restart, 3), (OnPanic::FailJob, 2)] {
            let cluster = start(brokers, "retention_check_interval_ms = 30000").await;
            cluster
                .create(
                    3,
                    1,
                    &[("segment.bytes", "4096"), ("retention.bytes", "4096")],
                )
                .await;
            for n in 0..45 {
                cluster.append(1, n % 3, batch(None, 1, 1000)).await;
            }
            let (broker, log) = (&cluster.brokers[&1], Logged::begin());
            assert_eq!(scraped(broker, "retention"), [0, 0]);
            inject(broker, "retention", policy);
            for _ in 0..30 {
                if scraped(broker, "retention") == [0, 0] {
                    pass(1).await;
                }
            }
            pass(2).await;
            let starts = (0..3).map(|n| {
                cluster
                    .partition(1, n)
                    .try_readable()
                    .unwrap()
                    .start_offset()
            });
            assert_eq!(starts.filter(|start| *start > 0).count(), trimmed);
            assert_eq!(scraped(broker, "retention"), [1, 0]);
            assert!(log.lines_with("task=\"retention\"")[0].contains("ERROR"));
        }
    }
}

#[tokio::test(start_paused = true)]
async fn an_upload_that_a_panic_interrupts_is_repeated() {
    for brokers in [1, 2] {
        for policy in [OnPanic::Restart, OnPanic::FailJob] {
            let (cluster, bucket) = tiering::tiered(brokers).await;
            let (broker, partition) = (&cluster.brokers[&1], cluster.partition(1, 0));
            let uploaded = || partition.archive().unwrap().view.tier().unwrap().end();
            bucket.set_faults(Faults {
                max_delay: Duration::from_secs(10),
                ..Faults::default()
            });
            cluster.append(1, 0, batch(None, 1, 1000)).await;
            pass(2).await;
            assert_eq!(uploaded(), 10);
            inject(broker, "uploads", policy);
            bucket.set_faults(Faults::default());
            pass(30).await;
            assert_eq!((uploaded(), scraped(broker, "uploads")), (11, [1, 0]));
        }
    }
}

#[tokio::test(start_paused = true)]
async fn repair_releases_a_segment_whose_copy_panics() {
    let mut cluster = start(3, "cluster.repair_delay_ms = 1000").await;
    cluster.create(1, 1, &[("segment.bytes", "4096")]).await;
    for _ in 0..10 {
        cluster.append(1, 0, batch(None, 1, 1000)).await;
    }
    cluster.boot(&[4]).await;
    inject(&cluster.brokers[&4], "repair", OnPanic::Restart);
    inject(&cluster.brokers[&4], "repair", OnPanic::FailJob);
    cluster.kill(&[3]).await;
    pass(25).await;
    let state = cluster.brokers[&1].meta.state();
    let sealed = &state
        .partition(cluster.partition(1, 0).archive().unwrap().view.id)
        .unwrap()
        .sealed;
    assert!(sealed.len() > 1);
    assert!(
        sealed
            .iter()
            .all(|sealed| sealed.segment.replicas.contains(BrokerId(4)))
    );
    assert_eq!(scraped(&cluster.brokers[&4], "repair"), [2, 0]);
    assert_eq!(scraped(&cluster.brokers[&1], "repair"), [0, 0]);
}

#[tokio::test(start_paused = true)]
async fn a_cluster_works_after_its_restarting_tasks_have_panicked() {
    let mut cluster = start(3, "").await;
    for broker in cluster.brokers.values() {
        for status in broker.clock.task_supervisor().unwrap().statuses() {
            inject(broker, status.name, OnPanic::Restart);
        }
    }
    pass(10).await;
    cluster
        .create(
            1,
            3,
            &[("segment.bytes", "4096"), ("cleanup.policy", "compact")],
        )
        .await;
    cluster.kill(&[3]).await;
    cluster.boot(&[3]).await;
    cluster.transfer(0, 1).await;
    for offset in 0..10 {
        let mut builder = BatchBuilder::new();
        builder.push(1_000, Some(b"k"), Some(&[0; 1000]), &[]);
        assert_eq!(cluster.append(1, 0, builder.finish()).await, offset);
    }
    pass(5).await;
    assert!(
        cluster
            .partition(1, 0)
            .archive()
            .unwrap()
            .view
            .current()
            .unwrap()
            .cleaned
            > 0
    );
    let broker = &cluster.brokers[&1];
    for name in [
        "compaction",
        "controller",
        "failover",
        "heartbeats",
        "log_wakeups",
        "members",
        "peer_listener",
        "topics",
    ] {
        assert_eq!(scraped(broker, name), [1, 0], "{name}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_coordinator_loads_its_shard_again() {
    let cluster = start(1, "").await;
    let broker = &cluster.brokers[&1];
    broker.coordinator.ensure_log().await;
    let request = || broker.coordinator.run_synced(0, |_, _| ());
    request().await.unwrap();
    inject(broker, "group_coordinator", OnPanic::Restart);
    request().await.unwrap_err();
    pass(1).await;
    request().await.unwrap();
    assert_eq!(scraped(broker, "group_coordinator"), [1, 0]);
}

#[tokio::test(start_paused = true)]
async fn a_log_whose_task_panics_is_reported_as_stopped_and_serves_nothing() {
    let cluster = start(2, "").await;
    cluster.create(1, 1, &[]).await;
    let (broker, partition) = (&cluster.brokers[&1], cluster.partition(1, 0));
    inject(broker, "replicated_log", OnPanic::Stop);
    assert!(partition.append(batch(None, 1, 10)).await.is_err());
    pass(1).await;
    assert!(partition.try_readable().is_err());
    assert_eq!(scraped(broker, "replicated_log"), [1, 1]);
}

#[tokio::test(start_paused = true)]
#[should_panic(expected = "background tasks panicked")]
async fn an_unplanned_panic_fails_the_test() {
    let cluster = start(1, "").await;
    task::job(&*cluster.brokers[&1].clock, "test", async {
        panic!("a bug")
    })
    .await;
}
