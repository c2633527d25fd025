//! Writes a record as a line of `sq consume --json`. A long line is sent in parts, so that no
//! response grows with the record.

use std::io::{self, Write};

use base64::display::Base64Display;
use base64::prelude::BASE64_STANDARD;
use serde_json::{Value, json};
use sq_protocol::batch::Record;

use super::decode::Outcome;

pub(super) const PART_BYTES: usize = 2 << 20;

/// Counts all that is written, and keeps up to [`PART_BYTES`] from `skip_bytes` on.
#[derive(Default)]
pub(super) struct Part {
    skip_bytes: usize,
    pub(super) line_bytes: usize,
    pub(super) kept: Vec<u8>,
}

impl Write for Part {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let skipped = self.skip_bytes.saturating_sub(self.line_bytes);
        let rest = bytes.get(skipped..).unwrap_or_default();
        let room = PART_BYTES - self.kept.len();
        self.kept.extend(rest.get(..room).unwrap_or(rest));
        self.line_bytes += bytes.len();
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl Part {
    /// `partition` has its index and the topic's count.
    pub(super) fn of(
        partition: (u32, u32),
        record: &Record,
        decoded: &[Outcome; 2],
        skip_bytes: usize,
    ) -> Self {
        let mut part = Self {
            skip_bytes,
            ..Self::default()
        };
        // Writing to a part cannot fail.
        let _ = part.record(partition, record, decoded);
        part
    }

    fn record(
        &mut self,
        (partition, count): (u32, u32),
        record: &Record,
        [key, value]: &[Outcome; 2],
    ) -> io::Result<()> {
        let (offset, timestamp) = (record.offset, record.timestamp);
        write!(
            self,
            r#"{{"partition":{partition},"offset":{offset},"timestamp_ms":{timestamp}"#
        )?;
        if record.key.is_some() {
            write!(self, r#","partition_count":{count}"#)?;
        }
        self.field("key", record.key.as_deref(), key)?;
        self.field("value", record.value.as_deref(), value)?;
        self.write_all(br#","headers":["#)?;
        for (index, (name, value)) in record.headers.iter().enumerate() {
            let comma = if index == 0 { "" } else { "," };
            write!(self, r#"{comma}{{"key":"#)?;
            self.stored(Some(name))?;
            self.field("value", value.as_deref(), &None)?;
            self.write_all(b"}")?;
        }
        self.write_all(b"]}\n")
    }

    fn field(&mut self, name: &str, bytes: Option<&[u8]>, outcome: &Outcome) -> io::Result<()> {
        write!(self, r#","{name}":"#)?;
        match outcome {
            None => self.stored(bytes),
            Some(Err(reason)) => {
                self.stored(bytes)?;
                write!(self, r#","{name}_error":{}"#, json!(reason))
            }
            Some(Ok(decoded)) => {
                let (json, format) = (&decoded.json, &decoded.format);
                write!(self, r#"{json},"{name}_format":"{format}""#)?;
                if let Some(message) = &decoded.message {
                    write!(self, r#","{name}_message":{}"#, json!(message))?;
                }
                if let Some(warning) = &decoded.warning {
                    write!(self, r#","{name}_warning":{}"#, json!(warning))?;
                }
                if decoded.needs_bytes {
                    write!(self, r#","{name}_bytes":"#)?;
                    self.stored(bytes)?;
                }
                decoded.schema_id.iter().try_for_each(|id| {
                    let id = id.parse::<u32>().map_or_else(|_| json!(id), Value::from);
                    write!(self, r#","{name}_schema_id":{id}"#)
                })
            }
        }
    }

    fn stored(&mut self, bytes: Option<&[u8]>) -> io::Result<()> {
        let Some(bytes) = bytes else {
            return self.write_all(b"null");
        };
        if let Ok(text) = str::from_utf8(bytes) {
            return Ok(serde_json::to_writer(self, text)?);
        }
        let encoded = Base64Display::new(bytes, &BASE64_STANDARD);
        write!(self, r#"{{"base64":"{encoded}"}}"#)
    }
}

#[test]
fn the_parts_of_a_line_join_to_the_whole_record() {
    let (mut record, text) = (Record::default(), "é".repeat(PART_BYTES / 2) + "\"\n");
    record.timestamp = i64::MAX;
    record.key = Some(vec![0xff].into());
    record.value = Some(text.clone().into());
    record.headers = vec![("a".into(), None), ("a".into(), Some("".into()))];
    let decoded = [Some(Err("\"why\"".to_owned())), None];
    let parts = [0, PART_BYTES, usize::MAX].map(|skip| Part::of((3, 4), &record, &decoded, skip));
    let line = parts.each_ref().map(|part| &part.kept[..]).concat();
    assert_eq!(parts[0].kept.len(), PART_BYTES);
    assert_eq!(parts.map(|part| part.line_bytes), [line.len(); 3]);
    let expected = json!({
        "partition": 3, "partition_count": 4, "offset": 0, "timestamp_ms": i64::MAX,
        "key": { "base64": "/w==" }, "key_error": "\"why\"", "value": text,
        "headers": [{ "key": "a", "value": null }, { "key": "a", "value": "" }],
    });
    assert_eq!(serde_json::from_slice::<Value>(&line).unwrap(), expected);
}
