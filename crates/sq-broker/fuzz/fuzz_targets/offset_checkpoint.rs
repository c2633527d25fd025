//! The offset checkpoint files under `@offsets`.

#![no_main]

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| sq_broker::fuzz_offset_checkpoint(bytes));
