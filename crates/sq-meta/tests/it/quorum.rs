//! Three replicated brokers, on simulated disks and a network that can be partitioned.

mod snapshots;

use std::collections::BTreeMap;
use std::io;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use sq_meta::{
    BrokerId, MetaLog, MetaLogConfig, MetaLogPeers, Operation, Outcome, StoreConfig, SubmitError,
    Transport,
};
use sq_sim::{Clock, Effect, Fault, InMemoryFileSystem, Keep, OpKind, SystemClock};
use sq_storage::SegmentIds;
use sq_storage::journal::unjournaled;

use crate::support::block_on;

type Log = MetaLog;

const HEARTBEAT: Duration = Duration::from_millis(100);

/// The running and the partitioned brokers.
#[derive(Debug, Default)]
struct Network {
    running: Mutex<BTreeMap<BrokerId, Log>>,
    cut_off: Mutex<Option<BrokerId>>,
    /// Its requests arrive, but nothing reaches it.
    deaf: Mutex<Option<BrokerId>>,
    /// It answers every request as a pre-vote. The number counts those requests.
    confused: Mutex<Option<(BrokerId, u32)>>,
    time_per_byte: Mutex<Duration>,
    drop_next_snapshot_reply: AtomicBool,
    snapshots: Mutex<snapshots::Traffic>,
}

/// One broker process's view of the network.
#[derive(Debug)]
struct Link {
    network: Arc<Network>,
    from: BrokerId,
    is_dead: Arc<AtomicBool>,
}

#[async_trait::async_trait]
impl Transport for Link {
    async fn call(&self, to: BrokerId, request: Bytes) -> io::Result<Bytes> {
        let unreachable = || io::Error::from(io::ErrorKind::ConnectionRefused);
        let cut_off = *self.network.cut_off.lock().unwrap();
        let is_cut = cut_off.is_some_and(|b| b == self.from || b == to);
        if is_cut || self.is_dead.load(Ordering::Relaxed) {
            return Err(unreachable());
        }
        if let Some((confused, count)) = &mut *self.network.confused.lock().unwrap()
            && *confused == to
            && *count < 1_000
        {
            *count += 1;
            return Ok(Bytes::from_static(&[1, 14, 0]));
        }
        let log = self.network.running.lock().unwrap().get(&to).cloned();
        let deaf = *self.network.deaf.lock().unwrap();
        let delay =
            *self.network.time_per_byte.lock().unwrap() * u32::try_from(request.len()).unwrap();
        if !delay.is_zero() {
            SystemClock.sleep(delay).await;
        }
        let request = self.network.snapshots.lock().unwrap().carry(request)?;
        let reply = log
            .filter(|_| deaf != Some(to))
            .ok_or_else(unreachable)?
            .receive(&request)
            .await;
        let is_snapshot = request[1] == 3;
        if deaf == Some(self.from)
            || (is_snapshot
                && self
                    .network
                    .drop_next_snapshot_reply
                    .swap(false, Ordering::Relaxed))
        {
            std::future::pending::<()>().await;
        }
        reply
    }
}

struct Cluster {
    network: Arc<Network>,
    disks: Vec<InMemoryFileSystem>,
    dead: Vec<Arc<AtomicBool>>,
    starts: u64,
}

impl Cluster {
    async fn new(seed: u64) -> Self {
        let mut cluster = Self {
            network: Arc::default(),
            disks: (0..3)
                .map(|n| InMemoryFileSystem::with_clock(seed * 3 + n, Arc::new(SystemClock)))
                .collect(),
            dead: vec![Arc::default(); 3],
            starts: seed << 20,
        };
        for id in 0..3 {
            cluster.start(id).await;
        }
        cluster
    }

    fn disk(&self, id: u32) -> &InMemoryFileSystem {
        &self.disks[id as usize]
    }

    async fn start(&mut self, id: u32) {
        self.starts += 1;
        let is_dead = Arc::new(AtomicBool::new(false));
        self.dead[id as usize] = Arc::clone(&is_dead);
        let transport = Arc::new(Link {
            network: Arc::clone(&self.network),
            from: BrokerId(id),
            is_dead,
        });
        let config = MetaLogConfig {
            store: StoreConfig {
                segment_bytes: 8192,
                segment_ids: SegmentIds::seeded(self.starts),
                ..StoreConfig::new("/data/@raft")
            },
            snapshot_every: 300,
            peers: Some(MetaLogPeers {
                voters: (0..3).map(BrokerId).collect(),
                transport,
                heartbeat: HEARTBEAT,
            }),
            ..MetaLogConfig::new(BrokerId(id), "/data/@raft")
        };
        let fs = Arc::new(self.disk(id).for_this_process());
        let log = MetaLog::start(unjournaled(fs), config).await.unwrap();
        self.network
            .running
            .lock()
            .unwrap()
            .insert(BrokerId(id), log);
    }

    /// The power fails at one broker.
    fn crash(&self, id: u32, keep: Keep) {
        self.dead[id as usize].store(true, Ordering::Relaxed);
        self.disk(id).power_loss(keep);
        self.network.running.lock().unwrap().remove(&BrokerId(id));
    }

    fn log(&self, id: u32) -> Log {
        self.network.running.lock().unwrap()[&BrokerId(id)].clone()
    }

    /// Waits until the connected brokers agree on a leader among them.
    async fn leader(&self) -> u32 {
        for _ in 0..10_000 {
            let cut_off = *self.network.cut_off.lock().unwrap();
            let running = self.network.running.lock().unwrap().clone();
            let mut told = Vec::new();
            for (id, log) in &running {
                if Some(*id) != cut_off {
                    told.push(log.leader().await);
                }
            }
            let first = told.first().copied().flatten();
            let is_there = first.is_some_and(|b| running.contains_key(&b) && Some(b) != cut_off);
            if is_there && told.iter().all(|leader| *leader == first) {
                return first.unwrap().0;
            }
            SystemClock.sleep(HEARTBEAT / 10).await;
        }
        panic!("nobody is elected")
    }

    /// Allocates producer ids from the leader, retrying until it succeeds.
    async fn allocate(&self) -> std::ops::Range<i64> {
        for _ in 0..200 {
            let log = self.log(self.leader().await);
            let submit = log.submit(Operation::AllocateProducerIds { count: 10 });
            match tokio::time::timeout(HEARTBEAT * 20, submit).await {
                Ok(Ok(Outcome::ProducerIds(ids))) => return ids,
                Ok(Ok(other)) => panic!("{other:?}"),
                Ok(Err(SubmitError::Refused(refusal))) => panic!("{refusal}"),
                // Ids from an attempt with an unknown outcome are not used.
                Ok(Err(_)) | Err(_) => SystemClock.sleep(HEARTBEAT).await,
            }
        }
        panic!("no ids are given")
    }

    /// Waits until every broker reaches `next_producer_id`.
    async fn settle(&self, next_producer_id: i64) {
        for id in 0..3 {
            let mut watch = self.log(id).watch();
            let all = watch.wait_for(|state| state.next_producer_id() >= next_producer_id);
            tokio::time::timeout(HEARTBEAT * 1000, all)
                .await
                .unwrap()
                .unwrap();
        }
    }
}

#[test]
fn a_commit_reaches_followers_before_the_next_heartbeat() {
    // Waiting for the next heartbeat would add half a second to a roll whose commits take two milliseconds.
    block_on(async {
        let cluster = Cluster::new(1).await;
        cluster.allocate().await;
        for _ in 0..20 {
            let began = SystemClock.now();
            let ids = cluster.allocate().await;
            cluster.settle(ids.end).await;
            assert!(began.elapsed() < HEARTBEAT / 10, "{:?}", began.elapsed());
            SystemClock.sleep(HEARTBEAT / 3).await;
        }
    });
}

#[test]
fn an_answer_of_the_wrong_kind_is_followed_by_a_pause() {
    block_on(async {
        let cluster = Cluster::new(2).await;
        let follower = BrokerId((cluster.leader().await + 1) % 3);
        *cluster.network.confused.lock().unwrap() = Some((follower, 0));
        cluster.allocate().await;
        SystemClock.sleep(HEARTBEAT * 5).await;
        let (_, count) = cluster.network.confused.lock().unwrap().unwrap();
        assert!((5..50).contains(&count), "{count}");
    });
}

#[test]
fn followers_refuse_commands_and_name_the_leader() {
    block_on(async {
        let cluster = Cluster::new(2).await;
        let leader = cluster.leader().await;
        for id in (0..3).filter(|id| *id != leader) {
            let submit = cluster
                .log(id)
                .submit(Operation::AllocateProducerIds { count: 1 })
                .await;
            let Err(SubmitError::NotLeader { leader: told }) = submit else {
                panic!("{submit:?}")
            };
            assert_eq!(told, Some(BrokerId(leader)));
        }
    });
}

#[test]
fn an_isolated_leader_commits_nothing_and_catches_up_later() {
    block_on(async {
        let cluster = Cluster::new(3).await;
        let given = cluster.allocate().await;
        let old = cluster.leader().await;
        *cluster.network.cut_off.lock().unwrap() = Some(BrokerId(old));
        let alone = cluster.log(old);
        let submit = alone.submit(Operation::AllocateProducerIds { count: 10 });
        let submit = tokio::time::timeout(HEARTBEAT * 50, submit).await;
        assert!(!matches!(submit, Ok(Ok(_))), "committed without a quorum");
        let next = cluster.allocate().await;
        assert_eq!(
            next.start, given.end,
            "what was not committed was not given"
        );
        *cluster.network.cut_off.lock().unwrap() = None;
        cluster.settle(next.end).await;
    });
}

#[test]
fn a_lagging_follower_catches_up_from_a_snapshot() {
    block_on(async {
        let mut cluster = Cluster::new(4).await;
        cluster.allocate().await;
        let away = (cluster.leader().await + 1) % 3;
        cluster.crash(away, Keep::None);
        let mut end = 0;
        for _ in 0..800 {
            end = cluster.allocate().await.end;
        }
        cluster.start(away).await;
        cluster.settle(end).await;
        let log = cluster.log(away);
        assert_eq!(*log.state(), *cluster.log((away + 1) % 3).state());
    });
}

/// Allocates ids while brokers lose power or are partitioned, one at a time.
async fn storm(seed: u64) {
    let mut cluster = Cluster::new(seed).await;
    let mut given = 0;
    let mut x = seed;
    for _ in 0..12 {
        x = x.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
        let id = u32::try_from((x >> 40) % 3).unwrap();
        let keep = [Keep::None, Keep::Mixed, Keep::All][usize::try_from((x >> 44) % 3).unwrap()];
        let is_crash = !(x >> 48).is_multiple_of(3);
        if is_crash {
            cluster.crash(id, keep);
        } else {
            *cluster.network.cut_off.lock().unwrap() = Some(BrokerId(id));
        }
        for _ in 0..5 {
            let ids = cluster.allocate().await;
            assert!(ids.start >= given, "{ids:?} were given before, seed {seed}");
            given = ids.end;
        }
        if is_crash {
            cluster.start(id).await;
        } else {
            *cluster.network.cut_off.lock().unwrap() = None;
        }
    }
    cluster.settle(given).await;
}

#[test]
fn nothing_committed_is_lost_when_brokers_fail_one_after_the_other() {
    for seed in 10..18 {
        block_on(storm(seed));
    }
}

/// Allocates ids, then cuts all power. Returns the next id before and after.
async fn blackout(seed: u64, ignore_syncs: bool) -> (i64, i64) {
    let mut cluster = Cluster::new(seed).await;
    if ignore_syncs {
        for disk in &cluster.disks {
            let syncs = [OpKind::SyncData, OpKind::SyncAll, OpKind::SyncDir];
            disk.inject(Fault::new(Effect::IgnoreSync).on(&syncs).always());
        }
    }
    let mut given = 0;
    for _ in 0..20 {
        given = cluster.allocate().await.end;
    }
    for id in 0..3 {
        cluster.crash(id, Keep::None);
        cluster.disk(id).clear_faults();
    }
    for id in 0..3 {
        cluster.start(id).await;
    }
    (given, cluster.allocate().await.start)
}

#[test]
fn nothing_committed_is_lost_when_the_power_fails_everywhere() {
    // One node that loses unsynced entries and votes at the wrong moment can split a cluster.
    block_on(async {
        for seed in 30..34 {
            let (given, next) = blackout(seed, false).await;
            assert!(next >= given, "{next} was given before, up to {given}");
        }
        // Negative control: drives that ignore flushes must lose data.
        let (given, next) = blackout(34, true).await;
        assert!(next < given, "the test would not notice");
    });
}

const ONE_ID: Operation = Operation::AllocateProducerIds { count: 1 };

#[test]
fn a_single_voter_log_refuses_initial_voters_and_stays_intact() {
    block_on(async {
        let fs = Arc::new(InMemoryFileSystem::new(1));
        let alone = MetaLogConfig::new(BrokerId(0), "/data/@raft");
        let log = MetaLog::start(unjournaled(fs.clone()), alone.clone())
            .await
            .unwrap();
        log.submit(ONE_ID).await.unwrap();
        log.shut_down().await;
        let transport = Arc::new(Link {
            network: Arc::default(),
            from: BrokerId(0),
            is_dead: Arc::default(),
        });
        let peers = Some(MetaLogPeers {
            voters: (0..3).map(BrokerId).collect(),
            transport,
            heartbeat: HEARTBEAT,
        });
        let error = MetaLog::start(
            unjournaled(fs.clone()),
            MetaLogConfig {
                peers,
                ..alone.clone()
            },
        )
        .await
        .unwrap_err();
        assert!(
            error.to_string().contains("add them as learners"),
            "{error}"
        );
        assert_eq!(
            MetaLog::start(unjournaled(fs), alone)
                .await
                .unwrap()
                .state()
                .next_producer_id(),
            1
        );
    });
}

#[test]
fn a_deposed_leader_reports_pending_writes_as_unknown() {
    block_on(async {
        let cluster = Cluster::new(40).await;
        let before = cluster.allocate().await.end;
        let old = cluster.leader().await;
        *cluster.network.deaf.lock().unwrap() = Some(BrokerId(old));
        let mut writes = tokio::task::JoinSet::new();
        for _ in 0..700 {
            let log = cluster.log(old);
            writes.spawn(async move { log.submit(ONE_ID).await });
        }
        SystemClock.sleep(HEARTBEAT * 25).await;
        assert_ne!(
            cluster.log((old + 1) % 3).leader().await,
            Some(BrokerId(old))
        );
        *cluster.network.deaf.lock().unwrap() = None;
        for result in writes.join_all().await {
            assert!(
                matches!(result, Ok(_) | Err(SubmitError::Unknown(_))),
                "{result:?}"
            );
        }
        assert!(
            cluster.allocate().await.start > before,
            "some of the writes committed"
        );
    });
}

#[test]
fn a_lost_snapshot_reply_is_retried() {
    block_on(async {
        let mut cluster = Cluster::new(41).await;
        let away = (cluster.leader().await + 1) % 3;
        cluster.crash(away, Keep::None);
        for _ in 0..700 {
            cluster.allocate().await;
        }
        SystemClock.sleep(HEARTBEAT * 2).await;
        cluster
            .network
            .drop_next_snapshot_reply
            .store(true, Ordering::Relaxed);
        cluster.start(away).await;
        cluster.settle(cluster.allocate().await.end).await;
        assert!(
            !cluster
                .network
                .drop_next_snapshot_reply
                .load(Ordering::Relaxed)
        );
    });
}

#[test]
fn an_isolated_leader_times_out_and_stops_serving() {
    block_on(async {
        let cluster = Cluster::new(42).await;
        let old = cluster.leader().await;
        *cluster.network.cut_off.lock().unwrap() = Some(BrokerId(old));
        let log = cluster.log(old);
        assert!(matches!(
            log.submit(ONE_ID).await,
            Err(SubmitError::Unknown(_))
        ));
        assert!(matches!(
            log.submit(ONE_ID).await,
            Err(SubmitError::NotLeader { leader: None })
        ));
        assert_eq!(*log.watch_leader().borrow(), None);
    });
}

#[test]
fn a_replicated_log_does_not_open_standalone() {
    block_on(async {
        let cluster = Cluster::new(43).await;
        cluster.settle(cluster.allocate().await.end).await;
        cluster.crash(0, Keep::All);
        let fs = Arc::new(cluster.disk(0).for_this_process());
        let error = MetaLog::open(
            unjournaled(fs),
            MetaLogConfig::new(BrokerId(0), "/data/@raft"),
        )
        .await
        .unwrap_err();
        assert!(
            error.to_string().contains("belongs to a cluster"),
            "{error}"
        );
    });
}

#[test]
fn a_follower_catches_up_over_a_slow_link() {
    block_on(async {
        let cluster = Cluster::new(44).await;
        let leader = cluster.leader().await;
        *cluster.network.cut_off.lock().unwrap() = Some(BrokerId((leader + 1) % 3));
        for _ in 0..70 {
            cluster
                .log(leader)
                .propose(sq_meta::Operation::Batch(vec![ONE_ID; 1000]))
                .await
                .unwrap();
        }
        *cluster.network.time_per_byte.lock().unwrap() = Duration::from_micros(8);
        *cluster.network.cut_off.lock().unwrap() = None;
        cluster.settle(70_000).await;
        assert_eq!(cluster.leader().await, leader);
    });
}

#[test]
fn elections_are_prompt_and_a_returning_follower_causes_none() {
    block_on(async {
        let cluster = Cluster::new(45).await;
        let leader = cluster.leader().await;
        let term = cluster.log(leader).quorum().await.unwrap().term;
        for cut_off in [Some(BrokerId((leader + 1) % 3)), None] {
            *cluster.network.cut_off.lock().unwrap() = cut_off;
            SystemClock.sleep(HEARTBEAT * 50).await;
        }
        assert_eq!(cluster.log(leader).quorum().await.unwrap().term, term);
        let crashed = SystemClock.now();
        cluster.crash(leader, Keep::None);
        cluster.allocate().await;
        assert!(
            crashed.elapsed() <= HEARTBEAT * 10,
            "{:?}",
            crashed.elapsed()
        );
    });
}

#[test]
fn a_forwarded_proposal_is_applied_once() {
    block_on(async {
        let cluster = Cluster::new(46).await;
        let log = cluster.log(cluster.leader().await);
        for sequence in [1, 1, 2, 1] {
            log.append(
                sq_meta::ProposalId {
                    broker: BrokerId(1),
                    session: 7,
                    sequence,
                },
                ONE_ID,
            )
            .await
            .unwrap();
        }
        assert_eq!(log.state().next_producer_id(), 2);
    });
}
