//! Protobuf records, in Protobuf's JSON mapping with the field names of the `.proto` file.

mod builtin;
mod decode;
mod fields;
mod pool;
mod source;

use prost::Message;
use prost_reflect::{DynamicMessage, FileDescriptor, MessageDescriptor};
use serde_json::Value;
use serde_path_to_error::{Deserializer, Track};

use crate::error::{Error, Result, ensure, error};
use crate::json::Json;
use crate::limits::MAX_DEPTH;
use crate::sources::Sources;
use crate::wire::{long, put_count, put_long};

pub(crate) struct Schema {
    file: FileDescriptor,
    /// Takes precedence over a record's indexes, because a local file may have another order.
    chosen: Option<MessageDescriptor>,
    pub(crate) memory_bytes: usize,
}

pub(crate) fn imports(text: &str) -> Result<Vec<String>> {
    Ok(source::parse(text)?.dependency)
}

/// The position of a message in its file, and then in each enclosing message.
pub(crate) fn read_indexes(input: &mut &[u8]) -> Result<Vec<usize>> {
    let invalid = || error!("the message indexes are invalid");
    let mut next = || usize::try_from(long(input)?).map_err(|_| invalid());
    match next()? {
        0 => Ok(vec![0]),
        count @ 1..=MAX_DEPTH => (0..count).map(|_| next()).collect(),
        _ => Err(invalid()),
    }
}

impl Schema {
    pub(crate) fn parse(sources: &Sources, message: Option<&str>) -> Result<Self> {
        let (file, memory_bytes) = pool::build(sources)?;
        let chosen = message.map(|name| find(&file, name)).transpose()?;
        Ok(Self {
            file,
            chosen,
            memory_bytes,
        })
    }

    fn message(&self, indexes: &[usize]) -> Result<MessageDescriptor> {
        let found = self.chosen.clone().or_else(|| {
            let (first, rest) = indexes.split_first()?;
            rest.iter()
                .try_fold(self.file.messages().nth(*first)?, |outer, index| {
                    let inner = outer.child_messages().nth(*index)?;
                    if !inner.is_map_entry() {
                        return Some(inner);
                    }
                    // This writer counted map entries first, as protoc does if the fields come first.
                    let entries = outer
                        .child_messages()
                        .filter(MessageDescriptor::is_map_entry)
                        .count();
                    outer.child_messages().nth(index.checked_sub(entries)?)
                })
        });
        found.ok_or_else(|| error!("the schema has no message at the indexes {indexes:?}"))
    }

    pub(crate) fn decode(&self, indexes: &[usize], bytes: &[u8]) -> Result<String> {
        decode::decode(&self.message(indexes)?, bytes)
    }

    pub(crate) fn encode(&self, json: &Json, is_framed: bool) -> Result<Vec<u8>> {
        let (kind, mut value) = (self.message(&[0])?, json.to_value()?);
        let bytes = deserialize(&kind, &value)?.encode_to_vec();
        // prost-reflect accepts a rounded double for an integer field, but refuses a fraction.
        if replace_rounded(&mut value) {
            deserialize(&kind, &value)?;
        }
        // prost-reflect does not check required fields.
        decode::decode(&kind, &bytes)?;
        Ok(if is_framed {
            [self.indexes(&kind)?, bytes].concat()
        } else {
            bytes
        })
    }

    fn indexes(&self, message: &MessageDescriptor) -> Result<Vec<u8>> {
        ensure!(
            message.parent_file() == self.file,
            "{} is imported, so this schema's id cannot name it",
            message.full_name()
        );
        // A path alternates between a descriptor's field number and an index.
        let path = message.path();
        if let [_, 0] = path {
            return Ok(vec![0]);
        }
        let mut out = Vec::new();
        put_count(path.len() / 2, &mut out);
        for index in path.iter().skip(1).step_by(2) {
            put_long((*index).into(), &mut out);
        }
        Ok(out)
    }
}

/// The package may be left out of `name`.
fn find(file: &FileDescriptor, name: &str) -> Result<MessageDescriptor> {
    let pool = file.parent_pool();
    let found = pool.get_message_by_name(&format!("{}.{name}", file.package_name()));
    found
        .or_else(|| pool.get_message_by_name(name))
        .ok_or_else(|| {
            let names: Vec<_> = file
                .messages()
                .map(|message| message.full_name().to_owned())
                .collect();
            error!(
                "there is no message {name}; the schema has {}",
                names.join(", ")
            )
        })
}

fn deserialize(kind: &MessageDescriptor, value: &Value) -> Result<DynamicMessage> {
    let mut track = Track::new();
    let message = DynamicMessage::deserialize(kind.clone(), Deserializer::new(value, &mut track));
    message.map_err(|why| Error::new(why).at(track.path().to_string().trim_matches('.')))
}

/// Replaces each double that is too large to hold every integer with a fraction. Returns whether there was one.
fn replace_rounded(value: &mut Value) -> bool {
    let visit = |found: bool, inner: &mut Value| replace_rounded(inner) || found;
    match value {
        Value::Array(items) => items.iter_mut().fold(false, visit),
        Value::Object(members) => members.values_mut().fold(false, visit),
        Value::Number(number)
            if number.is_f64() && number.as_f64().map(f64::abs) >= Some(2_f64.powi(53)) =>
        {
            *value = Value::from(0.5_f64);
            true
        }
        _ => false,
    }
}
