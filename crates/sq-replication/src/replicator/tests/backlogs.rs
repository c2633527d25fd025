//! A follower whose disk has a long queue, and one whose disk hangs.

use sq_sim::{DiskLimits, PathPattern};

use super::cluster::pass;
use super::*;
use crate::PendingAppend;
use crate::context::BACKLOG_TIMEOUT;
use crate::pools::PERMITS;

const HANG: Duration = Duration::from_hours(1);

async fn start_with_files(partitions: u32) -> Vec<TestBroker> {
    let brokers = start(partitions, 1).await;
    for broker in &brokers {
        broker.fs.clear_faults();
    }
    append_to_each(&brokers).await;
    pass(4).await;
    brokers
}

async fn append(log: &ReplicatedLog) -> PendingAppend {
    log.append(Entry::new("record".into(), 1, 0), None, ())
        .await
}

async fn pass_ms(ms: u64) {
    SystemClock.sleep(Duration::from_millis(ms)).await;
}

/// Queues an append to each partition of broker 1, whose disk completes two a second.
async fn backlog(brokers: &[TestBroker]) -> Vec<PendingAppend> {
    brokers[1].fs.set_limits(Some(DiskLimits {
        iops: 2,
        ..DiskLimits::default()
    }));
    let queued = join_all(brokers[1].logs.iter().skip(1).step_by(2).map(append)).await;
    pass_ms(10).await;
    queued
}

#[tokio::test(start_paused = true)]
async fn a_follower_that_works_off_another_leaders_backlog_is_not_evicted() {
    let brokers = start_with_files(96).await;
    let (queued, began) = (backlog(&brokers).await, SystemClock.now());
    append(&brokers[0].logs[0]).await.committed().await.unwrap();
    // Longer than every time limit of an append.
    assert!(SystemClock.now() - began > Duration::from_secs(24));
    for append in queued {
        append.committed().await.unwrap();
    }
    assert!(brokers.iter().all(|broker| healthy(broker) == 2));
    assert_eq!(leaders(&brokers).flat_map(ReplicatedLog::rolls).count(), 0);
}

#[tokio::test(start_paused = true)]
async fn a_follower_that_freezes_with_a_backlog_is_evicted() {
    let brokers = start_with_files(12).await;
    // Four writes complete, which takes two seconds.
    brokers[1]
        .fs
        .inject(Fault::delay(HANG).on(&[OpKind::SyncData]).skip(4));
    backlog(&brokers).await;
    append(&brokers[0].logs[0]).await;
    pass_ms(7300).await;
    assert_eq!(healthy(&brokers[0]), 1);
}

#[tokio::test(start_paused = true)]
async fn one_long_sync_in_a_backlog_evicts_nobody() {
    let brokers = start_with_files(12).await;
    let long = Fault::delay(Duration::from_millis(2500)).on(&[OpKind::SyncData]);
    brokers[1].fs.inject(long.skip(4));
    let queued = backlog(&brokers).await;
    append(&brokers[0].logs[0]).await.committed().await.unwrap();
    for append in queued {
        append.committed().await.unwrap();
    }
    assert!(brokers.iter().all(|broker| healthy(broker) == 2));
    assert_eq!(leaders(&brokers).flat_map(ReplicatedLog::rolls).count(), 0);
}

#[tokio::test(start_paused = true)]
async fn one_hung_file_is_evicted_while_other_writes_complete() {
    // Broker 0 is more patient with a follower that acknowledges another of its own partitions.
    for (busy, limit_ms) in [(1, 1250), (2, 10_250)] {
        let brokers = start_with_files(3).await;
        let file = PathPattern::Contains("-0-0-".to_owned());
        brokers[1].fs.inject(Fault::delay(HANG).path(file));
        for round in 0..limit_ms / 250 {
            assert_eq!(healthy(&brokers[0]), 2);
            if round % 4 == 0 {
                append(&brokers[0].logs[0]).await;
            }
            let other = append(&brokers[busy % 2].logs[busy]).await;
            other.committed().await.unwrap();
            pass_ms(250).await;
        }
        assert_eq!(healthy(&brokers[0]), 1);
    }
}

#[tokio::test(start_paused = true)]
async fn a_hung_file_behind_an_endless_backlog_is_found_after_two_minutes() {
    let brokers = start_with_files(3).await;
    let (context, logs) = (&brokers[0].replicator.context, &brokers[0].logs);
    let file = PathPattern::Contains("-0-0-".to_owned());
    brokers[1].fs.inject(Fault::delay(HANG).path(file));
    append(&logs[0]).await;
    let is_undisturbed = || (logs[0].status().epoch, healthy(&brokers[0])) == (0, 2);
    let began = SystemClock.now();
    while is_undisturbed() && SystemClock.now() - began < 2 * BACKLOG_TIMEOUT {
        let progress = context.progress(BrokerId(1));
        progress.record_backlog(context.node.now());
        append(&logs[2]).await.committed().await.unwrap();
        pass_ms(500).await;
    }
    let seconds = (SystemClock.now() - began).as_secs();
    assert!((120..122).contains(&seconds), "{seconds}");
}

#[tokio::test(start_paused = true)]
async fn a_follower_is_not_evicted_while_either_side_is_busy() {
    for busy in [0, 1] {
        let brokers = start_with_files(1).await;
        brokers[1].fs.inject(Fault::delay(HANG));
        append(&brokers[0].logs[0]).await;
        for _ in 0..20 {
            brokers[0].replicator.cluster().record_busy(BrokerId(busy));
            pass_ms(250).await;
        }
        assert_eq!(healthy(&brokers[0]), 2);
        pass(1).await;
        assert_eq!(healthy(&brokers[0]), 1);
    }
}

#[tokio::test(start_paused = true)]
async fn queued_first_appends_have_no_time_limit() {
    let brokers = start(4, 2).await;
    let (pools, logs) = (&brokers[0].replicator.context.pools, &brokers[0].logs);
    append(&logs[2]).await.committed().await.unwrap();
    pools.first_appends.permits.forget_permits(PERMITS);
    let queued = [append(&logs[0]).await, append(&logs[0]).await];
    pass(25).await;
    append(&logs[2]).await.committed().await.unwrap();
    assert_eq!(pools.queued(), [1, 0, 0]);
    pools.first_appends.permits.add_permits(1);
    for (offset, append) in (0..).zip(queued) {
        assert_eq!(append.committed().await.unwrap(), offset);
    }
    assert_eq!((logs[0].status().epoch, healthy(&brokers[0])), (0, 2));
    assert_eq!(pools.first_appends.permits.available_permits(), 1);
}

#[tokio::test(start_paused = true)]
async fn a_small_first_append_waits_for_no_large_one() {
    let brokers = start(4, 2).await;
    let (pools, logs) = (&brokers[0].replicator.context.pools, &brokers[0].logs);
    pools.large_first_appends.permits.forget_permits(PERMITS);
    let large = Entry::new(vec![0; 16 << 10].into(), 1, 0);
    logs[0].append(large, None, ()).await;
    append(&logs[2]).await.committed().await.unwrap();
    assert_eq!(pools.queued(), [1, 0, 0]);
}

#[tokio::test(start_paused = true)]
async fn hung_first_appends_hold_up_no_other() {
    let brokers = start(4, 2).await;
    let (pools, logs) = (&brokers[0].replicator.context.pools, &brokers[0].logs);
    for broker in &brokers {
        broker.fs.clear_faults();
    }
    let file = PathPattern::Contains("-0-0-".to_owned());
    brokers[1].fs.inject(Fault::delay(HANG).path(file));
    pools.first_appends.permits.forget_permits(PERMITS - 1);
    append(&logs[0]).await;
    pass_ms(10).await;
    let began = SystemClock.now();
    append(&logs[2]).await.committed().await.unwrap();
    assert!((1900..2500).contains(&(SystemClock.now() - began).as_millis()));
}

#[tokio::test(start_paused = true)]
async fn queued_failure_rolls_cause_no_resignation() {
    let brokers = start_with_files(1).await;
    let (pools, log) = (&brokers[0].replicator.context.pools, &brokers[0].logs[0]);
    pools.failure_rolls.permits.forget_permits(PERMITS);
    let late = Fault::delay(HANG).on(&[OpKind::SyncData]);
    brokers[1].fs.inject(late.times(1));
    let queued = append(log).await;
    pass(25).await;
    assert_eq!(pools.queued(), [0, 1, 0]);
    pools.failure_rolls.permits.add_permits(1);
    assert_eq!(queued.committed().await.unwrap(), 1);
    assert_eq!(log.status().epoch, 0);
}

#[tokio::test(start_paused = true)]
async fn a_failure_roll_that_waited_for_a_backlog_has_time_to_commit() {
    let brokers = start_with_files(1).await;
    let (own, syncs) = (&brokers[0], [OpKind::SyncData]);
    brokers[1].fs.inject(Fault::delay(HANG).on(&syncs));
    own.fs.inject(slow_creation(Duration::from_secs(22)));
    own.fs
        .inject(Fault::delay(Duration::from_millis(300)).on(&syncs));
    let queued = append(&own.logs[0]).await;
    for _ in 0..9 {
        pass(3).await;
        own.replicator.cluster().record_busy(BrokerId(0));
    }
    assert_eq!(queued.committed().await.unwrap(), 1);
}
