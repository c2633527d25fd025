//! SASL OAUTHBEARER (RFC 7628) with JSON Web Tokens.
//!
//! 1. The **client** gets a token from the **issuer**, for example with its id and secret ([`TokenSource`]).
//! 2. It sends the token to the **broker**, which checks it against the issuer's public keys ([`Issuer`]).
//! 3. On success the broker answers with an empty message. Otherwise it sends an error, the client
//!    acknowledges that, and the login fails.
//! 4. The session ends when the token expires, unless the client has logged in again with a new one.
//!
//! No error and no `Debug` output contains a token, a secret or the body of a response.

#[cfg(any(test, fuzzing))]
pub mod fuzz;
mod http;
mod issuer;
mod jwt;
mod keys;
#[cfg(any(test, feature = "test-support"))]
pub mod testing;
#[cfg(test)]
mod tests;
mod tokens;

pub use http::read_token_file;
pub use issuer::{Identity, Issuer, KeyStatus, TokenError, check_keys};
pub use tokens::{ClientAuthMethod, TokenRequest, TokenSource};
