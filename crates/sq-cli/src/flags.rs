//! Parsers for flag values.

use std::ops::RangeInclusive;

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
