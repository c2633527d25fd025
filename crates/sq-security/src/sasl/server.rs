//! Parses and verifies the messages of a SASL client.

use base64::prelude::{BASE64_STANDARD, Engine};
use sq_meta::Credential;
use subtle::ConstantTimeEq;

use super::SaslError;
use super::scram::{MALFORMED, ScramHash, attributes, decode_base64, escape, utf8};

/// The same for an unknown user and a wrong password.
pub const INVALID_CREDENTIALS: SaslError = SaslError::new("invalid user name or password");

const IMPERSONATION: SaslError =
    SaslError::new("the authorization id must be empty or equal the user name");

/// Returns the user name and password of a PLAIN token.
pub fn parse_plain(token: &[u8]) -> Result<(&str, &str), SaslError> {
    match *utf8(token)?.splitn(4, '\0').collect::<Vec<_>>() {
        [_, "", _] | [_, _, ""] => Err(INVALID_CREDENTIALS),
        [id, user, password] if id.is_empty() || id == user => Ok((user, password)),
        [_, _, _] => Err(IMPERSONATION),
        _ => Err(SaslError::new("malformed PLAIN message")),
    }
}

/// A SCRAM client's first message.
pub struct ClientFirst<'a> {
    pub user: String,
    gs2_header: &'a str,
    bare: &'a str,
    nonce: &'a str,
}

/// The server's first message, and what is needed to verify the reply.
pub struct Challenge<'a> {
    pub message: String,
    first: &'a ClientFirst<'a>,
    nonce: String,
    hash: ScramHash,
    credential: Credential,
}

impl<'a> ClientFirst<'a> {
    pub fn parse(token: &'a [u8]) -> Result<Self, SaslError> {
        let message = utf8(token)?;
        let [binding, id, escaped, nonce] = attributes(message, ["", "", "n=", "r="])?;
        if !matches!(binding, "n" | "y") {
            return Err(SaslError::new("SCRAM channel binding is not supported"));
        }
        if !id.is_empty() && id.strip_prefix("a=") != Some(escaped) {
            return Err(IMPERSONATION);
        }
        let user = escaped.replace("=2C", ",").replace("=3D", "=");
        if user.is_empty() || escape(&user) != escaped || nonce.is_empty() {
            return Err(MALFORMED);
        }
        message.split(',').skip(4).try_for_each(check_extension)?;
        let (gs2_header, bare) = message.split_at(binding.len() + id.len() + 2);
        Ok(Self {
            user,
            gs2_header,
            bare,
            nonce,
        })
    }

    pub fn challenge(
        &self,
        hash: ScramHash,
        credential: Credential,
        server_nonce: &str,
    ) -> Challenge<'_> {
        let nonce = format!("{}{server_nonce}", self.nonce);
        let salt = BASE64_STANDARD.encode(&credential.salt);
        let message = format!("r={nonce},s={salt},i={}", credential.iterations);
        Challenge {
            message,
            first: self,
            nonce,
            hash,
            credential,
        }
    }
}

fn check_extension(attribute: &str) -> Result<(), SaslError> {
    match attribute.split_once('=').ok_or(MALFORMED)? {
        ("m", _) => Err(SaslError::new(
            "mandatory SCRAM extensions are not supported",
        )),
        ("tokenauth", value) if value.eq_ignore_ascii_case("true") => {
            Err(SaslError::new("delegation tokens are not supported"))
        }
        _ => Ok(()),
    }
}

impl Challenge<'_> {
    /// Checks the client's final message and returns the server's.
    pub fn verify(&self, token: &[u8]) -> Result<String, SaslError> {
        let Self {
            first,
            hash,
            credential,
            ..
        } = self;
        let (unsigned, proof) = utf8(token)?.rsplit_once(",p=").ok_or(MALFORMED)?;
        let [binding, nonce] = attributes(unsigned, ["c=", "r="])?;
        unsigned.split(',').skip(2).try_for_each(check_extension)?;
        // Before 2.6.1, librdkafka repeats its own nonce in front of the combined one.
        if nonce != self.nonce && nonce.strip_prefix(first.nonce) != Some(self.nonce.as_str()) {
            return Err(SaslError::new("the SCRAM nonce does not match"));
        }
        let proof = decode_base64(proof)?;
        if decode_base64(binding)? != first.gs2_header.as_bytes()
            || proof.len() != hash.output_bytes()
        {
            return Err(MALFORMED);
        }
        let transcript = format!("{},{},{unsigned}", first.bare, self.message);
        let stored_key = hash.digest(&hash.mask(credential, &transcript, &proof));
        if !bool::from(stored_key.ct_eq(&credential.stored_key)) {
            return Err(INVALID_CREDENTIALS);
        }
        Ok(format!(
            "v={}",
            BASE64_STANDARD.encode(hash.hmac(&credential.server_key, &transcript))
        ))
    }
}
