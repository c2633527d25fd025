//! Checks that the model tests detect each disabled guard, and pass on the same seeds with all enabled.

use std::ops::Range;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::time::Duration;

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use sq_sim::{Effect, Fault, FileSystem as _, Keep, OpKind};
use sq_storage::frame::FRAME_HEADER_LEN;
use sq_storage::wal::mutants::{Guard, without};
use sq_storage::wal::segment::SEGMENT_HEADER_LEN;
use sq_storage::{Batch, SyncPolicy};

use crate::damage::{file, frame};
use crate::disk::{BadHabit, Habits};
use crate::interval;
use crate::model;
use crate::oracle::Oracle;
use crate::support::{DIR, Machine, Writer, block_on, segment, value, values};

/// The seeds to search.
const SEEDS: Range<u64> = 0..200;

/// Each mutant must be detected within the first third of the seeds, leaving room for changes in the random draws.
const MARGIN: u64 = 3;

/// Prints and returns the first failing seed.
fn caught(what: &str, seeds: Range<u64>, passes: impl Fn(u64) -> bool) -> Option<u64> {
    let caught = seeds.clone().find(|&seed| !passes(seed));
    println!("{what}: seed {caught:?} of {seeds:?}");
    caught
}

/// Makes a quick run try `likely` first. If that seed stops failing, the search just takes longer.
fn reorder(seed: u64, likely: u64) -> u64 {
    match seed {
        0 => sq_sim::test_scale(likely, seed),
        _ if seed == likely => sq_sim::test_scale(0, seed),
        _ => seed,
    }
}

fn habit_is_noticed(bad: BadHabit, likely: [u64; 2]) {
    let habits = Habits {
        bad: Some(bad),
        ..Habits::default()
    };
    is_noticed(&format!("{bad:?}"), |s| {
        model::survives(reorder(s, likely[0]), habits)
    });
    is_noticed(&format!("{bad:?}, with successors"), |s| {
        model::survives_with_successors(reorder(s, likely[1]), habits)
    });
}

fn is_noticed(what: &str, survives: impl Fn(u64) -> bool) {
    let seed = caught(what, SEEDS, survives);
    let in_time = seed.is_some_and(|seed| (seed + 1) * MARGIN <= SEEDS.end);
    assert!(in_time, "{what} goes unnoticed for too long: {seed:?}");
}

fn lack_is_noticed(guard: Guard, likely: [u64; 2]) {
    is_noticed(&format!("no {guard:?}"), |seed| {
        without(guard, || {
            model::survives(reorder(seed, likely[0]), Habits::default())
        })
    });
    is_noticed(&format!("no {guard:?}, with successors"), |seed| {
        without(guard, || {
            model::survives_with_successors(reorder(seed, likely[1]), Habits::default())
        })
    });
}

#[test]
fn with_every_guard_in_place_the_same_seeds_pass() {
    let habits = Habits::default();
    let seed = caught("nothing", 0..sq_sim::test_scale(2, SEEDS.end), |s| {
        model::survives(s, habits)
    });
    assert_eq!(seed, None);
    let survives = |s| model::survives_with_successors(s, habits);
    assert_eq!(
        caught(
            "nothing, with successors",
            0..sq_sim::test_scale(2, SEEDS.end),
            survives
        ),
        None
    );
}

#[test]
fn directories_that_are_not_synced_are_noticed() {
    habit_is_noticed(BadHabit::ForgetsDirectories, [0, 0]);
}

#[test]
fn a_sync_that_is_retried_on_the_same_file_is_noticed() {
    habit_is_noticed(BadHabit::RetriesSyncs, [0, 0]);
}

#[test]
fn recovery_sync_without_a_rewrite_is_noticed() {
    habit_is_noticed(BadHabit::SkipsKnownBytes, [28, 5]);
}

#[test]
fn a_file_length_that_is_trusted_is_noticed() {
    lack_is_noticed(Guard::LastFrame, [0, 0]);
}

#[test]
fn a_search_for_frames_of_any_segment_is_noticed() {
    lack_is_noticed(Guard::SegmentId, [3, 9]);
}

#[test]
fn switch_without_syncing_the_old_segment_is_noticed() {
    lack_is_noticed(Guard::SwitchSync, [22, 19]);
}

#[test]
fn missing_sync_after_a_rejected_write_is_noticed() {
    let stays_away = interval::refusals_stay_away;
    assert_eq!(
        caught("nothing", 0..sq_sim::test_scale(20, SEEDS.end), stays_away),
        None
    );
    is_noticed("no RefusalSync", |seed| {
        without(Guard::RefusalSync, || stays_away(seed))
    });
}

/// Loses power while the old segment's tail and the new segment are both unsynced. The real writer syncs the old one
/// first.
fn joins_rightly(seed: u64, keep: Keep) -> bool {
    let machine = Machine::new(seed);
    let opened = catch_unwind(AssertUnwindSafe(|| {
        block_on(async {
            let frames = |r: Range<u64>| r.map(|n| frame(1, 0, n, n.min(90), &value(n)));
            let durable = file(frames(0..90));
            let later = file((100..105).map(|n| frame(2, 1, n, 90, &value(n))));
            machine.fs.write_file(segment(0), durable.clone()).unwrap();
            let fs = machine.fs.for_this_process();
            let old = fs.open(&segment(0)).await.unwrap();
            let tail = frames(90..100).collect::<Vec<_>>().concat();
            old.write_at(durable.len() as u64, &[tail.into()])
                .await
                .unwrap();
            let new = fs.create_new(&segment(100)).await.unwrap();
            new.write_at(0, &[later.into()]).await.unwrap();
            machine.fs.power_loss(keep);

            let mut log = machine.open().await;
            assert_eq!(log.recovery_report().damage, []);
            let found = values(&log.reader()).await;
            assert!((90..=105).contains(&found.len()));
            assert!(found.iter().zip(0..).all(|(v, n)| *v == value(n)));
            let next = log.append(None, b"next", &[], 0).await.unwrap();
            assert_eq!(next, found.len() as u64);
        });
    }));
    opened.is_ok()
}

#[test]
fn missing_segment_continuity_check_is_noticed() {
    let seeds = 0..200;
    let alike = |seed| joins_rightly(seed, Keep::Sectors);
    assert_eq!(caught("nothing", seeds.clone(), alike), None);
    let lacking = |keep| move |seed| without(Guard::Continuity, || joins_rightly(seed, keep));
    let seed = caught("no Continuity", seeds.clone(), lacking(Keep::Sectors));
    assert!(seed.is_some());
    // If no unsynced data survives, there is nothing to detect.
    assert_eq!(caught("no Continuity", seeds, lacking(Keep::None)), None);
}

/// The disk's atomic write unit.
const SECTOR_LEN: u64 = 512;

/// Writes are padded to this size.
const PAGE_LEN: u64 = 4096;

/// `count` frames from `position` on, each ending on a sector boundary.
fn sectors(rng: &mut StdRng, mut position: u64, count: u64) -> Vec<Batch> {
    let header = FRAME_HEADER_LEN as u64;
    let sector = |_| {
        let end = (position + header + 1).next_multiple_of(SECTOR_LEN);
        let len = end - position - header;
        position = end;
        Batch {
            payload: vec![vec![rng.random(); len as usize].into()],
            record_count: 1,
            max_timestamp_ms: 0,
            leader_epoch: 0,
        }
    };
    (0..count).map(sector).collect()
}

/// The next frame's position, which is after the header in a new segment.
fn position(log: &Writer) -> u64 {
    let active = log.active_segment();
    active.map_or(SEGMENT_HEADER_LEN as u64, |active| active.bytes)
}

/// Loses power during a multi-page write of one-sector frames, so any of them may survive. Then appends up to a page
/// boundary, where no padding separates the new frames from the remnants. Repeats, checking the log each time.
pub(crate) async fn is_torn_and_goes_on(
    machine: &Machine,
    mut log: Writer,
    oracle: &mut Oracle,
    rng: &mut StdRng,
) {
    for _ in 0..4 {
        let count = rng.random_range(9..20);
        let torn = sectors(rng, position(&log), count);
        // Nothing else is synced meanwhile.
        log.maintenance().run().await.unwrap();
        let crash = Fault::new(Effect::Crash { bytes: 0 });
        machine.fs.inject(crash.on(&[OpKind::SyncData]));
        oracle.append_batches(&mut log, &torn).await.unwrap_err();
        machine.fs.power_loss(Keep::Sectors);
        log = machine.open().await;
        oracle.check(&log).await;
        for _ in 0..rng.random_range(1..3) {
            let from = position(&log);
            let count = (PAGE_LEN - from % PAGE_LEN).div_ceil(SECTOR_LEN);
            let next = sectors(rng, from, count);
            oracle.append_batches(&mut log, &next).await.unwrap();
        }
        machine.fs.power_loss(Keep::Mixed);
        log = machine.open().await;
        assert_eq!(log.recovery_report().damage, []);
        oracle.check(&log).await;
    }
}

fn goes_on_rightly(seed: u64) -> bool {
    let right = catch_unwind(AssertUnwindSafe(|| {
        block_on(async {
            let (machine, mut rng) = (Machine::new(seed), StdRng::seed_from_u64(seed));
            let (mut oracle, mut log) = (Oracle::default(), machine.open().await);
            let first = sectors(&mut rng, position(&log), 1);
            oracle.append_batches(&mut log, &first).await.unwrap();
            is_torn_and_goes_on(&machine, log, &mut oracle, &mut rng).await;
        });
    }));
    right.is_ok()
}

#[test]
fn append_before_torn_write_remnants_is_noticed() {
    assert_eq!(
        caught(
            "nothing",
            0..sq_sim::test_scale(20, SEEDS.end),
            goes_on_rightly
        ),
        None
    );
    is_noticed("no Tail", |seed| {
        without(Guard::Tail, || goes_on_rightly(seed))
    });
}

/// The newest record is corrupted before a sync marker covers it, so it looks like a torn write. Its bytes may be the
/// only copy of an acknowledged record, so they must stay in place.
fn keeps_what_passes_for_a_tear(seed: u64, bad: Option<BadHabit>) -> bool {
    let mut rng = StdRng::seed_from_u64(seed);
    let mut machine = Machine::new(seed).with_segment_bytes(900);
    machine.habits.bad = bad;
    let kept = catch_unwind(AssertUnwindSafe(|| {
        block_on(async {
            let mut log = machine.open().await;
            let mut oracle = Oracle::default();
            for n in 0..rng.random_range(1..9) {
                oracle.append(&mut log, value(n)).await.unwrap();
            }
            drop(log);
            let newest = machine.segments().pop().unwrap();
            let at = 32 + rng.random_range(0..64);
            machine
                .fs
                .flip_bit(&newest, at, rng.random_range(0..8))
                .unwrap();
            let before = machine.fs.read_file(&newest).unwrap();
            let mut log = machine.open().await;
            for n in 0..3 {
                log.append(None, &value(n), &[], 0).await.unwrap();
            }
            assert_eq!(machine.fs.read_file(&newest).unwrap(), before);
        });
    }));
    kept.is_ok()
}

#[test]
fn overwriting_an_existing_file_name_is_noticed() {
    let seeds = 0..40;
    let alike = |seed| keeps_what_passes_for_a_tear(seed, None);
    assert_eq!(caught("nothing", seeds.clone(), alike), None);
    let bad = Some(BadHabit::OverwritesNames);
    let seed = caught("OverwritesNames", seeds, |s| {
        keeps_what_passes_for_a_tear(s, bad)
    });
    assert!(seed.is_some());
}

/// Crashes the process with unsynced appends; the records that recovery shows must then survive a power loss.
/// Optionally plants the recovery point of another machine with similar records.
fn keeps_what_it_showed(seed: u64, has_foreign_point: bool) -> bool {
    let machine = |id_seed: u64| {
        let mut machine = Machine::new(id_seed);
        machine.config.recovery_point_bytes = 500 + seed % 8 * 300;
        machine.config.sync = SyncPolicy::Every(Duration::from_secs(1));
        machine
    };
    let kept = catch_unwind(AssertUnwindSafe(|| {
        block_on(async {
            let mut rng = StdRng::seed_from_u64(seed);
            let machine = machine(seed);
            let mut log = machine.open().await;
            let records = rng.random_range(5..60);
            for n in 0..records {
                log.append(None, &value(n), &[], 0).await.unwrap();
                if rng.random_range(0..20) == 0 {
                    log.sync().await.unwrap();
                }
                log.maintenance().run().await.unwrap();
            }
            drop(log);
            machine.fs.process_crash();
            if has_foreign_point {
                let point = point_of_another(seed, records).await;
                machine
                    .fs
                    .write_file(format!("{DIR}/{:020}.point", 0), point)
                    .unwrap();
            }
            let log = machine.open().await;
            let shown = values(&log.reader()).await;
            drop(log);
            machine.fs.power_loss(Keep::None);
            let log = machine.open().await;
            assert_eq!(values(&log.reader()).await, shown);
        });
    }));
    kept.is_ok()
}

/// The recovery point of a segment with another id and records of the same lengths.
async fn point_of_another(seed: u64, records: u64) -> Vec<u8> {
    let mut machine = Machine::new(seed + 1_000);
    machine.config.recovery_point_bytes = 300;
    let mut log = machine.open().await;
    for n in 0..records {
        log.append(None, &value(n).to_ascii_uppercase(), &[], 0)
            .await
            .unwrap();
    }
    log.maintenance().run().await.unwrap();
    machine
        .fs
        .read_file(format!("{DIR}/{:020}.point", 0))
        .unwrap()
}

#[test]
fn recovery_point_covering_unsynced_data_is_noticed() {
    let alike = |seed| keeps_what_it_showed(seed, false);
    assert_eq!(
        caught("nothing", 0..sq_sim::test_scale(20, SEEDS.end), alike),
        None
    );
    is_noticed("no PointsSync", |seed| {
        without(Guard::PointsSync, || keeps_what_it_showed(seed, false))
    });
}

#[test]
fn trusting_another_segments_recovery_point_is_noticed() {
    let alike = |seed| keeps_what_it_showed(seed, true);
    assert_eq!(
        caught("nothing", 0..sq_sim::test_scale(20, SEEDS.end), alike),
        None
    );
    is_noticed("no PointsSegment", |seed| {
        without(Guard::PointsSegment, || keeps_what_it_showed(seed, true))
    });
}
