//! Rolling writer settings.

use std::time::Duration;

use crate::{Limits, RetryPolicy, SlackSettings};

/// The point at which a successor is requested.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Mode {
    /// At the soft mark, so that it is ready at the cap.
    #[default]
    Anticipatory,
    /// At the cap, so appends wait for it. A baseline for comparison; see [`Limits::reactive`].
    Reactive,
}

/// Rolling writer settings.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct RollSettings {
    /// When to request a successor.
    pub mode: Mode,
    /// The caps of a segment. Its soft marks are sized by `slack`.
    pub limits: Limits,
    /// How the soft mark is placed.
    pub slack: SlackSettings,
    /// Retry policy for calls to the source.
    pub patience: RetryPolicy,
    /// How long appends wait at the hard limit. After that they fail immediately with
    /// [`Error::NoSuccessor`](sq_storage::Error::NoSuccessor) until a successor is ready.
    pub longest_wait: Duration,
    /// Seed for the cap jitter.
    pub seed: u64,
    /// The number of roll records to keep.
    pub kept_records: usize,
}

impl RollSettings {
    /// Anticipatory rolls at these caps, with a wait of at most 5 seconds and 128 records kept.
    pub fn new(limits: Limits) -> Self {
        Self {
            mode: Mode::Anticipatory,
            limits,
            slack: SlackSettings::default(),
            patience: RetryPolicy::default(),
            longest_wait: Duration::from_secs(5),
            seed: 0,
            kept_records: 128,
        }
    }
}
