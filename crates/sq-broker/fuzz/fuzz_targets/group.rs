//! Group and transaction state records, and the subscriptions and assignments of classic consumers.

#![no_main]

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| sq_coordinator::fuzz::fuzz_group_parsers(bytes));
