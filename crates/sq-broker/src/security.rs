//! Authentication of clients.

pub use sq_security::{Mechanism, Principal, SaslClient, SaslError, Session};
