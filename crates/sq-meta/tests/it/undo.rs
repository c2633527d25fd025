//! The undo window in the metadata.

use std::collections::BTreeMap;
use std::time::Duration;

use proptest::prelude::*;
use sq_meta::codec::{operation, snapshot};
use sq_meta::{
    BrokerId, Cause, Contents, Hold, MetaState, NewPartition, Operation, Rejection, UndoChange,
};
use sq_storage::{Retention, TopicName};

use crate::support::{Cluster, check_feed, new_topic, segment, topic_id};

/// Applies a change by way of its encoding, and checks the state and its snapshot.
fn execute(meta: &mut MetaState, change: UndoChange) -> Result<(), Rejection> {
    let (given, before) = (Operation::from(change), meta.clone());
    let bytes = operation::encode(&given);
    assert_eq!(operation::decode(&bytes).unwrap(), given);
    assert!(operation::decode(&bytes[..bytes.len() - 1]).is_err());
    let outcome = meta.execute(&given).map(drop);
    check_feed(&before, meta);
    assert!(outcome.is_ok() || *meta == before);
    assert_eq!(snapshot::decode(&snapshot::encode(meta)).unwrap(), *meta);
    outcome
}

fn hold(end: u64, cause: Cause) -> Hold {
    Hold {
        end,
        cause,
        time_ms: 5,
        at_ms: None,
        span_ms: 0,
        bytes: 1000,
        oldest_ms: 3,
        live_bytes: 9000,
    }
}

fn name(text: &str) -> TopicName {
    TopicName::new(text).unwrap()
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(sq_sim::test_scale(24, 2000)))]

    #[test]
    fn no_window_shrinks_and_nothing_released_returns(steps in prop::collection::vec((0..12_u8, 1..20_u64), 0..80)) {
        let Cluster { mut meta, partition: id } = Cluster::new();
        let limits = Retention { max_bytes: Some(7), max_age: Some(Duration::from_millis(30)) };
        // For each hidden offset, the running time when it was hidden.
        let (mut hidden_at, mut released) = (BTreeMap::new(), 0);
        for (kind, amount) in steps {
            let (end, now_ms) = (meta.hidden_end(id), meta.undo().elapsed_ms);
            let change = match kind {
                0..=5 => {
                    hidden_at.extend((end..end + amount).map(|offset| (offset, now_ms)));
                    let cause = [Cause::Request, Cause::Mirror, Cause::Retention(limits)][usize::from(kind) % 3];
                    let hide = if amount % 3 == 0 { UndoChange::Hide } else { UndoChange::HideTimed };
                    hide(id, 0, hold(end + amount, cause))
                }
                6..=9 => UndoChange::Tick(now_ms, now_ms + amount),
                10 => {
                    let offset = released + amount;
                    released = offset.min(end);
                    UndoChange::Release(id, offset)
                }
                _ => {
                    let start = end.saturating_sub(amount);
                    hidden_at.split_off(&start);
                    let (topic, starts) = (id.topic, [(0, start)].into());
                    UndoChange::RestoreRecords { topic, starts, configs: BTreeMap::new() }
                }
            };
            execute(&mut meta, change).unwrap();
            hidden_at = hidden_at.split_off(&released);
            let hidden = meta.undo().ranges.get(&id).cloned().unwrap_or_default();
            prop_assert_eq!((hidden.released, hidden.end() - released), (released, hidden_at.len() as u64));
            prop_assert!(hidden.holds.len() <= 8);
            for (offsets, hold) in hidden.offsets() {
                let latest_ms = hidden_at.range(offsets).map(|(_, at_ms)| *at_ms).max();
                prop_assert!(hold.at_ms.is_none() || hold.at_ms > latest_ms);
            }
        }
    }

    #[test]
    fn nothing_from_before_the_time_returns(pauses_ms in prop::collection::vec(1..5000_u64, 1..60), untimed in 0..3_usize) {
        let Cluster { mut meta, partition: id } = Cluster::new();
        // Each deletion takes one offset.
        let mut times_ms = Vec::new();
        for (pause_ms, end) in pauses_ms.into_iter().zip(1..) {
            let time_ms = times_ms.last().unwrap_or(&0) + pause_ms;
            let hide = if times_ms.len() < untimed { UndoChange::Hide } else { UndoChange::HideTimed };
            execute(&mut meta, hide(id, 0, Hold { time_ms, ..hold(end, Cause::Request) })).unwrap();
            times_ms.push(time_ms);
        }
        for (since_ms, first) in times_ms.iter().zip(0..) {
            let around = meta.undo().ranges[&id].deleted_around(*since_ms);
            prop_assert!(around.start <= first && first <= around.end, "{around:?} lacks {first}");
            prop_assert!(around.is_empty() || untimed > 0 || times_ms.len() > 32);
        }
    }
}

#[test]
fn late_changes_do_not_take_what_was_restored() {
    let Cluster {
        mut meta,
        partition: id,
    } = Cluster::new();
    execute(&mut meta, UndoChange::Hide(id, 2, hold(10, Cause::Request))).unwrap();
    execute(&mut meta, UndoChange::Forget(id, 10)).unwrap();
    assert_eq!(meta.hidden_end(id), 10);
    let (topic, starts, configs) = (id.topic, [(0, 0)].into(), BTreeMap::new());
    execute(
        &mut meta,
        UndoChange::RestoreRecords {
            topic,
            starts,
            configs,
        },
    )
    .unwrap();
    execute(&mut meta, UndoChange::Release(id, 10)).unwrap();
    assert_eq!(meta.hidden_end(id), 2);
    execute(&mut meta, UndoChange::Hide(id, 2, hold(12, Cause::Request))).unwrap();
    assert_eq!(meta.undo().ranges[&id].released, 2);
    // Two controllers count the same time once.
    for _ in 0..2 {
        execute(&mut meta, UndoChange::Tick(0, 50)).unwrap();
    }
    execute(&mut meta, UndoChange::Tick(0, 70)).unwrap();
    assert_eq!(meta.undo().elapsed_ms, 50);
}

#[test]
fn a_held_topic_frees_its_name_and_returns_under_any_free_one() {
    let mut cluster = Cluster::new();
    let (id, topic) = (cluster.partition, cluster.partition.topic);
    let hold = UndoChange::HoldTopic {
        topic,
        name: name("orders"),
        time_ms: 1,
    };
    let restore = |text| UndoChange::RestoreTopic {
        topic,
        name: name(text),
        configs: BTreeMap::new(),
    };
    let release = UndoChange::ReleaseTopic {
        topic,
        is_moved: true,
    };
    for _ in 0..2 {
        execute(&mut cluster.meta, hold.clone()).unwrap();
    }
    execute(
        &mut cluster.meta,
        UndoChange::Measure(id, Contents::default()),
    )
    .unwrap();
    assert!(TopicName::new(cluster.meta.topic(topic).unwrap().name.as_str()).is_err());
    let partitions = vec![NewPartition::empty(BrokerId(0), segment(2, &[0]))];
    cluster.must(&Operation::CreateTopic(new_topic(2, "orders", partitions)));
    let meta = &mut cluster.meta;
    let taken = Rejection::TopicExists {
        name: name("orders"),
        id: topic_id(2),
    };
    assert_eq!(execute(meta, restore("orders")), Err(taken));
    for _ in 0..2 {
        execute(meta, restore("old")).unwrap();
    }
    execute(meta, release.clone()).unwrap();
    assert_eq!(meta.topic_named(&name("old")).unwrap().id, topic);
    execute(meta, hold).unwrap();
    execute(meta, release).unwrap();
    assert!(meta.topic(topic).is_none() && meta.undo().is_empty());
    assert!(execute(meta, restore("old")).is_err());
}

#[test]
fn a_return_records_the_epochs_that_the_topic_missed() {
    let Cluster {
        mut meta,
        partition,
    } = Cluster::new();
    let (topic, meta) = (partition.topic, &mut meta);
    let hold = UndoChange::HoldTopic {
        topic,
        name: name("orders"),
        time_ms: 5,
    };
    let mut last = 0;
    for (first, text) in (10..).step_by(10).zip(["orders", "old"].repeat(5)) {
        execute(meta, hold.clone()).unwrap();
        let restore = UndoChange::RestoreTopic {
            topic,
            name: name(text),
            configs: BTreeMap::new(),
        };
        // The second commit is a retry.
        for _ in 0..2 {
            for epoch in [first, first - 5, first + 4] {
                execute(meta, UndoChange::MarkAbsence(topic, Some(epoch))).unwrap();
            }
            execute(meta, restore.clone()).unwrap();
        }
        let returns = meta.returns(topic).unwrap();
        assert_eq!(returns.absences.last(), Some(&(first..first + 4)));
        assert_eq!(returns.renamed_ms, (text == "old").then_some(5));
        assert!(std::mem::replace(&mut last, returns.revision) < last);
    }
    assert_eq!(meta.returns(topic).unwrap().absences.len(), 8);
    execute(meta, hold).unwrap();
    let is_moved = true;
    execute(meta, UndoChange::ReleaseTopic { topic, is_moved }).unwrap();
    assert_eq!(meta.returns(topic), None);
}
