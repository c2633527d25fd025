//! Reads a record in the form that `sq consume --json` prints.

use anyhow::{Result, anyhow, bail, ensure};
use base64::prelude::{BASE64_STANDARD, Engine as _};
use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::Value;

use super::Record;

/// `value` is required and other names are refused, so that a typo cannot write a tombstone.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct JsonRecord {
    #[serde(default)]
    key: Value,
    value: Value,
    headers: Option<Vec<Header>>,
    timestamp_ms: Option<i64>,
    partition: Option<u32>,
    #[serde(rename = "topic")]
    _topic: Option<IgnoredAny>,
    offset: Option<IgnoredAny>,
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

pub(super) fn parse(line: &[u8]) -> Result<Record> {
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
    let mut headers = Vec::new();
    for Header { key, value } in record.headers.into_iter().flatten() {
        let key = bytes("a header's key", key)?.ok_or_else(|| anyhow!("a header's key is null"))?;
        let value = bytes("a header's value", value)?;
        headers.push((key.into(), value.map(Into::into)));
    }
    Ok(Record {
        is_copy: record.offset.is_some(),
        partition: record.partition.map(i32::try_from).transpose()?,
        timestamp_ms: record.timestamp_ms,
        key: bytes("the key", record.key)?,
        value: bytes("the value", record.value)?,
        headers,
    })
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
