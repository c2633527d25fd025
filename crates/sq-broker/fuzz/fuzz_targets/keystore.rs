//! Key stores, encrypted keys and certificates.

#![no_main]

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| sq_security::tls::fuzz(bytes));
