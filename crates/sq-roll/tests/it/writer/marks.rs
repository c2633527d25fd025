//! Adaptation of caps and soft marks across segments.

use std::collections::BTreeSet;

use sq_roll::{SourceError, State};
use sq_sim::{Effect, Errno, Fault, OpKind};
use sq_storage::log::{Append, LogWriter};

use super::world::{Open, SEGMENT_BYTES, World, block_on};
use crate::support::ms;

/// Appends 1,000-byte records through `rolls` more rolls, and returns each segment's size at its soft mark.
async fn soft_marks(world: &World, open: &mut Open, rolls: usize) -> Vec<u64> {
    let before = open.rolls.records().len();
    while open.rolls.records().len() < before + rolls {
        world.append(open, 0).await.unwrap();
        world.pass(ms(5)).await;
    }
    let records = open.rolls.records();
    records[before..]
        .iter()
        .map(|roll| roll.soft_mark.bytes)
        .collect()
}

#[test]
fn each_segment_has_a_jitter_of_its_own() {
    // The jitter is redrawn only if the slack is told of each switch.
    block_on(async {
        let mut world = World::new(21);
        world.settings.slack.jitter = 0.5;
        let mut open = world.open().await;
        soft_marks(&world, &mut open, 6).await;
        let rolls = open.rolls.records();
        let caps: BTreeSet<u64> = rolls.iter().map(|roll| roll.switch.bytes).collect();
        assert!(caps.len() > 3, "{caps:?}");
    });
}

#[test]
fn a_large_record_widens_the_slack_only_for_a_few_segments() {
    // Otherwise every later soft mark would leave room for another such record.
    block_on(async {
        let world = World::new(22);
        let mut open = world.open().await;
        soft_marks(&world, &mut open, 10).await;
        let value = vec![7; 40_000];
        let large = [Append::record(None, Some(&value), &[], 0).unwrap()];
        assert_eq!(world.wait(open.writer.append(&large)).await.unwrap(), 1);
        let marks = soft_marks(&world, &mut open, 12).await;
        assert!(marks[1] < SEGMENT_BYTES / 4 * 3, "{marks:?}");
        assert!(marks[11] > SEGMENT_BYTES / 10 * 9, "{marks:?}");
    });
}

#[test]
fn an_outage_does_not_count_as_preparation_latency() {
    // A one-minute outage counted as latency would make every log on the node request successors at once, even on a
    // full disk, for the next thousand preparations.
    let outages: [fn(&World); 3] = [
        |world| {
            let full = Fault::new(Effect::Fail(Errno::NoSpace)).on(&[OpKind::CreateNew]);
            world.fs.inject(full.path_ends_with(".prepared").times(15));
        },
        |world| {
            let failures = (0..15).map(|_| SourceError::Retry("no leader".into()));
            world.source.with(|source| source.failures.extend(failures));
        },
        |world| world.source.with(|source| source.unanswered = 10),
    ];
    for (n, begin) in outages.into_iter().enumerate() {
        block_on(async {
            let world = World::new(23);
            let mut open = world.open().await;
            soft_marks(&world, &mut open, 10).await;
            begin(&world);
            while open.rolls.state() == State::Filling {
                world.append(&mut open, 0).await.unwrap();
                world.pass(ms(5)).await;
            }
            world.pass(ms(30_000)).await;
            assert_eq!(open.rolls.state(), State::Preparing, "outage {n}");
            world.pass(ms(30_000)).await;
            assert_eq!(open.rolls.state(), State::Armed, "outage {n}");
            let marks = soft_marks(&world, &mut open, 4).await;
            let is_near_cap = |mark: &u64| *mark > SEGMENT_BYTES / 10 * 9;
            assert!(marks.iter().all(is_near_cap), "outage {n}: {marks:?}");
        });
    }
}
