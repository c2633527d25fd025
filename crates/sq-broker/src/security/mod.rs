//! Encryption, authentication and authorization.

pub(crate) mod sasl;
mod session;
pub(crate) mod tls;

pub use sasl::{Mechanism, SaslClient, SaslError};
pub use session::{Principal, Session};
