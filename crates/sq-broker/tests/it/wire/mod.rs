//! The protocol layer against `kafka-protocol`'s own encoders, and against malformed input.

#![expect(
    clippy::cast_possible_truncation,
    clippy::cast_possible_wrap,
    reason = "test values are small"
)]

mod batches;
mod frames;
mod hostile;
mod lookups;
mod make;
mod requests;
mod responses;
mod segment_commands;
mod topic_commands;
