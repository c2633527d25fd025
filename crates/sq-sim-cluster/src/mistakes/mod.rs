//! Scenarios in which the **operator** makes one mistake, and nothing else goes wrong.
//!
//! 1. A **writer** fills a plain and a compacted topic, and notes every record in the [`ledger`].
//! 2. The operator makes the mistake, and the brokers run with it until every deletion is due.
//! 3. A **reader** may get errors for the records that the mistake has put out of reach.
//! 4. The operator undoes the mistake, or runs the manual's remedy.
//! 5. The reader must get every committed record, also from a restore of the next backup. So must a
//!    **share group** that began before the mistake, and it may get none twice.
//!
//! At no step may the reader get an aborted record, or pass a committed one without an error.

mod brokers;
mod bucket;
mod commands;
mod disk;
mod ledger;
mod operator;
pub(crate) mod power;
mod queue;
pub(crate) mod rollouts;
mod settings;
mod traffic;
mod undo;

use anyhow::{Context, Result};
use rand::RngExt;

use self::commands::Command;
use self::ledger::Excused;
use self::operator::{Operator, Shape};
use crate::host::UNDO_WINDOWS;

/// Whether the brokers have a bucket.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Tiered {
    Always,
    Sometimes,
}

type Mistake = (&'static str, Tiered, fn(&mut Operator) -> Result<()>);

/// A seed's remainder picks the mistake. Add new ones in place of a repeat, so that seeds keep
/// their meaning.
const MISTAKES: [Mistake; 16] = [
    ("an unusable bucket", Tiered::Always, bucket::deny),
    ("wrong deletions", Tiered::Sometimes, undo::delete_and_undo),
    ("old metadata", Tiered::Sometimes, disk::cut_metadata),
    ("an emptied bucket", Tiered::Always, bucket::empty),
    ("another bucket", Tiered::Always, bucket::replace),
    ("a damaged object", Tiered::Always, bucket::flip_in_object),
    (
        "a damaged manifest",
        Tiered::Always,
        bucket::flip_in_manifest,
    ),
    ("a damaged batch", Tiered::Sometimes, disk::flip_in_batch),
    (
        "a damaged archive",
        Tiered::Sometimes,
        disk::flip_in_archive,
    ),
    ("a clone", Tiered::Always, disk::clone),
    ("wrong settings", Tiered::Sometimes, settings::lose),
    ("paused uploads", Tiered::Always, settings::pause_uploads),
    (
        "a restore without settings",
        Tiered::Always,
        settings::restore_without,
    ),
    ("repeated commands", Tiered::Sometimes, commands::repeat),
    ("a damaged marker", Tiered::Sometimes, disk::flip_in_marker),
    ("a deleted topic", Tiered::Always, commands::delete_topic),
];

const SHAPES: [Shape; 4] = [
    Shape::Standalone,
    Shape::Cluster,
    Shape::Standalone,
    Shape::SoleMember,
];

/// Returns the number of records.
pub(crate) fn run(seed: u64) -> Result<usize> {
    let index = usize::try_from(seed)?;
    let (name, tiered, mistake) = MISTAKES.get(index % MISTAKES.len()).context("no mistake")?;
    let shape = SHAPES.get(index / MISTAKES.len() % SHAPES.len());
    let shape = *shape.context("no shape")?;
    let mut operator = Operator::new(seed, shape, *tiered == Tiered::Always)?;
    let window = UNDO_WINDOWS.get(index / MISTAKES.len() % UNDO_WINDOWS.len());
    operator
        .settings
        .insert(undo::WINDOW, window.context("no window")?);
    tracing::info!("the mistake is {name}, on a {shape:?}");
    mistake(&mut operator).with_context(|| format!("{shape:?} with {name}"))?;
    verify(&mut operator).with_context(|| format!("{shape:?} after {name}"))?;
    Ok(operator.ledger.borrow().records())
}

fn verify(operator: &mut Operator) -> Result<()> {
    tracing::info!("the mistake is undone");
    operator.write()?;
    operator.settle()?;
    operator.read(Excused::NONE)?;
    operator.work(1)?;
    if operator.is_tiered() {
        operator.run(Command::Backup { take_over: false })?;
        if operator.rng.random() {
            operator.restore()?;
            operator.read(Excused::NONE).context("after a restore")?;
            operator.work(1).context("after a restore")?;
        }
    }
    Ok(())
}
