//! The responses and record batches that a mirror gets from its source.

#![no_main]

libfuzzer_sys::fuzz_target!(|input: &[u8]| sq_mirror::fuzz::run(input));
