//! The APIs of share groups (KIP-932).

pub(super) mod admin;
mod exchange;
mod fetch;
pub(super) mod records;
pub(super) mod settings;
