//! The operator deletes what should have stayed, and undoes that.

use anyhow::{Context, Result, ensure};
use rand::RngExt;
use rand::seq::SliceRandom;

use super::commands::Command;
use super::ledger::{Excused, LOG, TABLE};
use super::operator::Operator;
use crate::client::TopicPartition;

pub(super) const WINDOW: &str = "undo.window_ms";

/// Deletes the wrong topic, trims the wrong topic and mistypes a retention, in any order. Then deletes a topic in use.
pub(super) fn delete_and_undo(operator: &mut Operator) -> Result<()> {
    operator.settings.remove(WINDOW);
    operator.settings.insert("auto_create_topics", "true");
    operator.begin()?;
    if operator.is_tiered() && operator.rng.random() {
        operator.evict()?;
    }
    let mut kinds = [0, 1, 2];
    kinds.shuffle(&mut operator.rng);
    for kind in kinds {
        // A share group does not go back to records that it has passed.
        operator.work(1)?;
        if operator.is_tiered() {
            operator.run(Command::Backup { take_over: false })?;
        }
        let either = if operator.rng.random() { LOG } else { TABLE };
        let end = operator.ledger.borrow().end(either);
        let (topic, mistake) = match kind {
            0 => (either, Command::Delete(either)),
            1 => (
                either,
                Command::Trim(either, operator.rng.random_range(1..=end)),
            ),
            _ => (LOG, Command::Alter(LOG, "retention.ms", "30".to_owned())),
        };
        // The ledger keeps the records, because they must return.
        let ledger = std::mem::take(&mut operator.ledger);
        operator.run(mistake)?;
        operator.ledger = ledger;
        operator.settle()?;
        carry_on(operator)?;
        check_hidden(operator, topic)?;
        operator.run(Command::Undo(topic))?;
        operator.settle()?;
        operator.read(Excused::NONE).context("after an undo")?;
        operator.write()?;
    }
    super::traffic::delete_and_swap(operator)
}

/// What may happen before anyone notices.
fn carry_on(operator: &mut Operator) -> Result<()> {
    match operator.rng.random_range(0..4) {
        0 if operator.is_tiered() => {
            operator.run(Command::Backup { take_over: false })?;
            operator.restore()
        }
        0 | 1 => {
            let hosts = operator.some_hosts();
            operator.restart(hosts)?;
            operator.wait_for_brokers()
        }
        _ => Ok(()),
    }
}

fn check_hidden(operator: &mut Operator, topic: TopicPartition) -> Result<()> {
    operator.client(async move |mut brokers| {
        let fetch = brokers.any(async |client| client.fetch_committed(topic, 0, 1).await);
        ensure!(
            fetch.await.is_err(),
            "safety: the deleted start of {topic} can be read"
        );
        Ok(())
    })
}
