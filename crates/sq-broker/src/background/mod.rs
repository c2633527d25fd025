//! What a broker does for all of its partitions by and by: it lets go of what is not to be kept any
//! longer, and reads what nobody reads, to find rot.

use std::collections::HashSet;
use std::ops::Range;
use std::path::PathBuf;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use sq_sim::{Clock, FileSystem, Instant};
use sq_storage::{Damage, Retention, Scrub, ScrubFinding, ScrubTotals};
use tokio::task::{AbortHandle, JoinHandle};

use crate::config::{Config, ScrubConfig};
use crate::partition::{Partition, PartitionId};
use crate::topics::Topics;

/// The longest wait for the first check for rot: a broker that is restarted every day has one too.
const FIRST_SCRUB_WITHIN: Duration = Duration::from_mins(10);

/// How long a log's retention is waited for before another has its turn, and the end of a segment that it emptied: one
/// whose disk hangs keeps none from it.
const RETENTION_PATIENCE: Duration = Duration::from_secs(10);

/// Tasks that end with this.
#[derive(Debug)]
pub(crate) struct BackgroundTasks {
    tasks: Vec<AbortHandle>,
    /// How many findings of the scrub were told.
    told: Arc<AtomicU64>,
}

impl Drop for BackgroundTasks {
    fn drop(&mut self) {
        for task in &self.tasks {
            task.abort();
        }
    }
}

impl BackgroundTasks {
    /// Begins to care for the topics.
    pub(crate) fn begin<F: FileSystem>(
        topics: &Arc<Topics<F>>,
        clock: &Arc<dyn Clock>,
        config: &Config,
    ) -> Self {
        let retention = retain(
            Arc::downgrade(topics),
            Arc::clone(clock),
            config.retention_check_interval,
        );
        let findings = Findings::default();
        let told = Arc::clone(&findings.told);
        let scrub = scrub(
            Arc::downgrade(topics),
            Arc::clone(clock),
            config.scrub.clone(),
            findings,
        );
        let tasks = [tokio::spawn(retention), tokio::spawn(scrub)];
        let tasks = tasks.iter().map(JoinHandle::abort_handle).collect();
        Self { tasks, told }
    }

    /// How many places were found damaged since the start.
    pub(crate) fn damage_found(&self) -> u64 {
        self.told.load(Ordering::Relaxed)
    }
}

/// Applies every topic's retention, again and again, until the topics are gone.
async fn retain<F: FileSystem>(topics: Weak<Topics<F>>, clock: Arc<dyn Clock>, interval: Duration) {
    let mut took = Duration::ZERO;
    loop {
        clock.sleep(interval.saturating_sub(took)).await;
        let begun = clock.now();
        let Some(current) = topics.upgrade().map(|topics| topics.current()) else {
            return;
        };
        let mut partitions = Vec::new();
        for topic in current.iter() {
            let retention = topic.config.retention();
            partitions.extend(topic.partitions().iter().map(|p| (p, retention)));
        }
        // Two at a time: each takes a few syncs, on one of the threads that all partitions append on.
        let next = AtomicUsize::new(0);
        tokio::join!(
            retain_in_turn(&partitions, &next, &*clock),
            retain_in_turn(&partitions, &next, &*clock),
        );
        // Where the metadata is slow there is no time for all of them, and the next check goes on.
        partitions.retain(|(partition, _)| partition.is_emptied());
        let next = AtomicUsize::new(0);
        let until = clock.now() + interval / 2;
        tokio::join!(
            end_in_turn(&partitions, &next, &*clock, until),
            end_in_turn(&partitions, &next, &*clock, until),
        );
        took = clock.now().saturating_duration_since(begun);
    }
}

/// Applies their retention to one partition after the other, until none is left.
async fn retain_in_turn<F: FileSystem>(
    partitions: &[(&Partition<F>, Retention)],
    next: &AtomicUsize,
    clock: &dyn Clock,
) {
    while let Some((partition, retention)) = partitions.get(next.fetch_add(1, Ordering::Relaxed)) {
        within_patience(clock, partition.retain(*retention, false)).await;
    }
}

/// Ends the segments that were emptied, one after the other: each end is a few commits, which are made one by one, and
/// rolls and new topics wait for theirs.
async fn end_in_turn<F: FileSystem>(
    partitions: &[(&Partition<F>, Retention)],
    next: &AtomicUsize,
    clock: &dyn Clock,
    until: Instant,
) {
    while clock.now() < until
        && let Some((partition, retention)) = partitions.get(next.fetch_add(1, Ordering::Relaxed))
    {
        let is_asked_for = within_patience(clock, partition.retain(*retention, true)).await;
        if !is_asked_for {
            continue;
        }
        if within_patience(clock, partition.wait_for_roll()).await {
            // What it held is free only now.
            within_patience(clock, partition.retain(*retention, false)).await;
        } else {
            // The metadata takes too long: no further one ends before the next check.
            next.store(partitions.len(), Ordering::Relaxed);
        }
    }
}

/// Whether something ends before the patience does.
async fn within_patience(clock: &dyn Clock, done: impl Future<Output = ()>) -> bool {
    tokio::select! {
        biased;
        () = done => true,
        () = clock.sleep(RETENTION_PATIENCE) => false,
    }
}

/// Reads every segment, again and again, until the topics are gone.
async fn scrub<F: FileSystem>(
    topics: Weak<Topics<F>>,
    clock: Arc<dyn Clock>,
    config: ScrubConfig,
    mut findings: Findings,
) {
    let Some(bytes_per_second) = config.bytes_per_second else {
        return;
    };
    let scrub = Scrub::new(Arc::clone(&clock), bytes_per_second);
    let mut pause = config.pause.min(FIRST_SCRUB_WITHIN);
    loop {
        clock.sleep(pause).await;
        pause = config.pause;
        let mut totals = ScrubTotals::default();
        let Some(current) = topics.upgrade().map(|topics| topics.current()) else {
            return;
        };
        for topic in current.iter() {
            for partition in topic.partitions() {
                let Ok(reader) = partition.reader_now() else {
                    continue;
                };
                let mut found = Vec::new();
                let checked = scrub.check(&reader, |finding| found.push(finding)).await;
                if partition.reader_now().is_err() {
                    // Its files went with it.
                    continue;
                }
                for finding in found {
                    findings.tell(partition.id(), finding);
                }
                totals.segments += checked.segments;
                totals.bytes += checked.bytes;
                totals.findings += checked.findings;
            }
        }
        findings.forget_what_was_not_found();
        let ScrubTotals {
            segments,
            bytes,
            findings,
            ..
        } = totals;
        tracing::info!(segments, bytes, findings, "all segments were read for rot");
    }
}

/// What was found, so that it is told once and not with every check.
#[derive(Debug, Default)]
struct Findings {
    before: HashSet<Place>,
    now: HashSet<Place>,
    told: Arc<AtomicU64>,
}

/// Where something is wrong; of a file that can't be read, nothing but which.
type Place = (PathBuf, Option<(u64, Range<u64>)>);

impl Findings {
    fn tell(&mut self, id: &PartitionId, finding: ScrubFinding) {
        let place = match &finding {
            ScrubFinding::Damage(damage) => {
                let within = (damage.position, damage.offsets.clone());
                (damage.path.clone(), Some(within))
            }
            ScrubFinding::Unreadable { path, .. } => (path.clone(), None),
        };
        let is_known = self.before.contains(&place);
        if !self.now.insert(place) || is_known {
            return;
        }
        self.told.fetch_add(1, Ordering::Relaxed);
        match finding {
            ScrubFinding::Damage(Damage {
                path,
                position,
                offsets,
                reason,
                evidence,
            }) => {
                let path = path.display();
                tracing::error!(%id, %path, position, ?offsets, %reason, %evidence,
                    "damage was found; what is around it is served");
            }
            ScrubFinding::Unreadable { path, source } => {
                let path = path.display();
                tracing::error!(%id, %path, error = %source, "a segment could not be read");
            }
        }
    }

    fn forget_what_was_not_found(&mut self) {
        self.before = std::mem::take(&mut self.now);
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;
    use std::sync::Arc;
    use std::time::Duration;

    use sq_sim::{Fault, FileSystem, InMemoryFileSystem, OpKind, PathPattern, VirtualClock};

    use crate::batch::BatchHeader;
    use crate::partition::{NewBatch, Partition};
    use crate::testing::{self, DIR, TestBroker, batch, block_on, disk, in_time, new_topic, pass};
    use crate::topics::{NewTopic, Topic};

    async fn append(partition: &Partition<InMemoryFileSystem>) {
        let bytes = batch(None, 1, 100);
        let header = BatchHeader::parse(&bytes).unwrap();
        let pending = partition.enqueue(NewBatch::new(bytes, &header)).await;
        pending.unwrap().outcome().await.unwrap();
    }

    /// A broker that keeps records for a second, and a topic with a record in each partition.
    async fn expiring(
        fs: &InMemoryFileSystem,
        clock: &VirtualClock,
        partitions: u32,
    ) -> (TestBroker, Arc<Topic<InMemoryFileSystem>>) {
        fs.create_dir_all(Path::new(DIR)).await.unwrap();
        let expires = Some(1_000);
        let broker = testing::broker(fs, clock, |c| c.topic.retention_ms = expires).await;
        let topic = NewTopic {
            partitions,
            ..new_topic("t")
        };
        let topic = in_time(clock, broker.topics.create(topic)).await.unwrap();
        for partition in topic.partitions() {
            append(partition).await;
        }
        pass(clock, Duration::from_secs(5)).await;
        (broker, topic)
    }

    #[test]
    fn what_was_found_is_told_once() {
        block_on(async {
            let (fs, clock) = (disk(1).await, VirtualClock::new());
            let broker = testing::broker(&fs, &clock, |_| {}).await;
            let topic = NewTopic {
                partitions: 2,
                ..new_topic("t")
            };
            let topic = broker.topics.create(topic).await.unwrap();
            for partition in topic.partitions() {
                for _ in 0..3 {
                    append(partition).await;
                }
            }
            let minutes = |n| Duration::from_mins(n);
            pass(&clock, minutes(11)).await;
            assert_eq!(broker.damage_found(), 0);
            let segment = format!("{DIR}/t/1/{:020}.wal", 0);
            fs.flip_bit(&segment, 32 + 70, 0).unwrap();
            // A week later, and once more a week after that.
            let week = Duration::from_hours(7 * 24);
            for found in [1, 1] {
                clock.advance(week);
                pass(&clock, minutes(1)).await;
                assert_eq!(broker.damage_found(), found);
            }
            // What is new is told, and a topic that goes meanwhile is no damage.
            let segment = format!("{DIR}/t/0/{:020}.wal", 0);
            fs.flip_bit(&segment, 32 + 70, 0).unwrap();
            clock.advance(week);
            pass(&clock, minutes(1)).await;
            assert_eq!(broker.damage_found(), 2);
            clock.advance(week);
            broker.topics.delete(topic.record.id).await.unwrap();
            pass(&clock, minutes(1)).await;
            assert_eq!(broker.damage_found(), 2);
        });
    }

    #[test]
    fn retention_is_at_two_logs_at_a_time_and_comes_to_all() {
        // Every five minutes all logs were put in front of the threads that append, at once, and what a client
        // sent then waited behind the syncs of each.
        block_on(async {
            let clock = VirtualClock::new();
            let fs = InMemoryFileSystem::with_clock(1, Arc::new(clock.clone()));
            let (_broker, topic) = expiring(&fs, &clock, 20).await;
            let slow = |time| Fault::delay(time).on(&[OpKind::SyncAll]);
            // The manifest is written when the log has let go.
            fs.inject(slow(Duration::from_secs(1)).path_ends_with(".manifest-tmp"));
            let stuck = PathPattern::Under("/data/t/3".into());
            fs.inject(slow(Duration::from_hours(1)).path(stuck));
            let emptied = || {
                let logs = topic.partitions().iter().map(|p| p.reader_now().unwrap());
                logs.filter(|log| log.start_offset() > 0).count()
            };
            clock.advance(Duration::from_mins(5));
            for seconds in 1..=60 {
                pass(&clock, Duration::from_secs(1)).await;
                assert!(emptied() <= 2 * seconds, "{} at {seconds} s", emptied());
            }
            assert!(emptied() >= 19, "{}: only one is stuck", emptied());
        });
    }

    #[test]
    fn what_a_check_lets_go_of_is_free_with_it() {
        // A segment that took appends was left within one check, and its room was free with the next, five minutes later.
        block_on(async {
            let (fs, clock) = (disk(1).await, VirtualClock::new());
            let (_broker, topic) = expiring(&fs, &clock, 3).await;
            clock.advance(Duration::from_mins(5));
            pass(&clock, Duration::from_mins(1)).await;
            for partition in topic.partitions() {
                let segments = partition.reader_now().unwrap().segments();
                assert!(segments.is_empty(), "{segments:?}");
            }
        });
    }

    #[test]
    fn logs_that_expire_together_leave_the_metadata_to_others() {
        // Each that was emptied asked for a successor at once, and again when none came in time. They asked for more
        // than the metadata's disk could take, so nobody was answered any more: no topic was created, no log rolled.
        block_on(async {
            let clock = VirtualClock::new();
            let fs = InMemoryFileSystem::with_clock(1, Arc::new(clock.clone()));
            let (broker, topic) = expiring(&fs, &clock, 200).await;
            let tenth = Duration::from_millis(100);
            let slow = Fault::delay(tenth).on(&[OpKind::SyncData]);
            fs.inject(slow.path(PathPattern::Under("/data/@raft".into())));
            clock.advance(Duration::from_mins(5));
            let seconds = async |n| {
                for _ in 0..10 * n {
                    pass(&clock, tenth).await;
                }
            };
            seconds(5).await;
            // Nor does a log's retention wait for the ends of others.
            let is_emptied = |p: &Partition<_>| p.reader_now().unwrap().start_offset() == 1;
            assert!(topic.partitions().iter().all(is_emptied));
            seconds(15).await;
            tokio::select! {
                biased;
                created = broker.topics.create(new_topic("other")) => drop(created.unwrap()),
                () = seconds(10) => panic!("not created"),
            }
        });
    }
}
