//! Part of the `sasl` fuzz target.

use base64::prelude::{BASE64_URL_SAFE_NO_PAD as BASE64, Engine};
use sq_config::OAuthSettings;

use super::jwt::Jwt;
use super::keys::KeySet;

/// Reads two lines as a token and a key set, and as a token's header and claims.
pub fn fuzz_token_parsers(bytes: &[u8]) {
    let mut lines = bytes.splitn(2, |byte| *byte == b'\n');
    let [first, last] = [lines.next(), lines.next()].map(Option::unwrap_or_default);
    let mut settings = OAuthSettings::default();
    (settings.issuer, settings.audience) = (Some("i".into()), vec!["a".into()]);
    settings.groups_claim = Some("g.h".into());
    let encoded = format!("{}.{}.AA", BASE64.encode(first), BASE64.encode(last));
    let keys = KeySet::parse(last);
    for token in [&*String::from_utf8_lossy(first), &encoded] {
        if let (Ok(jwt), Ok(keys)) = (Jwt::parse(token, &settings, 0), &keys) {
            let _ = keys.verify(&jwt);
        }
    }
}
