//! State snapshots, transaction markers and archive entries.

#![no_main]

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| sq_partition::fuzz::fuzz_partition_state(bytes));
