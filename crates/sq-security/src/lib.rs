//! Encryption, authentication and authorization.

pub mod acl;
mod audit;
pub mod http;
pub mod lanes;
pub mod oauth;
pub mod rename;
pub mod sasl;
mod service;
mod session;
pub mod tls;
mod users;
mod verifiers;

pub use acl::{Operation, Resource};
pub use audit::audit_resource;
pub use sasl::{Mechanism, SaslClient, SaslError};
pub use service::{Secrets, Security, read_password};
pub use session::{Principal, Session};
pub use users::{Grant, stored as stored_credential};
