//! The end offset record files under `@offsets`.

#![no_main]

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| {
    sq_partition::data_dir::end_offset_record::fuzz_end_offset_record(bytes)
});
