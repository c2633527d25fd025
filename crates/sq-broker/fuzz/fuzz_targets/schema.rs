//! Avro, Protobuf and JSON schemas, and their records.

#![no_main]

libfuzzer_sys::fuzz_target!(|input: &[u8]| sq_schema::fuzz::run(input));
