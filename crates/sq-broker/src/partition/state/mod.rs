//! State derived from a partition's records: idempotent producers and leader epochs.

pub mod leader_epochs;
pub mod producers;
pub(crate) mod snapshot;
