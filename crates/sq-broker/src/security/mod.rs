//! Encryption, authentication and authorization.

mod session;

pub use session::{Principal, Session};
