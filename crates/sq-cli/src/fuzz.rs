//! Fuzzes the parsers of the commands' input.

/// Entry point of the `config` fuzz target.
pub fn fuzz_client_properties(text: &str) {
    sq_client::properties::fuzz(text);
    let _ = text.parse::<crate::bootstrap::AddressList>();
    let _ = crate::terminal::write_escaped(text.as_bytes(), &mut std::io::sink());
    let _ = crate::time::parse_time_ms(text);
}
