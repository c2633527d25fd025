//! Members that start without their journal.

use sq_meta::BrokerId;
use sq_protocol::admin::cluster::{AdminCommand, StopCheck};
use sq_sim::{Effect, Errno, Fault, FileSystem, OpKind, PathPattern};

use super::super::{Cluster, pass};
use super::SKIPPED;
use crate::testing::batch;

const ACCEPT_LOSS: &str = "/data/@journal/accept-data-loss";

impl Cluster {
    /// Partition 0 of `t` is on `brokers`. Its files have one record, and only the journals the second.
    async fn journaled(brokers: &[u32]) -> Self {
        let mut cluster = Self {
            journals_all: true,
            ..Self::default()
        };
        for id in 1..=3 {
            cluster.boot(&[id]).await;
        }
        cluster.create_on(1, brokers, &[]).await;
        cluster.append_one().await;
        pass(35).await;
        cluster.append_one().await;
        cluster
    }

    async fn append_one(&self) -> i64 {
        let leader = self.chain(0).leader.0;
        self.append(leader, 0, batch(None, 1, 10))
            .await
            .cast_signed()
    }

    fn lose_journal(&self, id: u32) {
        let disk = &self.disks[&id];
        for file in disk.files() {
            if file.starts_with("/data/@journal/log") {
                disk.delete_file(file).unwrap();
            }
        }
        disk.write_file(ACCEPT_LOSS, "").unwrap();
    }

    async fn is_marked(&self, id: u32) -> bool {
        let dir = self.brokers[&id].topics.data_dir();
        let is_marked = dir.unverified_mark().await.unwrap().is_some();
        let own_version = self.disks[&id].read_file("/data/@stamp").unwrap()[7];
        assert_eq!(own_version != 0, is_marked);
        is_marked
    }

    /// The end offset of every batch.
    async fn batch_ends(&self) -> Vec<i64> {
        let consumer = self.connect(self.chain(0).leader.0);
        let mut ends: Vec<i64> = Vec::new();
        loop {
            let position = (0, ends.last().copied().unwrap_or(0));
            match consumer.fetch(500, &[position]).await.concat() {
                more if more.is_empty() => return ends,
                more => ends.extend(more),
            }
        }
    }
}

#[tokio::test(start_paused = true)]
async fn short_replicas_wait_for_the_intact_one_across_a_restart() {
    let mut cluster = Cluster::journaled(&[1, 2, 3]).await;
    cluster.kill(&[1, 2, 3]).await;
    cluster.lose_journal(1);
    cluster.lose_journal(2);
    cluster.boot(&[1, 2]).await;
    cluster.kill(&[1, 2]).await;
    cluster.boot(&[1, 2]).await;
    pass(40).await;
    assert_eq!(cluster.offline().await, ["t waiting [3]"]);
    assert!(cluster.is_marked(1).await && cluster.is_marked(2).await);

    cluster.boot(&[3]).await;
    pass(5).await;
    assert!(!cluster.is_marked(1).await && !cluster.is_marked(2).await);
    cluster.kill(&[3]).await;
    assert_eq!(cluster.append_one().await, 2);
    assert_eq!(cluster.batch_ends().await, [1, 2, 3]);
}

#[tokio::test(start_paused = true)]
async fn without_an_intact_replica_the_log_goes_on_after_one_gap() {
    for brokers in [&[2][..], &[1, 2, 3]] {
        let mut cluster = Cluster::journaled(brokers).await;
        cluster.kill(brokers).await;
        for id in brokers {
            cluster.lose_journal(*id);
        }
        cluster.boot(brokers).await;
        pass(5).await;
        let next = cluster.append_one().await;
        assert!(next > SKIPPED && !cluster.is_marked(2).await);
        cluster.kill(brokers).await;
        cluster.boot(brokers).await;
        assert_eq!(cluster.batch_ends().await, [1, next, next + 1]);
    }
}

#[tokio::test(start_paused = true)]
async fn the_longest_short_replica_counts_once_the_intact_one_is_decommissioned() {
    let mut cluster = Cluster::journaled(&[1, 2, 3]).await;
    cluster.brokers[&2].erase_journal().await.unwrap();
    cluster.kill(&[1, 2, 3]).await;
    cluster.disks[&2]
        .write_file("/data/@journal-in-use", "")
        .unwrap();
    cluster.lose_journal(1);
    cluster.lose_journal(2);
    cluster.boot(&[1, 2]).await;
    cluster.decommission(3).await;
    pass(10).await;
    assert_eq!(cluster.batch_ends().await, [1, 2, 2 + SKIPPED]);
}

#[tokio::test(start_paused = true)]
async fn accepting_the_loss_of_an_intact_journal_changes_nothing() {
    let mut cluster = Cluster::journaled(&[2]).await;
    cluster.kill(&[2]).await;
    cluster.disks[&2].write_file(ACCEPT_LOSS, "").unwrap();
    cluster.boot(&[2]).await;
    assert_eq!(cluster.append_one().await, 2);
}

#[tokio::test(start_paused = true)]
async fn replicas_that_were_unmounted_during_the_replay_reuse_no_offset() {
    let mut cluster = Cluster::journaled(&[2]).await;
    let mounted = "/data/@segments";
    for moves in [
        &[(mounted, "/disk")][..],
        &[(mounted, "/hidden"), ("/disk", mounted)],
    ] {
        cluster.kill(&[2]).await;
        for (from, to) in moves {
            cluster.disks[&2]
                .rename(from.as_ref(), to.as_ref())
                .await
                .unwrap();
        }
        cluster.boot(&[2]).await;
    }
    assert!(cluster.append_one().await > SKIPPED);
}

#[tokio::test(start_paused = true)]
async fn a_short_sealed_replica_counts_as_no_copy_until_it_is_repaired() {
    let mut cluster = Cluster::journaled(&[1, 2, 3]).await;
    cluster.kill(&[2]).await;
    cluster.append_one().await;
    cluster.lose_journal(2);
    let no_copies = Fault::new(Effect::Fail(Errno::Io)).on(&[OpKind::CreateNew]);
    let incoming = PathPattern::Contains("@incoming".into());
    cluster.disks[&2].inject(no_copies.path(incoming).always());
    cluster.boot(&[2]).await;
    let reason = cluster.brokers[&2].rollout.readiness().unwrap_err();
    assert!(reason.starts_with("verifying"), "{reason}");
    let command = AdminCommand::SafeToStop {
        broker: 3,
        ignore_permanent: false,
    };
    let check: StopCheck = cluster.admin(&command).await.unwrap();
    assert!(check.reasons.iter().any(|risk| risk.kind == "damaged"));
    assert_eq!(cluster.reassign(&[&[1, 2]]).await, 0);
    pass(15).await;
    assert!(cluster.is_marked(2).await && cluster.placements()[0].contains(BrokerId(3)));

    cluster.disks[&2].clear_faults();
    pass(25).await;
    assert!(!cluster.is_marked(2).await && !cluster.placements()[0].contains(BrokerId(3)));
    assert_eq!(cluster.batch_ends().await, [1, 2, 3]);
}
