//! The broker from outside: over a socket, and as a process.

#![expect(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::indexing_slicing,
    reason = "a test stops where something is not as it must be"
)]

mod admin;
mod advice;
mod advised_names;
mod alloc;
mod auth;
mod cluster_topics;
mod commands;
mod compaction;
mod configs;
mod delete_records;
mod docs;
mod dynamic_settings;
mod fetch;
mod fetch_sessions;
mod groups;
mod help;
mod hostile;
mod idempotence;
mod input;
mod journal;
mod listings;
mod membership;
mod memory;
mod mirror;
mod months;
mod neighbours;
mod new_versions;
mod offsets;
mod old_clients;
mod old_versions;
mod operations;
mod order;
mod process;
mod produce;
mod record_commands;
mod replication;
mod restore;
mod retention;
mod settings;
mod share_commands;
mod source_rules;
mod state_commands;
mod state_files;
mod support;
mod switch;
mod topics;
mod transactions;
mod undo_commands;
mod upgrade;
mod validation;
mod wire;
