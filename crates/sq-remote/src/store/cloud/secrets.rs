//! Removes a request's credentials from the answer that refuses it, which a service or a proxy may fill with them.

use object_store::client::HttpRequest;

const HEADERS: [&str; 4] = [
    "authorization",
    "x-amz-security-token",
    "x-amz-s3session-token",
    "x-amz-server-side-encryption-customer-key",
];
/// A shorter value protects nothing, and may be part of an error's code.
const MIN_BYTES: usize = 6;

/// The tokens and signatures of a request.
pub(super) struct Secrets(Vec<String>);

impl Secrets {
    pub(super) fn of(request: &HttpRequest) -> Self {
        let values = HEADERS
            .iter()
            .filter_map(|name| request.headers().get(*name)?.to_str().ok());
        // As in `Bearer TOKEN`, `SharedKey ACCOUNT:SIGNATURE` and `…, Signature=SIGNATURE`.
        let last_words = values.filter_map(|value| value.rsplit([' ', ':']).next());
        let mut all: Vec<_> = last_words
            .map(|word| word.trim_start_matches("Signature=").to_owned())
            .collect();
        let mut query = request.uri().query().unwrap_or_default().split('&');
        if let Some(signature) = query.find_map(|pair| pair.strip_prefix("sig=")) {
            // These are all the characters of Base64 that a URL escapes.
            let plain = signature
                .replace("%2B", "+")
                .replace("%2F", "/")
                .replace("%3D", "=");
            all.extend([signature.to_owned(), plain]);
        }
        all.retain(|secret| secret.len() >= MIN_BYTES);
        Self(all)
    }

    pub(super) fn remove_from(&self, body: &[u8]) -> String {
        let text = String::from_utf8_lossy(body).into_owned();
        self.0
            .iter()
            .fold(text, |text, secret| text.replace(secret, "[redacted]"))
    }
}
