//! A Kafka client that takes its network and its clock from the caller.
//!
//! Each layer uses the one before it, and a caller takes the highest that suits it:
//!
//! 1. [`codec`] encodes requests and decodes responses. [`request`] builds the common requests.
//! 2. A [`Transport`] exchanges frames over TCP or TLS. [`BlockingTransport`] needs no runtime.
//! 3. A [`Connection`] negotiates versions, logs in and applies timeouts.
//! 4. A [`ClusterClient`] finds leaders and coordinators, and retries.
//! 5. A [`share::ShareConsumer`] is a member of a share group.
//!
//! Only encoding and decoding are compiled for each request type. The rest is behind boxed futures.

mod blocking;
mod bootstrap;
mod cluster;
pub mod codec;
mod connection;
mod credentials;
mod error;
mod explain;
mod oauth;
mod offsets;
pub mod properties;
pub mod request;
pub mod share;
#[cfg(test)]
mod tests;
mod transport;

pub use blocking::BlockingTransport;
pub use bootstrap::{Config, ConfigSource, connect_to_any};
pub use cluster::{ClusterClient, Route};
pub use connection::Connection;
pub use credentials::{Credentials, Login, Overrides};
pub use error::{ClientError, TopicError, accepted, check, first, is_transient};
pub use explain::explain;
pub use oauth::{Bearer, OAuthOverrides};
pub use properties::Properties;
pub use transport::{Dialer, Transport};
