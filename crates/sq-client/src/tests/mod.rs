//! The client against scripted brokers, on an in-memory network and a virtual clock.

mod connection;
mod network;
mod providers;
mod routing;
