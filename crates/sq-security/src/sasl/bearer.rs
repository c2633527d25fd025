//! The messages of the OAUTHBEARER mechanism.

use std::collections::BTreeMap;
use std::fmt;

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

/// What a client sends besides its token (KIP-342).
#[derive(Clone, Default)]
pub struct Extensions(BTreeMap<String, String>);

impl Extensions {
    /// Adds an extension, or replaces the one of that name.
    pub fn set(&mut self, name: &str, value: &str) -> Result<(), SaslError> {
        if name.is_empty() || name == "auth" || !name.bytes().all(|b| b.is_ascii_alphabetic()) {
            return Err(SaslError::new(
                "the name must have only letters, and not be auth",
            ));
        }
        if !value
            .bytes()
            .all(|b| b.is_ascii_graphic() || b" \t\r\n".contains(&b))
        {
            return Err(SaslError::new("the value must be printable ASCII"));
        }
        self.0.insert(name.to_owned(), value.to_owned());
        Ok(())
    }

    /// A client's first message.
    pub fn message(&self, token: &str) -> Vec<u8> {
        let mut parts = vec!["n,,".to_owned(), format!("auth=Bearer {token}")];
        parts.extend(self.0.iter().map(|(name, value)| format!("{name}={value}")));
        format!("{}{SEPARATOR}{SEPARATOR}", parts.join("\x01")).into()
    }
}

impl fmt::Debug for Extensions {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_list().entries(self.0.keys()).finish()
    }
}

/// A client's first message. Its extensions are ignored.
pub struct ClientMessage<'a> {
    pub token: &'a str,
    /// The user that the client asks to act as, escaped as in SCRAM.
    authorization_id: Option<&'a str>,
}

impl<'a> ClientMessage<'a> {
    pub fn encode(token: &str) -> Vec<u8> {
        Extensions::default().message(token)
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
