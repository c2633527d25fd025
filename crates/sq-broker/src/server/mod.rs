//! The TCP server for Kafka clients.

mod connection;
mod listener;
mod reply;
mod response_queue;
mod timeouts;

pub use listener::Server;
