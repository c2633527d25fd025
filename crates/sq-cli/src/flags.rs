//! Parsers for flag values.

use std::ops::RangeInclusive;
use std::time::UNIX_EPOCH;

use sq_config::{MAX_SYNC_INTERVAL_MS, Unit};

pub fn sync_interval_ms(text: &str) -> Result<u64, String> {
    millis(text, &(0..=MAX_SYNC_INTERVAL_MS.cast_signed()))
}

pub fn timeout_ms(text: &str) -> Result<u32, String> {
    millis(text, &(1..=u32::MAX.into()))
}

pub(crate) fn duration_ms(text: &str) -> Result<i64, String> {
    millis(text, &(0..=i64::MAX))
}

fn millis<T: TryFrom<i64>>(text: &str, range: &RangeInclusive<i64>) -> Result<T, String> {
    let ms = Unit::Millis
        .parse(text)
        .map_err(|expected| format!("neither {expected}"))?;
    let number = T::try_from(ms).ok().filter(|_| range.contains(&ms));
    number.ok_or_else(|| {
        format!(
            "{ms} ms is not between {} and {}",
            range.start(),
            range.end()
        )
    })
}

/// Unix milliseconds, or a UTC time as the listings print it.
pub fn time_ms(text: &str) -> Result<i64, &'static str> {
    let text = text.trim().to_ascii_uppercase().replace(' ', "T");
    let utc = || {
        let time = humantime::parse_rfc3339(&text).ok()?;
        time.duration_since(UNIX_EPOCH)
            .ok()?
            .as_millis()
            .try_into()
            .ok()
    };
    let ms = text.parse().ok().or_else(utc).filter(|ms| *ms >= 0);
    ms.ok_or("expected Unix milliseconds or a UTC time such as 2026-01-31T12:00:00Z")
}

#[test]
fn times_need_a_zone() {
    for text in [
        "1700000000500",
        "2023-11-14T22:13:20.500Z",
        "2023-11-14 22:13:20.5z",
    ] {
        assert_eq!(time_ms(text), Ok(1_700_000_000_500), "{text}");
    }
    for text in [
        "-1",
        "2023-11-14T22:13:20",
        "2023-11-14T22:13:20+02:00",
        "01/02/2024",
    ] {
        time_ms(text).unwrap_err();
    }
}
