//! Encryption, authentication and authorization.

pub(crate) mod sasl;
mod session;

pub use sasl::{Mechanism, SaslClient, SaslError};
pub use session::{Principal, Session};
