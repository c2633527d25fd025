//! Fuzzes the shared journal's entries, and the records of its cache. No accepted name may leave the data directory.
#![no_main]

use std::path::{Component, Path};

use bytes::Bytes;
use libfuzzer_sys::fuzz_target;
use sq_storage::journal::CacheRecord;
use sq_storage::journal::format::decode;

fuzz_target!(|input: &[u8]| {
    let payload = Bytes::copy_from_slice(input);
    let mut rest = payload.clone();
    while let Some(record) = CacheRecord::decode(&mut rest) {
        assert!(record.payload.len() + rest.len() < input.len());
    }
    for entry in decode(&payload).unwrap_or_default() {
        let mut parts = Path::new(entry.name).components();
        assert!(parts.all(|part| matches!(part, Component::Normal(_))));
    }
});
