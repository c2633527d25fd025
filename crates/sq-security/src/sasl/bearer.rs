//! The messages of the OAUTHBEARER mechanism.

use super::SaslError;
use super::scram::{escape, utf8};

/// The largest first message of a client. Tokens that list many groups reach tens of kilobytes.
pub const MAX_MESSAGE_BYTES: usize = 64 << 10;

/// The broker's answer to a token that it refuses.
pub const REFUSAL: &str = r#"{"status":"invalid_token"}"#;

const SEPARATOR: char = '\x01';

/// A client's answer to [`REFUSAL`].
pub const ACKNOWLEDGEMENT: &[u8] = &[SEPARATOR as u8];

const MALFORMED: SaslError = SaslError::new("malformed OAUTHBEARER message");

/// A client's first message. Its extensions are ignored.
pub struct ClientMessage<'a> {
    pub token: &'a str,
    /// The user that the client asks to act as, escaped as in SCRAM.
    authorization_id: Option<&'a str>,
}

impl<'a> ClientMessage<'a> {
    pub fn encode(token: &str) -> Vec<u8> {
        format!("n,,{SEPARATOR}auth=Bearer {token}{SEPARATOR}{SEPARATOR}").into()
    }

    pub fn parse(message: &'a [u8]) -> Result<Self, SaslError> {
        let pairs = utf8(message)?.strip_suffix("\x01\x01").ok_or(MALFORMED)?;
        let mut pairs = pairs.split(SEPARATOR);
        let header: Vec<_> = pairs.next().ok_or(MALFORMED)?.splitn(4, ',').collect();
        let authorization_id = match *header {
            ["n" | "y", "", ""] => None,
            ["n" | "y", id, ""] => Some(id.strip_prefix("a=").ok_or(MALFORMED)?),
            _ => return Err(MALFORMED),
        };
        let auth = pairs.find_map(|pair| pair.strip_prefix("auth="));
        match auth.and_then(|auth| auth.split_once(' ')) {
            Some((scheme, token)) if scheme.eq_ignore_ascii_case("bearer") => Ok(Self {
                token: token.trim_start(),
                authorization_id,
            }),
            _ => Err(MALFORMED),
        }
    }

    /// Fails if the client asks to act as another user than its token's.
    pub fn check_user(&self, user: &str) -> Result<(), SaslError> {
        match self.authorization_id {
            Some(id) if !id.is_empty() && id != escape(user) => Err(SaslError::new(
                "the authorization id must be empty or equal the token's user",
            )),
            _ => Ok(()),
        }
    }
}
