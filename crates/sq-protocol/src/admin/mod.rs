//! sq's own messages, which its commands send. All others in this crate are Kafka's.

pub mod backup;
pub mod cluster;
pub mod command;
pub mod damage;
pub mod failure;
pub mod lag;
pub mod mirror;
pub mod pins;
pub mod restore;
pub mod rolls;
pub mod switch;
pub mod undo;
