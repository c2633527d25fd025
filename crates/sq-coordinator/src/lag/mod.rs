//! How far behind a group is, and why. The commands, the console and the metrics all use this.
//!
//! 1. The group's **coordinator** asks every broker for [`Facts`]: the ends of its logs, and what each client fetches.
//! 2. The [`Tracker`] finds the group's positions, compares them with earlier ones, and returns a [`Survey`].
//! 3. The **leaders** read a few batches at those positions, which give their age and the offsets without records.
//! 4. The survey becomes a report. Whoever shows it removes the hidden topics, and then calls [`diagnose`].
//!
//! Rules:
//! - A cause is named only on evidence, and a healthy application has none. Checked by `no_healthy_application_has_a_cause`.

mod cause;
mod departures;
mod explanation;
mod facts;
mod fetches;
pub mod messages;
mod survey;
#[cfg(test)]
mod tests;
mod tracker;

pub use cause::{Cause, Diagnosis, catch_up_ms, diagnose};
pub use departures::RecentDepartures;
pub use explanation::explain_missed;
pub use facts::{Facts, PartitionFacts, TopicFacts};
pub use survey::Survey;
pub use tracker::{LogRanges, SAMPLE_INTERVAL_MS, Tracker, from_offsets};
