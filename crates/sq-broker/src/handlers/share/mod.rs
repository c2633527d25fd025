//! The APIs of share groups (KIP-932).

pub(super) mod admin;
mod exchange;
pub(super) mod records;
