//! The objects, manifests and keys of a bucket.

#![no_main]

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| sq_remote::check_any_bytes(bytes));
