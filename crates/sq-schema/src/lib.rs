//! Converts Avro, Protobuf and JSON Schema records to and from JSON.
//!
//! A [`Registry`] decodes any record that names its schema. A [`Codec`] converts the records of one
//! schema in both directions. Records and schemas are untrusted, and a broker decodes them.
//!
//! Rules:
//! - Records and schemas are untrusted. Recurse through `limits::descend` and print through `Output`, which bound the stack
//!   and the memory.
//! - A decoder that guesses, replaces or leaves out anything calls `Output::warn`, because only then does a copy keep the
//!   stored bytes (`doubtful_records_have_a_warning`).

mod avro;
mod codec;
mod error;
mod file;
#[cfg(any(test, fuzzing))]
pub mod fuzz;
mod integer;
mod json;
mod json_schema;
mod limits;
mod output;
mod protobuf;
mod registry;
mod schema;
mod sources;
#[cfg(test)]
mod tests;
mod wire;

pub use codec::Codec;
pub use error::Error;
pub use integer::Integer;
pub use limits::MAX_DECODED_BYTES;
pub use registry::{Registry, Settings, redact_url};
pub use schema::Decoded;
pub use sources::Format;
pub use wire::{KEY_ID_HEADER, SchemaId, VALUE_ID_HEADER, is_framed};
