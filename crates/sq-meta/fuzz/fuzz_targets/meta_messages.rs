//! Fuzzes journal records and Raft messages. Accepted input must round-trip.
#![no_main]

use bytes::Bytes;
use libfuzzer_sys::fuzz_target;

fuzz_target!(|input: &[u8]| sq_meta::check_any_bytes(&Bytes::copy_from_slice(input)));
