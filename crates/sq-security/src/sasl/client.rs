//! The client side of a SASL exchange.

use std::fmt;

use base64::prelude::{BASE64_STANDARD, Engine};
use subtle::ConstantTimeEq;

use super::bearer::{ACKNOWLEDGEMENT, ClientMessage};
use super::scram::{self, ITERATIONS, ScramHash, attributes, decode_base64, utf8};
use super::{Mechanism, SaslError};

/// A login in progress.
pub struct SaslClient(State);

enum State {
    Plain,
    SentToken,
    SentFirst(FirstMessage),
    SentProof { server_signature: Vec<u8> },
}

struct FirstMessage {
    hash: ScramHash,
    password: String,
    nonce: String,
    /// The message without its GS2 header.
    bare: String,
}

impl fmt::Debug for SaslClient {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SaslClient").finish_non_exhaustive()
    }
}

impl SaslClient {
    /// Starts a login and returns the first token to send. For OAUTHBEARER, `password` is the bearer token.
    ///
    /// # Errors
    /// The system has no random numbers.
    pub fn start(
        mechanism: Mechanism,
        user: &str,
        password: &str,
    ) -> Result<(Self, Vec<u8>), SaslError> {
        Ok(match ScramHash::of(mechanism) {
            Some(hash) => Self::scram(hash, user, password, scram::new_nonce()?),
            None if mechanism == Mechanism::OAuthBearer => {
                (Self(State::SentToken), ClientMessage::encode(password))
            }
            None => (Self(State::Plain), format!("\0{user}\0{password}").into()),
        })
    }

    pub(super) fn scram(
        hash: ScramHash,
        user: &str,
        password: &str,
        nonce: String,
    ) -> (Self, Vec<u8>) {
        let bare = format!("n={},r={nonce}", scram::escape(user));
        let token = format!("n,,{bare}").into();
        let password = password.to_owned();
        (
            Self(State::SentFirst(FirstMessage {
                hash,
                password,
                nonce,
                bare,
            })),
            token,
        )
    }

    /// Takes the server's token and returns the next one to send, or `None` once logged in.
    ///
    /// # Errors
    /// The token is malformed, or the server does not know the user's credential.
    pub fn step(&mut self, token: &[u8]) -> Result<Option<Vec<u8>>, SaslError> {
        match &self.0 {
            State::Plain => Ok(None),
            // The broker gives its reason once its refusal is acknowledged.
            State::SentToken => Ok((!token.is_empty()).then(|| ACKNOWLEDGEMENT.to_vec())),
            State::SentFirst(first) => {
                let (message, server_signature) = first.prove(utf8(token)?)?;
                self.0 = State::SentProof { server_signature };
                Ok(Some(message.into()))
            }
            State::SentProof { server_signature } => {
                let [signature] = attributes(utf8(token)?, ["v="])?;
                let is_valid = bool::from(decode_base64(signature)?.ct_eq(server_signature));
                is_valid
                    .then_some(None)
                    .ok_or(SaslError::new("the server's SCRAM signature is wrong"))
            }
        }
    }
}

impl FirstMessage {
    /// Returns the final message and the signature to expect.
    fn prove(&self, challenge: &str) -> Result<(String, Vec<u8>), SaslError> {
        let [nonce, salt, iterations] = attributes(challenge, ["r=", "s=", "i="])?;
        if !nonce.starts_with(&self.nonce) {
            return Err(SaslError::new("the server's SCRAM nonce is wrong"));
        }
        let iterations = iterations
            .parse()
            .ok()
            .filter(|count| ITERATIONS.contains(count));
        let iterations = iterations.ok_or(SaslError::new(
            "the server's SCRAM iteration count is out of range",
        ))?;
        let (hash, salt) = (self.hash, decode_base64(salt)?);
        let salted = hash.salted_password(&self.password, &salt, iterations);
        let credential = hash.credential(&salted, &salt, iterations);
        let unsigned = format!("c=biws,r={nonce}");
        let transcript = format!("{},{challenge},{unsigned}", self.bare);
        let proof =
            BASE64_STANDARD.encode(hash.mask(&credential, &transcript, &hash.client_key(&salted)));
        Ok((
            format!("{unsigned},p={proof}"),
            hash.hmac(&credential.server_key, &transcript),
        ))
    }
}
