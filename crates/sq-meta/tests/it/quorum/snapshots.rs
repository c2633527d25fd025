//! Snapshots that take several pieces.

use sq_meta::codec::snapshot;
use sq_meta::{OverrideChange, Scope};

use super::*;

const MIB: usize = 1 << 20;
/// Kinds of requests.
const WHOLE: u8 = 3;
const PIECE: u8 = 6;

/// Counts and disturbs the requests that carry snapshots.
#[derive(Debug, Default)]
pub(super) struct Traffic {
    /// The size of each delivered one, without empty pieces.
    sizes: Vec<usize>,
    /// They fail once this many are delivered.
    limit: Option<usize>,
    damages_next: bool,
}

impl Traffic {
    pub(super) fn carry(&mut self, request: Bytes) -> io::Result<Bytes> {
        if !matches!(request[1], WHOLE | PIECE) || request.len() < 1000 {
            return Ok(request);
        }
        if self.limit == Some(self.sizes.len()) {
            return Err(io::ErrorKind::ConnectionReset.into());
        }
        self.sizes.push(request.len());
        let mut request = request.to_vec();
        request[999] ^= u8::from(std::mem::take(&mut self.damages_next));
        Ok(request.into())
    }
}

impl Cluster {
    /// With a snapshot of three pieces, and a stopped broker that needs it.
    async fn with_lagging_broker() -> (Self, u32) {
        let cluster = Self::new(50).await;
        let away = (cluster.leader().await + 1) % 3;
        cluster.crash(away, Keep::None);
        cluster.grow(0..5).await;
        (cluster, away)
    }

    /// Adds half a MiB for each group, and commits until there is a new snapshot.
    async fn grow(&self, groups: std::ops::Range<u32>) {
        self.allocate().await;
        let log = self.log(self.leader().await);
        for group in groups {
            let mut change = OverrideChange::new(Scope::Group(group.to_string()));
            change.set.insert("key".to_owned(), "x".repeat(MIB / 2));
            log.propose(change.into()).await.unwrap();
        }
        for _ in 0..310 {
            log.submit(ONE_ID).await.unwrap();
        }
        SystemClock.sleep(HEARTBEAT * 2).await;
    }

    fn traffic(&self) -> std::sync::MutexGuard<'_, Traffic> {
        self.network.snapshots.lock().unwrap()
    }

    async fn start_and_break_off(&mut self, away: u32) {
        self.traffic().limit = Some(2);
        self.start(away).await;
        SystemClock.sleep(HEARTBEAT * 5).await;
        assert_eq!(self.traffic().sizes.len(), 2);
        assert_eq!(self.log(away).state().next_producer_id(), 0);
    }

    /// Waits until all brokers have the same state. Returns the whole MiB of each request.
    async fn catch_up(&self) -> Vec<usize> {
        self.traffic().limit = None;
        self.settle(self.allocate().await.end).await;
        let state = self.log(0).state();
        assert!((1..3).all(|id| self.log(id).state() == state));
        assert_eq!(
            snapshot::encoded_len(&state),
            snapshot::encode(&state).len()
        );
        self.traffic().sizes.iter().map(|size| size / MIB).collect()
    }
}

#[test]
fn a_large_snapshot_is_sent_in_pieces_and_resumes() {
    block_on(async {
        let (mut cluster, away) = Cluster::with_lagging_broker().await;
        cluster.start_and_break_off(away).await;
        assert_eq!(cluster.catch_up().await, [1, 1, 0]);
    });
}

#[test]
fn a_transfer_survives_a_restart_of_either_side() {
    block_on(async {
        let (mut cluster, away) = Cluster::with_lagging_broker().await;
        cluster.start_and_break_off(away).await;
        cluster.crash(away, Keep::None);
        cluster.traffic().sizes.clear();
        cluster.start_and_break_off(away).await;
        let leader = cluster.leader().await;
        cluster.crash(leader, Keep::None);
        assert_ne!(cluster.leader().await, leader);
        cluster.start(leader).await;
        assert_eq!(cluster.catch_up().await, [1, 1, 1, 1, 0]);
    });
}

#[test]
fn a_damaged_snapshot_is_sent_again() {
    block_on(async {
        let (mut cluster, away) = Cluster::with_lagging_broker().await;
        cluster.traffic().damages_next = true;
        cluster.start(away).await;
        assert_eq!(cluster.catch_up().await, [1, 1, 0, 1, 1, 0]);
    });
}

#[test]
fn a_slow_transfer_ends_while_the_log_grows() {
    block_on(async {
        let (mut cluster, away) = Cluster::with_lagging_broker().await;
        *cluster.network.time_per_byte.lock().unwrap() = Duration::from_micros(2);
        cluster.start(away).await;
        cluster.grow(0..0).await;
        assert_eq!(cluster.log(away).state().next_producer_id(), 0);
        assert_eq!(cluster.catch_up().await, [1, 1, 0]);
    });
}

#[test]
fn a_postponed_snapshot_holds_no_earlier_state() {
    block_on(async {
        let (mut cluster, away) = Cluster::with_lagging_broker().await;
        cluster.start_and_break_off(away).await;
        let (log, mut states) = (cluster.log(cluster.leader().await), Vec::new());
        for _ in 0..60 {
            log.submit(ONE_ID).await.unwrap();
            states.push(Arc::downgrade(&log.state()));
        }
        states.retain(|state| state.strong_count() > 0);
        assert_eq!(states.len(), 1);
        assert_eq!(cluster.catch_up().await, [1, 1, 0]);
    });
}

#[test]
fn a_slow_installation_is_not_sent_again() {
    block_on(async {
        let (mut cluster, away) = Cluster::with_lagging_broker().await;
        cluster.start_and_break_off(away).await;
        let slow = Fault::delay(Duration::from_secs(3)).on(&[OpKind::CreateNew]);
        cluster.disk(away).inject(slow.path_ends_with(".wal"));
        cluster.traffic().limit = None;
        SystemClock.sleep(Duration::from_secs(20)).await;
        assert_eq!(cluster.log(away).state().next_producer_id(), 0);
        assert_eq!(cluster.catch_up().await, [1, 1, 0]);
    });
}

#[test]
fn commits_do_not_wait_for_the_deletion_of_a_large_snapshot() {
    block_on(async {
        let (cluster, _) = Cluster::with_lagging_broker().await;
        let leader = cluster.leader().await;
        let slow = Fault::delay(Duration::from_secs(1)).on(&[OpKind::RemoveFile]);
        cluster.disk(leader).inject(slow.path_ends_with(".wal"));
        cluster.grow(5..10).await;
        cluster.log(leader).submit(ONE_ID).await.unwrap();
        let files = async || {
            let dir = std::path::Path::new("/data/@raft/log/0");
            sq_sim::FileSystem::list_dir(cluster.disk(leader), dir)
                .await
                .unwrap()
                .len()
        };
        let before = files().await;
        SystemClock.sleep(Duration::from_secs(15)).await;
        assert!(files().await + 10 <= before);
    });
}
