//! Reads a record in the form that `sq consume --json` prints.

use anyhow::{Result, anyhow, bail, ensure};
use base64::prelude::{BASE64_STANDARD, Engine as _};
use bytes::Bytes;
use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::Value;
use serde_json::value::RawValue;

use super::Record;
use super::encode::{Encoder, Encoders};

/// `value` is required and other names are refused, so that a typo cannot write a tombstone.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct JsonRecord<'a> {
    #[serde(borrow)]
    key: Option<&'a RawValue>,
    value: &'a RawValue,
    headers: Option<Vec<Header>>,
    timestamp_ms: Option<i64>,
    partition: Option<u32>,
    partition_count: Option<u32>,
    #[serde(rename = "topic")]
    _topic: Option<IgnoredAny>,
    offset: Option<IgnoredAny>,
    key_format: Option<Value>,
    key_message: Option<String>,
    key_bytes: Option<Value>,
    key_warning: Option<IgnoredAny>,
    key_error: Option<IgnoredAny>,
    #[serde(rename = "key_schema_id")]
    _key_schema_id: Option<IgnoredAny>,
    value_format: Option<Value>,
    value_message: Option<String>,
    value_bytes: Option<Value>,
    value_warning: Option<IgnoredAny>,
    value_error: Option<IgnoredAny>,
    #[serde(rename = "value_schema_id")]
    _value_schema_id: Option<IgnoredAny>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields, expecting = r#"{"key": ..., "value": ...}"#)]
struct Header {
    key: Value,
    value: Value,
}

/// What a line says of its key, or of its value.
struct Part<'a> {
    name: &'static str,
    json: &'a str,
    /// Set if it was decoded.
    format: Option<Value>,
    message: Option<String>,
    /// Set if its JSON would encode to other bytes.
    stored: Option<Value>,
    has_warning: bool,
    /// Whether `sq consume` could not decode it. It then keeps its bytes.
    has_error: bool,
    is_copy: bool,
}

/// Reads only the partition.
pub(super) fn partition(line: &[u8]) -> Option<i32> {
    #[derive(Deserialize)]
    struct Placed {
        partition: i32,
    }
    Some(serde_json::from_slice::<Placed>(line).ok()?.partition)
}

pub(super) fn parse(line: &[u8], encoders: &Encoders) -> Result<Record<'static>> {
    ensure!(
        line.trim_ascii_start().starts_with(b"{"),
        r#"expected one object on each line, such as {{"key": "k", "value": "v"}}"#
    );
    let record: JsonRecord<'_> = serde_json::from_slice(line).map_err(|error| {
        let message = error.to_string().replace(char::is_control, "?");
        anyhow!(message.replace(" at line 1 column ", " at column "))
    })?;
    // Kafka marks a record without a timestamp with -1.
    ensure!(
        record.timestamp_ms.is_none_or(|ms| ms >= -1),
        "timestamp_ms is negative"
    );
    let mut headers = Vec::new();
    for Header { key, value } in record.headers.into_iter().flatten() {
        let key = bytes("a header's key", key)?.ok_or_else(|| anyhow!("a header's key is null"))?;
        headers.push((
            key.into(),
            bytes("a header's value", value)?.map(Into::into),
        ));
    }
    let is_copy = record.offset.is_some();
    let key = Part {
        name: "key",
        json: record.key.map_or("null", RawValue::get),
        format: record.key_format,
        message: record.key_message,
        stored: record.key_bytes,
        has_warning: record.key_warning.is_some(),
        has_error: record.key_error.is_some(),
        is_copy,
    };
    let value = Part {
        name: "value",
        json: record.value.get(),
        format: record.value_format,
        message: record.value_message,
        stored: record.value_bytes,
        has_warning: record.value_warning.is_some(),
        has_error: record.value_error.is_some(),
        is_copy,
    };
    Ok(Record {
        is_copy,
        partition: record.partition.map(i32::try_from).transpose()?,
        partition_count: record.partition_count,
        timestamp_ms: record.timestamp_ms,
        key: key
            .encode(encoders.key.as_ref(), &mut headers)?
            .map(Into::into),
        value: value
            .encode(encoders.value.as_ref(), &mut headers)?
            .map(Into::into),
        headers,
    })
}

impl Part<'_> {
    fn encode(
        self,
        encoder: Option<&Encoder>,
        headers: &mut Vec<(Bytes, Option<Bytes>)>,
    ) -> Result<Option<Vec<u8>>> {
        let Self { name, json, .. } = self;
        let as_bytes = || bytes(format_args!("the {name}"), serde_json::from_str(json)?);
        let Some(encoder) = encoder else {
            ensure!(
                self.format.is_none(),
                "the {name} was decoded; for an exact copy, consume without decoding, or else pass --{name}-subject, \
                 --{name}-schema or --{name}-type"
            );
            return as_bytes();
        };
        let id_header = headers.iter().rfind(|(key, _)| key == encoder.id_header);
        let id_header = id_header.and_then(|(_, value)| value.as_deref());
        if self.has_error {
            let stored = as_bytes()?;
            encoder.check_undecoded(stored.as_deref().unwrap_or_default(), id_header)?;
            return Ok(stored);
        }
        let stored = self
            .stored
            .map(|stored| bytes(format!("{name}_bytes"), stored));
        let stored = stored.transpose()?.flatten();
        if self.has_warning && stored.is_some() {
            ensure!(
                stored
                    .as_ref()
                    .is_some_and(|stored| encoder.shows(stored, id_header, json)),
                "the {name} was decoded with a warning, and it or its schema has changed since; to encode it as it is shown, \
                 remove {name}_bytes from the line"
            );
            return Ok(stored);
        }
        if self.is_copy
            && self.format.is_none()
            && let Ok(Some(stored)) = as_bytes()
        {
            // Text with its id in a header can be a JSON document.
            let is_text = str::from_utf8(&stored).is_ok() && !sq_schema::is_framed(&stored, None);
            ensure!(
                is_text
                    && (id_header.is_none()
                        || serde_json::from_slice::<IgnoredAny>(&stored).is_ok()),
                "the {name} is already encoded; consume with --decode, or produce without a schema for an exact copy"
            );
        }
        // Consumers would prefer an old schema id in a header to the new one.
        headers.retain(|(key, _)| key != encoder.id_header);
        if self.format.is_none() && json == "null" {
            return Ok(None);
        }
        let format = self
            .format
            .as_ref()
            .map(|format| format.as_str().unwrap_or_default());
        let new = encoder.encode_field(json, format, self.message.as_deref())?;
        let same = stored.filter(|stored| encoder.is_same_record(stored, &new));
        Ok(Some(same.unwrap_or(new)))
    }
}

fn bytes(field: impl std::fmt::Display, value: Value) -> Result<Option<Vec<u8>>> {
    match value {
        Value::Null => Ok(None),
        Value::String(text) => Ok(Some(text.into_bytes())),
        Value::Object(ref object)
            if object.len() == 1
                && let Some(Value::String(text)) = object.get("base64") =>
        {
            let decoded = BASE64_STANDARD.decode(text);
            decoded
                .map(Some)
                .map_err(|error| anyhow!("{field} is not valid base64: {error}"))
        }
        _ => bail!(r#"{field} must be a string, null or {{"base64": "..."}}"#),
    }
}
