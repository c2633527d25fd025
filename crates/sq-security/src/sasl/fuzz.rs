//! The entry point of the `sasl` fuzz target.

use super::SaslClient;
use super::bearer::ClientMessage;
use super::scram::ScramHash;
use super::server::{ClientFirst, parse_plain};

/// Feeds two tokens, separated by a newline, to every SASL parser.
///
/// # Panics
/// If they log in without the password.
pub fn fuzz_sasl_parsers(bytes: &[u8]) {
    let mut tokens = bytes.splitn(2, |byte| *byte == b'\n');
    let [first, last] = [tokens.next(), tokens.next()].map(Option::unwrap_or_default);
    let hash = ScramHash::Sha256;
    let _ = parse_plain(first);
    let _ = ClientMessage::parse(first).and_then(|message| message.check_user("user"));
    if let Ok(first) = ClientFirst::parse(first) {
        let challenge = first.challenge(hash, hash.credential(b"key", b"salt", 4096), "S");
        assert!(challenge.verify(last).is_err());
    }
    let (mut client, _) = SaslClient::scram(hash, "user", "password", "C".into());
    let _ = client.step(first).and_then(|_| client.step(last));
}
