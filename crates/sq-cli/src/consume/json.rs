//! Writes a record as a line of JSON, with its fields in alphabetical order.

use std::io;

use base64::prelude::{BASE64_STANDARD, Engine as _};
use serde::{Serialize, Serializer};

use super::decode::Outcome;
use super::format::Consumed;

/// A string, or else `{"base64": "..."}`.
#[derive(Clone, Copy)]
struct Text<'a>(&'a [u8]);

impl Serialize for Text<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        match str::from_utf8(self.0) {
            Ok(text) => serializer.serialize_str(text),
            Err(_) => serializer.collect_map([("base64", BASE64_STANDARD.encode(self.0))]),
        }
    }
}

#[derive(Serialize)]
struct Header<'a> {
    key: Text<'a>,
    value: Option<Text<'a>>,
}

/// An object that has its first field.
struct Object<'a>(&'a mut Vec<u8>);

impl Object<'_> {
    fn name(&mut self, name: &str, suffix: &str) {
        for part in [",\"", name, suffix, "\":"] {
            self.0.extend_from_slice(part.as_bytes());
        }
    }

    /// Leaves out a field that is `None`.
    fn field(&mut self, name: &str, suffix: &str, value: Option<impl Serialize>) -> io::Result<()> {
        if let Some(value) = value {
            self.name(name, suffix);
            serde_json::to_writer(&mut *self.0, &value)?;
        }
        Ok(())
    }

    /// The key or the value, with what is known of its decoding.
    fn part(&mut self, name: &str, bytes: Option<&[u8]>, outcome: &Outcome) -> io::Result<()> {
        let stored = Some(bytes.map(Text));
        let Some(Ok(document)) = outcome else {
            let error = outcome.iter().find_map(|outcome| outcome.as_ref().err());
            self.field(name, "", stored)?;
            return self.field(name, "_error", error.map(ToString::to_string));
        };
        // As text, which keeps the order and the long numbers of a document.
        self.name(name, "");
        self.0.extend_from_slice(document.json.as_bytes());
        self.field(name, "_bytes", stored.filter(|_| document.needs_bytes))?;
        self.field(name, "_format", Some(document.format))?;
        self.field(name, "_message", document.message.as_ref())?;
        let id = document.id.map(|id| id.to_string());
        match id.as_deref().map(str::parse::<u32>) {
            Some(Ok(number)) => self.field(name, "_schema_id", Some(number))?,
            _ => self.field(name, "_schema_id", id)?,
        }
        self.field(
            name,
            "_warning",
            document.warning.as_ref().map(ToString::to_string),
        )
    }
}

/// Replaces the content of `line`.
pub(super) fn write_line(
    consumed: Consumed<'_>,
    has_topic: bool,
    [key, value]: &[Outcome; 2],
    line: &mut Vec<u8>,
) -> io::Result<()> {
    let record = consumed.record;
    let headers = record.headers.iter().map(|(key, value)| Header {
        key: Text(key),
        value: value.as_deref().map(Text),
    });
    line.clear();
    line.extend_from_slice(b"{\"headers\":");
    serde_json::Serializer::new(&mut *line).collect_seq(headers)?;
    let mut object = Object(line);
    object.part("key", record.key.as_deref(), key)?;
    object.field("offset", "", Some(record.offset))?;
    object.field("partition", "", Some(consumed.partition))?;
    // A copy needs it to tell where producers would put the key.
    let count = record.key.as_ref().and(consumed.partition_count);
    object.field("partition_count", "", count)?;
    object.field("timestamp_ms", "", Some(record.timestamp))?;
    object.field("topic", "", has_topic.then_some(consumed.topic))?;
    object.part("value", record.value.as_deref(), value)?;
    line.extend_from_slice(b"}\n");
    Ok(())
}
