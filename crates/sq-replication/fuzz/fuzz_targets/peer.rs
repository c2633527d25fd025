//! Arbitrary bytes from a peer, as a handshake and as frames.
#![no_main]

libfuzzer_sys::fuzz_target!(|input: &[u8]| {
    tokio::runtime::Builder::new_current_thread()
        .build()
        .unwrap()
        .block_on(sq_replication::peer::fuzz::check_any_bytes(input));
});
