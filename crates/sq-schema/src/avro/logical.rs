//! Avro's logical types as text. As the specification demands, an unknown or invalid one is ignored.

use base64::prelude::{BASE64_STANDARD, Engine};
use chrono::{DateTime, Datelike, SecondsFormat};
use num_bigint::{BigInt, Sign};
use uuid::Uuid;

use crate::error::{Result, ensure};
use crate::json::Json;
use crate::output::Output;

/// Converting a decimal takes quadratic time. Postgres columns have the same limit.
const MAX_DECIMAL_DIGITS: usize = 1000;
const MAX_DECIMAL_BYTES: usize = 512;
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
    pub(super) fn of(schema: &Json) -> Option<Self> {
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
    Decimal { precision: usize, scale: usize },
    Uuid,
}

impl Binary {
    pub(super) fn of(schema: &Json, size: Option<usize>) -> Self {
        let number = |key| match schema.get(key)? {
            Json::Number(text) => text.parse::<usize>().ok(),
            _ => None,
        };
        let scale = schema.get("scale").map_or(Some(0), |_| number("scale"));
        match (schema.text("logicalType"), number("precision"), scale) {
            (Some("decimal"), Some(precision @ 1..), Some(scale))
                if scale <= precision.min(MAX_DECIMAL_DIGITS)
                    && size.is_none_or(|size| (1..=MAX_DECIMAL_BYTES).contains(&size)) =>
            {
                Self::Decimal {
                    precision: precision.min(MAX_DECIMAL_DIGITS),
                    scale,
                }
            }
            (Some("uuid"), ..) if size == Some(16) => Self::Uuid,
            _ => Self::Plain,
        }
    }

    pub(super) fn print(self, bytes: &[u8], out: &mut Output) -> Result<()> {
        match self {
            Self::Uuid if let Ok(uuid) = Uuid::from_slice(bytes) => out.value(uuid.to_string()),
            Self::Decimal { scale, .. } => {
                ensure!(
                    bytes.len() <= MAX_DECIMAL_BYTES,
                    "a decimal is longer than {MAX_DECIMAL_BYTES} bytes"
                );
                let unscaled = BigInt::from_signed_bytes_be(bytes);
                let sign = if unscaled.sign() == Sign::Minus {
                    "-"
                } else {
                    ""
                };
                let mut text = format!("{sign}{:01$}", unscaled.magnitude(), scale + 1);
                if scale > 0 {
                    text.insert(text.len() - scale, '.');
                }
                out.value(text)
            }
            _ => out.bytes(bytes),
        }
    }

    /// A decimal is extended to `size`.
    pub(super) fn parse(self, json: &Json, size: Option<usize>) -> Result<Vec<u8>> {
        match self {
            Self::Plain => {
                let bytes = json
                    .as_str()
                    .and_then(|text| BASE64_STANDARD.decode(text).ok());
                bytes.ok_or_else(|| json.unexpected("bytes in base64"))
            }
            Self::Uuid => {
                let uuid = json.as_str().and_then(|text| Uuid::try_parse(text).ok());
                Ok(uuid
                    .ok_or_else(|| json.unexpected("a UUID"))?
                    .as_bytes()
                    .to_vec())
            }
            Self::Decimal { precision, scale } => {
                let unscaled = unscaled(json, precision, scale).ok_or_else(|| {
                    let whole = precision - scale;
                    json.unexpected(&format!("a decimal with at most {whole} digits before the point and {scale} after it"))
                })?;
                let bytes = unscaled.to_signed_bytes_be();
                let fill = if unscaled.sign() == Sign::Minus {
                    0xff
                } else {
                    0
                };
                Ok([
                    vec![fill; size.unwrap_or(0).saturating_sub(bytes.len())],
                    bytes,
                ]
                .concat())
            }
        }
    }
}

fn unscaled(json: &Json, precision: usize, scale: usize) -> Option<BigInt> {
    let (Json::String(text) | Json::Number(text)) = json else {
        return None;
    };
    let (sign, text) = text.split_at(usize::from(text.starts_with('-')));
    let (text, exponent) = text.split_once(['e', 'E']).unwrap_or((text, "0"));
    let (whole, fraction) = text.split_once('.').unwrap_or((text, ""));
    let all = [whole, fraction].concat();
    if whole.is_empty() || !all.bytes().all(|byte| byte.is_ascii_digit()) {
        return None;
    }
    let (exponent, digits) = (exponent.parse().ok()?, all.trim_matches('0'));
    if digits.is_empty() {
        return Some(BigInt::default());
    }
    // The unscaled value ends this many digits after the start of the text.
    let end = (whole.len() + scale).checked_add_signed(exponent)?;
    let zeros = end.checked_sub(all.trim_end_matches('0').len())?;
    let width = Some(digits.len() + zeros).filter(|width| *width <= precision)?;
    format!("{sign}{digits:0<width$}").parse().ok()
}
