//! Avro's `decimal` and `big-decimal`, and Kafka Connect's `Decimal`, as text.

use num_bigint::{BigInt, Sign};

use crate::error::{Result, ensure, error};
use crate::json::Json;
use crate::wire::{long, put_count, put_long, take};

/// Converting a decimal takes quadratic time. Postgres columns have the same limit.
const MAX_DIGITS: usize = 1000;
const MAX_BYTES: usize = 512;

#[derive(Clone, Copy)]
pub(super) enum Decimal {
    Scaled {
        precision: usize,
        scale: isize,
    },
    /// Each value has its own scale.
    Big,
}

impl Decimal {
    /// `size` is that of a `fixed`.
    pub(super) fn of(schema: &Json<'_>, size: Option<usize>) -> Option<Self> {
        let is_connect =
            schema.text("connect.name") == Some("org.apache.kafka.connect.data.Decimal");
        match schema
            .text("logicalType")
            .or(is_connect.then_some("decimal"))?
        {
            "big-decimal" if size.is_none() => Some(Self::Big),
            "decimal" if size.is_none_or(|size| (1..=MAX_BYTES).contains(&size)) => {
                let scale = schema
                    .get("scale")
                    .or_else(|| schema.get("connect.parameters")?.get("scale"));
                let scale = bounded(scale.map_or(Some(0), integer)?)?;
                // Connect declares a precision below the scale for an Oracle NUMBER, and ignores it.
                let precision = schema
                    .get("precision")
                    .and_then(integer)
                    .filter(|precision| *precision >= scale.max(1));
                let precision = precision
                    .map_or(MAX_DIGITS, isize::unsigned_abs)
                    .min(MAX_DIGITS);
                Some(Self::Scaled { precision, scale })
            }
            _ => None,
        }
    }

    pub(super) fn format(self, mut bytes: &[u8]) -> Result<String> {
        let (unscaled, scale) = match self {
            Self::Scaled { scale, .. } => (bytes, scale),
            Self::Big => {
                let len = long(&mut bytes)?;
                let unscaled = take(&mut bytes, len)?;
                let scale = isize::try_from(long(&mut bytes)?).ok().and_then(bounded);
                let scale = scale.filter(|_| bytes.is_empty());
                (
                    unscaled,
                    scale.ok_or_else(|| error!("its scale is invalid"))?,
                )
            }
        };
        ensure!(
            unscaled.len() <= MAX_BYTES,
            "it is longer than {MAX_BYTES} bytes"
        );
        let (unscaled, places) = (BigInt::from_signed_bytes_be(unscaled), scale.unsigned_abs());
        if scale < 0 {
            return Ok(format!("{unscaled}E+{places}"));
        }
        let sign = if unscaled.sign() == Sign::Minus {
            "-"
        } else {
            ""
        };
        let mut text = format!("{sign}{:01$}", unscaled.magnitude(), places + 1);
        if places > 0 {
            text.insert(text.len() - places, '.');
        }
        Ok(text)
    }

    /// The bytes are extended to `size`.
    pub(super) fn parse(self, json: &Json<'_>, size: Option<usize>) -> Result<Vec<u8>> {
        let (number, mut out) = (Number::of(json), Vec::new());
        if let Self::Scaled { precision, scale } = self {
            let unscaled = number.and_then(|number| number.unscaled(precision, scale));
            let unscaled = unscaled.ok_or_else(|| {
                let whole = precision.cast_signed() - scale;
                json.unexpected(&format!(
                    "a decimal with at most {whole} digits before the point and {scale} after it"
                ))
            })?;
            let bytes = unscaled.to_signed_bytes_be();
            let fill = if unscaled.sign() == Sign::Minus {
                0xff
            } else {
                0
            };
            out.resize(size.unwrap_or(0).saturating_sub(bytes.len()), fill);
            out.extend(bytes);
        } else {
            let parts = number.and_then(|number| {
                let scale = bounded(number.scale)?;
                Some((
                    number.unscaled(MAX_DIGITS, scale)?.to_signed_bytes_be(),
                    scale,
                ))
            });
            let (bytes, scale) = parts.ok_or_else(|| {
                json.unexpected(&format!("a decimal with at most {MAX_DIGITS} digits"))
            })?;
            put_count(bytes.len(), &mut out);
            out.extend(bytes);
            put_long(scale as i64, &mut out);
        }
        Ok(out)
    }
}

fn bounded(scale: isize) -> Option<isize> {
    (scale.unsigned_abs() <= MAX_DIGITS).then_some(scale)
}

fn integer(json: &Json<'_>) -> Option<isize> {
    match json {
        Json::Number(text) | Json::String(text) => text.parse().ok(),
        _ => None,
    }
}

/// A decimal as it was written.
struct Number<'a> {
    sign: &'a str,
    digits: String,
    scale: isize,
}

impl<'a> Number<'a> {
    fn of(json: &'a Json<'_>) -> Option<Self> {
        let (Json::String(text) | Json::Number(text)) = json else {
            return None;
        };
        let (sign, text) = text.split_at(usize::from(text.starts_with('-')));
        let (text, exponent) = text.split_once(['e', 'E']).unwrap_or((text, "0"));
        let (whole, fraction) = text.split_once('.').unwrap_or((text, ""));
        let digits = [whole, fraction].concat();
        let scale = fraction
            .len()
            .cast_signed()
            .checked_sub(exponent.parse().ok()?)?;
        let is_valid = !whole.is_empty() && digits.bytes().all(|byte| byte.is_ascii_digit());
        is_valid.then_some(Self {
            sign,
            digits,
            scale,
        })
    }

    /// `None` if it would be rounded, or have too many digits.
    fn unscaled(&self, precision: usize, scale: isize) -> Option<BigInt> {
        let (sign, digits) = (self.sign, self.digits.trim_matches('0'));
        if digits.is_empty() {
            return Some(BigInt::default());
        }
        let written_zeros = self.digits.len() - self.digits.trim_end_matches('0').len();
        let zeros = written_zeros.checked_add_signed(scale.checked_sub(self.scale)?)?;
        let width = digits
            .len()
            .checked_add(zeros)
            .filter(|width| *width <= precision)?;
        format!("{sign}{digits:0<width$}").parse().ok()
    }
}
