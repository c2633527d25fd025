//! The TCP server for Kafka clients.

mod connection;
mod coordinator_link;
mod endpoint;
mod handshakes;
mod lease;
mod listener;
mod listing;
mod login;
#[cfg(test)]
mod memory_tests;
mod metering;
mod pace;
#[cfg(test)]
mod quota_tests;
mod reply;
mod response_queue;
mod timeouts;
mod waiting;
mod write_targets;

pub use connection::serve_connection;
#[cfg(test)]
pub(crate) use connection::serve_user;
pub use listener::Server;

pub use crate::handlers::serve_forwarded;
