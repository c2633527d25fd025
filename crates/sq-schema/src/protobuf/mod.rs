//! Protobuf records, in Protobuf's JSON mapping with the field names of the `.proto` file.

mod builtin;
mod decode;
mod encode;
mod fields;
mod form;
mod framing;
mod names;
mod pool;
mod source;
mod unused;

use prost_reflect::{FileDescriptor, MessageDescriptor};

use crate::error::Result;
use crate::json::Json;
use crate::sources::Sources;

pub(crate) struct Schema {
    file: FileDescriptor,
    /// Takes precedence over a record's indexes, because a local file may have another order.
    chosen: Option<MessageDescriptor>,
    pub(crate) memory_bytes: usize,
}

pub(crate) fn imports(text: &str) -> Result<Vec<String>> {
    Ok(source::parse(text)?.dependency)
}

impl Schema {
    pub(crate) fn parse(sources: &Sources, message: Option<&str>) -> Result<Self> {
        let (file, memory_bytes) = pool::build(sources, message)?;
        let mut schema = Self {
            file,
            chosen: None,
            memory_bytes,
        };
        schema.chosen = message.and_then(|name| schema.find(name));
        Ok(schema)
    }

    pub(crate) fn names(&self) -> Vec<String> {
        let messages = self.file.messages();
        messages
            .map(|message| message.full_name().to_owned())
            .collect()
    }

    /// The package may be left out of `name`.
    pub(crate) fn find(&self, name: &str) -> Option<MessageDescriptor> {
        let pool = self.file.parent_pool();
        let found = pool.get_message_by_name(&format!("{}.{name}", self.file.package_name()));
        found.or_else(|| pool.get_message_by_name(name))
    }

    /// `message` is a full name.
    pub(crate) fn encode(
        &self,
        json: Json<'_>,
        message: Option<&str>,
        is_framed: bool,
    ) -> Result<Vec<u8>> {
        let kind = message.and_then(|name| self.file.parent_pool().get_message_by_name(name));
        let kind = kind.map_or_else(|| self.selected(), Ok)?;
        let bytes = encode::message(&kind, &json, 0)?;
        drop(json);
        // This checks the required fields, and that sq can read the record.
        if let Some(why) = decode::decode(&kind, &bytes)?.doubt {
            return Err(why);
        }
        Ok(if is_framed {
            [self.indexes(&kind)?, bytes].concat()
        } else {
            bytes
        })
    }
}
