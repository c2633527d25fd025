//! Tiers in the metadata.

use std::collections::BTreeSet;

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use sq_meta::codec::{operation, snapshot};
use sq_meta::{Backups, Operation, Rejection, Tier, TierChange, TierObject};

use crate::operations::run;
use crate::support::Cluster;

fn execute(cluster: &mut Cluster, change: Operation) -> Result<(), Rejection> {
    let operation = change;
    assert_eq!(
        operation::decode(&operation::encode(&operation)).as_ref(),
        Ok(&operation)
    );
    let outcome = run(cluster, &operation).map(drop);
    assert_eq!(
        snapshot::decode(&snapshot::encode(&cluster.meta)).as_ref(),
        Ok(&cluster.meta)
    );
    outcome
}

fn change(cluster: &mut Cluster, epoch: u32, change: TierChange) -> Result<(), Rejection> {
    let partition = cluster.partition;
    execute(
        cluster,
        Operation::Tier {
            partition,
            epoch,
            change,
        },
    )
}

fn tier(cluster: &Cluster) -> Tier {
    cluster
        .meta
        .tier(cluster.partition)
        .map_or_default(|tier| (**tier).clone())
}

fn commit(id: u64, sequence: u64, base: u64, end: u64) -> TierChange {
    let object = TierObject {
        end,
        ..TierObject::empty(id, sequence, base)
    };
    TierChange::Commit { object, start: 0 }
}

#[test]
fn random_changes_keep_the_tier_contiguous_and_list_no_dropped_object_again() {
    let mut merges = 0;
    for seed in 0..20 {
        let (mut cluster, mut rng) = (Cluster::new(), StdRng::seed_from_u64(seed));
        let (mut history, mut dropped) = (vec![TierChange::Trim(0)], BTreeSet::new());
        for id in 0..100 {
            let before = tier(&cluster);
            let base = before.end().saturating_sub(rng.random_range(0..4));
            let next = match rng.random_range(0..20) {
                0 => TierChange::Clear,
                1 => TierChange::Trim(before.start + rng.random_range(0..4)),
                2 => TierChange::CommitState(TierObject {
                    end: 1,
                    ..TierObject::empty(id, before.sequence, 0)
                }),
                3..8 => history[rng.random_range(0..history.len())].clone(),
                _ => commit(id, before.sequence, base, base + rng.random_range(0..5)),
            };
            let is_applied = change(&mut cluster, 0, next.clone()).is_ok();
            let after = tier(&cluster);
            assert!(
                after.start >= before.start
                    && (after.end() >= before.end() || next == TierChange::Clear)
            );
            assert!(
                after
                    .objects
                    .iter()
                    .all(|object| !dropped.contains(&object.id))
            );
            let gone = before
                .objects
                .iter()
                .filter(|object| !after.objects.contains(object));
            dropped.extend(gone.map(|object| object.id));
            merges += usize::from(
                after.objects.len() < before.objects.len() && after.end() > before.end(),
            );
            history.extend(is_applied.then_some(next));
        }
    }
    assert!(merges > 0);
}

#[test]
fn only_the_leader_of_the_current_copy_commits_and_a_repeat_succeeds() {
    let mut cluster = Cluster::new();
    assert!(change(&mut cluster, 1, commit(1, 0, 0, 10)).is_err());
    for _ in 0..2 {
        change(&mut cluster, 0, commit(1, 0, 0, 10)).unwrap();
    }
    assert_eq!(cluster.meta.start_offsets(cluster.partition, 8), (0, 8));
    for late_or_apart in [
        commit(2, 0, 10, 20),
        commit(2, 1, 11, 20),
        commit(2, 1, 5, 20),
    ] {
        assert_eq!(
            change(&mut cluster, 0, late_or_apart),
            Err(Rejection::Conflict)
        );
    }
    execute(
        &mut cluster,
        Operation::Backups(Backups {
            manifest: 1,
            is_superseded: true,
        }),
    )
    .unwrap();
    assert_eq!(
        change(&mut cluster, 0, commit(2, 1, 10, 20)),
        Err(Rejection::Conflict)
    );
    let topic = cluster.partition.topic;
    cluster
        .meta
        .execute(&Operation::DeleteTopic { topic })
        .unwrap();
    assert_eq!(tier(&cluster), Tier::default());
}
