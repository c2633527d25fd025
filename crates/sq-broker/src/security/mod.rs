//! Encryption, authentication and authorization.

pub(crate) mod acl;
pub(crate) mod sasl;
mod service;
mod session;
pub(crate) mod tls;
mod users;

pub(crate) use acl::{Operation, Resource};
pub use sasl::{Mechanism, SaslClient, SaslError};
pub(crate) use service::{Security, read_password};
pub use session::{Principal, Session};
pub(crate) use users::{Grant, stored as stored_credential};
