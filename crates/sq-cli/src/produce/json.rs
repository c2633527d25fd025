//! Reads a record in the form that `sq consume --json` prints.

use anyhow::{Result, anyhow, bail, ensure};
use base64::prelude::{BASE64_STANDARD, Engine as _};
use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::Value;
use serde_json::value::RawValue;

use super::Record;
use super::encode::{Encoder, Encoders};

/// `value` is required and other names are refused, so that a typo cannot write a tombstone.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct JsonRecord {
    key: Option<Box<RawValue>>,
    value: Box<RawValue>,
    headers: Option<Vec<Header>>,
    timestamp_ms: Option<i64>,
    partition: Option<u32>,
    #[serde(rename = "topic")]
    _topic: Option<IgnoredAny>,
    offset: Option<IgnoredAny>,
    key_format: Option<IgnoredAny>,
    key_error: Option<IgnoredAny>,
    #[serde(rename = "key_schema_id")]
    _key_schema_id: Option<IgnoredAny>,
    value_format: Option<IgnoredAny>,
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

/// Reads only the partition.
pub(super) fn partition(line: &[u8]) -> Option<i32> {
    #[derive(Deserialize)]
    struct Placed {
        partition: i32,
    }
    Some(serde_json::from_slice::<Placed>(line).ok()?.partition)
}

pub(super) fn parse(line: &[u8], encoders: &Encoders) -> Result<Record> {
    ensure!(
        line.trim_ascii_start().starts_with(b"{"),
        r#"expected one object on each line, such as {{"key": "k", "value": "v"}}"#
    );
    let record: JsonRecord = serde_json::from_slice(line).map_err(|error| {
        let message = error.to_string().replace(char::is_control, "?");
        anyhow!(message.replace(" at line 1 column ", " at column "))
    })?;
    // Kafka marks a record without a timestamp with -1.
    ensure!(
        record.timestamp_ms.is_none_or(|ms| ms >= -1),
        "timestamp_ms is negative"
    );
    // What `sq consume` could not decode keeps its bytes.
    let key_encoder = encoders.key.as_ref().filter(|_| record.key_error.is_none());
    let value_encoder = encoders
        .value
        .as_ref()
        .filter(|_| record.value_error.is_none());
    let mut headers = Vec::new();
    for Header { key, value } in record.headers.into_iter().flatten() {
        let key = bytes("a header's key", key)?.ok_or_else(|| anyhow!("a header's key is null"))?;
        let value = bytes("a header's value", value)?;
        // Consumers would prefer an old schema id in a header to the new one.
        if !key_encoder
            .iter()
            .chain(&value_encoder)
            .any(|e| e.id_header.as_bytes() == key)
        {
            headers.push((key.into(), value.map(Into::into)));
        }
    }
    let key = record.key.as_deref().map_or("null", RawValue::get);
    Ok(Record {
        is_copy: record.offset.is_some(),
        partition: record.partition.map(i32::try_from).transpose()?,
        timestamp_ms: record.timestamp_ms,
        key: part("key", key, record.key_format.is_some(), key_encoder)?,
        value: part(
            "value",
            record.value.get(),
            record.value_format.is_some(),
            value_encoder,
        )?,
        headers,
    })
}

fn part(
    name: &str,
    json: &str,
    is_decoded: bool,
    encoder: Option<&Encoder>,
) -> Result<Option<Vec<u8>>> {
    match encoder {
        Some(encoder) if is_decoded || json != "null" => encoder.encode_field(json).map(Some),
        None if is_decoded => bail!(
            "the {name} was decoded; for an exact copy, consume without decoding, or else pass --{name}-subject, \
             --{name}-schema or --{name}-type"
        ),
        _ => bytes(&format!("the {name}"), serde_json::from_str(json)?),
    }
}

fn bytes(field: &str, value: Value) -> Result<Option<Vec<u8>>> {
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
