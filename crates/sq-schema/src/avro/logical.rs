//! Avro's logical types as text. As the specification demands, an unknown one is read as its base type.

use base64::prelude::{BASE64_STANDARD, Engine};
use chrono::{DateTime, Datelike, SecondsFormat};
use uuid::Uuid;

use super::decimal::Decimal;
use crate::error::{Result, ensure};
use crate::json::Json;
use crate::output::Output;

const SECOND_NANOS: i128 = 1_000_000_000;

/// A date or a time. Its text is a part of an RFC 3339 timestamp.
#[derive(Clone, Copy)]
pub(super) struct Time {
    part: Part,
    unit: SecondsFormat,
}

#[derive(Clone, Copy)]
enum Part {
    Date,
    TimeOfDay,
    Local,
    Whole,
}

impl Time {
    pub(super) fn of(schema: &Json<'_>) -> Option<Self> {
        use SecondsFormat::{Micros, Millis, Nanos, Secs};
        let (part, unit) = match (schema.text("type")?, schema.text("logicalType")?) {
            ("int", "date") => (Part::Date, Secs),
            ("int", "time-millis") => (Part::TimeOfDay, Millis),
            ("long", "time-micros") => (Part::TimeOfDay, Micros),
            ("long", "timestamp-millis") => (Part::Whole, Millis),
            ("long", "timestamp-micros") => (Part::Whole, Micros),
            ("long", "timestamp-nanos") => (Part::Whole, Nanos),
            ("long", "local-timestamp-millis") => (Part::Local, Millis),
            ("long", "local-timestamp-micros") => (Part::Local, Micros),
            ("long", "local-timestamp-nanos") => (Part::Local, Nanos),
            _ => return None,
        };
        Some(Self { part, unit })
    }

    fn unit_nanos(self) -> i128 {
        match self.unit {
            SecondsFormat::Nanos => 1,
            SecondsFormat::Micros => 1_000,
            SecondsFormat::Millis => 1_000_000,
            _ => 86_400 * SECOND_NANOS,
        }
    }

    /// What the text lacks before and after it to be a timestamp.
    fn omitted(self) -> (&'static str, &'static str) {
        match self.part {
            Part::Date => ("", "T00:00:00Z"),
            Part::TimeOfDay => ("1970-01-01T", "Z"),
            Part::Local => ("", "Z"),
            Part::Whole => ("", ""),
        }
    }

    /// `None` if the value is out of the text's range.
    pub(super) fn format(self, value: i64) -> Option<String> {
        let nanos = i128::from(value) * self.unit_nanos();
        let seconds = nanos.div_euclid(SECOND_NANOS).try_into().ok()?;
        let time =
            DateTime::from_timestamp(seconds, nanos.rem_euclid(SECOND_NANOS).try_into().ok()?);
        let text = time
            .filter(|time| (0..=9999).contains(&time.year()))?
            .to_rfc3339_opts(self.unit, true);
        let (before, after) = self.omitted();
        Some(text.strip_prefix(before)?.strip_suffix(after)?.to_owned())
    }

    /// `None` also if the text is more precise than the type.
    pub(super) fn parse(self, text: &str) -> Option<i64> {
        let (before, after) = self.omitted();
        let time = DateTime::parse_from_rfc3339(&format!("{before}{text}{after}")).ok()?;
        let nanos =
            i128::from(time.timestamp()) * SECOND_NANOS + i128::from(time.timestamp_subsec_nanos());
        let value = (nanos / self.unit_nanos()).try_into().ok();
        value.filter(|_| nanos % self.unit_nanos() == 0)
    }
}

/// What a `bytes` or a `fixed` holds.
#[derive(Clone, Copy)]
pub(super) enum Binary {
    Plain,
    /// A logical type that sq cannot convert.
    Unknown,
    Decimal(Decimal),
    Uuid,
}

impl Binary {
    pub(super) fn of(schema: &Json<'_>, size: Option<usize>) -> Self {
        match (Decimal::of(schema, size), schema.text("logicalType")) {
            (Some(decimal), _) => Self::Decimal(decimal),
            (_, Some("uuid")) if size == Some(16) => Self::Uuid,
            (_, Some(_)) => Self::Unknown,
            (_, None) => Self::Plain,
        }
    }

    pub(super) fn print(self, bytes: &[u8], out: &mut Output) -> Result<()> {
        match self {
            Self::Uuid if let Ok(uuid) = Uuid::from_slice(bytes) => out.value(uuid.to_string()),
            Self::Decimal(decimal) => match decimal.format(bytes) {
                Ok(text) => out.value(text),
                Err(why) => {
                    out.warn(|| why.context("a decimal is shown in base64"));
                    out.bytes(bytes)
                }
            },
            _ => out.bytes(bytes),
        }
    }

    /// A decimal is extended to `size`.
    pub(super) fn parse(self, json: &Json<'_>, size: Option<usize>) -> Result<Vec<u8>> {
        let text = json.as_str();
        match self {
            Self::Plain => {
                let bytes = text.and_then(|text| BASE64_STANDARD.decode(text).ok());
                bytes.ok_or_else(|| json.unexpected("bytes in base64"))
            }
            Self::Unknown => {
                if let Json::Object(members) = json
                    && members.len() == 1
                    && let Some(marked) = json.get("base64")
                {
                    return Self::Plain.parse(marked, size);
                }
                // Digits are valid base64 too.
                ensure!(
                    !text.is_some_and(
                        |text| text.parse::<f64>().is_ok() || Uuid::try_parse(text).is_ok()
                    ),
                    "sq takes this logical type only as bytes in base64, and the value looks like a number or a UUID; \
                     if it is base64, write it as {{\"base64\": value}}"
                );
                Self::Plain.parse(json, size)
            }
            Self::Uuid => {
                let uuid = text.and_then(|text| Uuid::try_parse(text).ok());
                Ok(uuid
                    .ok_or_else(|| json.unexpected("a UUID"))?
                    .as_bytes()
                    .to_vec())
            }
            Self::Decimal(decimal) => decimal.parse(json, size),
        }
    }
}
