//! SASL messages, tokens and key sets, as the broker and the CLI parse them.

#![no_main]

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| {
    sq_security::sasl::fuzz::fuzz_sasl_parsers(bytes);
    sq_security::oauth::fuzz::fuzz_token_parsers(bytes);
});
