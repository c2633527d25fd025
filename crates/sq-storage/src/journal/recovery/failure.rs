//! Tells apart the reasons for which a replay fails, because each has another remedy.
//!
//! Rules:
//! - An I/O error is not a loss, because it may pass. Retry it first, and never offer to give up records that are still
//!   readable.
//!   Checked by `a_passing_error_at_any_step_of_a_replay_loses_nothing`.
//! - An accepted loss holds for one attempt. Look again before giving anything up, and store no acceptance that a later
//!   loss could use.
//!   Checked by `an_accepted_loss_waits_for_the_retries_and_for_its_announcement`.

use std::io::{self, ErrorKind};

use crate::reserve::is_out_of_space;

/// What a replay gives up. Each includes those before it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Loss {
    Nothing,
    /// What is missing or fails its checksum.
    Damage,
    /// The sectors of the journal that every read fails on.
    BadSectors,
    /// A journal whose directory cannot be opened.
    Directory,
}

/// A failure whose message names its remedy.
#[derive(Debug, thiserror::Error)]
#[error("{message}")]
pub(super) struct Refusal {
    pub(super) message: String,
    /// What the replay would have to give up to go on.
    pub(super) loss: Loss,
    pub(super) may_pass: bool,
}

impl From<Refusal> for io::Error {
    fn from(refusal: Refusal) -> Self {
        Self::new(ErrorKind::InvalidData, refusal)
    }
}

fn as_refusal(error: &io::Error) -> Option<&Refusal> {
    error.get_ref()?.downcast_ref()
}

pub(super) fn loss_in(error: &io::Error) -> Loss {
    as_refusal(error).map_or(Loss::Nothing, |refusal| refusal.loss)
}

/// Whether a failed replay would go on if the operator accepted a loss.
pub fn offers_loss(error: &io::Error) -> bool {
    loss_in(error) > Loss::Nothing
}

/// Whether another attempt may succeed without an operator.
pub(super) fn may_pass(error: &io::Error) -> bool {
    match error.kind() {
        ErrorKind::InvalidData => as_refusal(error).is_some_and(|refusal| refusal.may_pass),
        ErrorKind::AlreadyExists
        | ErrorKind::IsADirectory
        | ErrorKind::NotADirectory
        | ErrorKind::NotFound
        | ErrorKind::PermissionDenied
        | ErrorKind::ReadOnlyFilesystem => false,
        _ => !is_out_of_space(error),
    }
}

/// Adds the remedy to an error of the operating system.
pub(super) fn with_remedy(error: io::Error) -> io::Error {
    if error.kind() == ErrorKind::InvalidData {
        return error;
    }
    let remedy = if is_out_of_space(&error) {
        "Free some space, and start the broker again"
    } else {
        "Check the disk and the file's permissions, and start the broker again. If the error stays, \
         read \"Disk errors at a start\" in sq/docs/recovery.md"
    };
    let message =
        format!("cannot recover the journal: {error}; this error has cost no records. {remedy}");
    io::Error::new(error.kind(), message)
}
