//! Points in time, as every command takes them.

use std::ops::Range;

use chrono::{DateTime, NaiveDate, NaiveDateTime, NaiveTime};
use sq_config::Unit;
use sq_sim::{Clock, SystemClock};

const EXPECTED: &str = "expected Unix milliseconds, a number with a unit such as 1769860800s, \
    2026-01-31T12:00:00+01:00, 2026-01-31 (UTC), or a time ago such as -1h";

const YEAR_2000_S: i64 = 946_684_800;
const YEAR_2100_S: i64 = 4_102_444_800;

/// Numbers that are a recent time in another unit. As milliseconds they are in 1970 or after the
/// year 30000. All other numbers are milliseconds, such as 0 for the start of a log.
const OTHER_UNITS: [(Range<i64>, &str, &str); 3] = [
    (YEAR_2000_S..10_000_000_000, "seconds", "s"),
    (
        YEAR_2000_S * 1_000_000..YEAR_2100_S * 1_000_000,
        "microseconds",
        "us",
    ),
    (
        YEAR_2000_S * 1_000_000_000..YEAR_2100_S * 1_000_000_000,
        "nanoseconds",
        "ns",
    ),
];

/// Whether these milliseconds are more likely a time in another unit.
pub(crate) fn is_other_unit(ms: i64) -> bool {
    OTHER_UNITS.iter().any(|(all, ..)| all.contains(&ms))
}

/// Parses a time to Unix milliseconds, in any letter case.
pub(crate) fn parse_time_ms(text: &str) -> Result<i64, String> {
    parse_at(text, SystemClock.wall_ms().cast_signed())
}

fn parse_at(text: &str, now_ms: i64) -> Result<i64, String> {
    let text = text.trim();
    let lower = text.to_ascii_lowercase();
    if lower == "now" {
        return Ok(now_ms);
    }
    let ago = ["-", "now-"]
        .iter()
        .find_map(|sign| text.strip_prefix(sign));
    if let Some(duration) = ago.or(text.strip_suffix(" ago")) {
        if !duration.contains(char::is_alphabetic) {
            return Err("a time ago needs a unit, as in -1h".to_owned());
        }
        let ms = Unit::Millis.parse(duration);
        let ms = ms.map_err(|expected| format!("{duration:?} is neither {expected}"))?;
        return Ok(now_ms.saturating_sub(ms).max(0));
    }
    match unix_time(&lower).unwrap_or_else(|| date_time(&text.to_ascii_uppercase()))? {
        ..0 => Err("the time is before 1970".to_owned()),
        ms => Ok(ms),
    }
}

/// `None` if `text` is not a number with an optional unit.
fn unix_time(text: &str) -> Option<Result<i64, String>> {
    let number = text.trim_end_matches(char::is_alphabetic);
    let unit = text.strip_prefix(number)?;
    let (whole, fraction) = number.trim().split_once('.').unwrap_or((number.trim(), ""));
    let whole: i64 = whole.parse().ok()?;
    if !fraction.bytes().all(|digit| digit.is_ascii_digit()) {
        return None;
    }
    // From 1973 to 2286. Outside, the number was probably in another unit.
    let plausible = |ms| match ms {
        0 | 100_000_000_000..10_000_000_000_000 => Ok(ms),
        _ => Err(format!(
            "{text} is not between 1973 and 2286; check the unit"
        )),
    };
    Some(match unit {
        "" if let Some(mistake) = likely_mistake(text, whole) => Err(mistake),
        "" if !fraction.is_empty() => return None,
        "" | "ms" => Ok(whole),
        "us" | "µs" | "μs" => plausible(whole / 1000),
        "ns" => plausible(whole / 1_000_000),
        // A small number of seconds is more likely a duration than a time before 1973.
        "s" if whole == 0 || whole >= 100_000_000 => {
            let ms: i64 = format!("{fraction:0<3.3}").parse().ok()?;
            plausible(whole.checked_mul(1000)?.checked_add(ms)?)
        }
        _ => {
            Unit::Millis.parse(text).ok()?;
            Err(format!("this is a duration; for {text} ago, write -{text}"))
        }
    })
}

fn likely_mistake(text: &str, number: i64) -> Option<String> {
    let or_millis = format!("or {text}ms if it is milliseconds");
    if let Some((_, name, unit)) = OTHER_UNITS.iter().find(|(all, ..)| all.contains(&number)) {
        return Some(format!(
            "this looks like Unix {name}; write {text}{unit}, {or_millis}"
        ));
    }
    let is_date = matches!(text.len(), 8 | 12 | 14)
        && text.starts_with("20")
        && NaiveDate::parse_from_str(text.get(..8)?, "%Y%m%d").is_ok();
    is_date.then(|| format!("this looks like a date; write it like 2026-01-31, {or_millis}"))
}

fn date_time(text: &str) -> Result<i64, String> {
    let names = ["+0000 UTC", "UTC", "GMT"].iter();
    let text = names.fold(text.to_owned(), |text, utc| text.replace(utc, "Z"));
    // chrono would read 01-02-03 as a date in the year 1.
    if text.find('-') != Some(4) {
        return Err(EXPECTED.to_owned());
    }
    if let Ok(date) = NaiveDate::parse_from_str(text.trim_end_matches([' ', 'Z']), "%F") {
        return Ok(date.and_time(NaiveTime::MIN).and_utc().timestamp_millis());
    }
    let text = text.replacen('T', " ", 1).replace(',', ".");
    for format in ["%F %T%.f", "%F %R"] {
        if let Ok(time) = DateTime::parse_from_str(&text, &format!("{format} %#z")) {
            // A leap second counts as the second before it.
            return Ok(time.timestamp() * 1000 + i64::from(time.timestamp_subsec_millis() % 1000));
        }
        if NaiveDateTime::parse_from_str(&text, format).is_ok() {
            return Err("the time has no zone; add Z, UTC or an offset such as +01:00".to_owned());
        }
    }
    Err(format!("not a valid date or time; {EXPECTED}"))
}

/// Like [`parse_time_ms`], and no earlier than 1970.
pub(crate) fn parse_since(text: &str) -> Result<u64, String> {
    parse_time_ms(text).map(|ms| ms.max(0).cast_unsigned())
}

#[cfg(test)]
mod tests {
    use super::parse_at;

    /// 2023-11-14T22:13:20Z.
    const NOW: i64 = 1_700_000_000_000;

    #[test]
    fn accepts_times_as_people_write_them() {
        for (text, expected) in [
            ("0", 0),
            ("1000", 1000),
            ("9223372036854775807", i64::MAX),
            ("1700000000500", NOW + 500),
            ("1700000000ms", 1_700_000_000),
            ("1700000000s", NOW),
            ("1700000000.5s", NOW + 500),
            ("1700000000.123456 S", NOW + 123),
            ("1700000000500000us", NOW + 500),
            ("1700000000500000000ns", NOW + 500),
            ("2023-11-14T22:13:20.500Z", NOW + 500),
            ("2023-11-14 22:13:20.5z", NOW + 500),
            ("2023-11-14t23:13:20+01:00", NOW),
            ("2023-11-14 16:43:20,5 -0530", NOW + 500),
            ("2023-11-15 00:13:20+02", NOW),
            ("2023-11-14T22:13Z", NOW - 20_000),
            ("2023-11-14 22:13:20 UTC", NOW),
            ("2023-11-14 22:13:20 +0000 UTC", NOW),
            ("2023-11-14 22:13 utc", NOW - 20_000),
            ("2023-11-14T22:13:60Z", NOW + 39_000),
            ("2023-11-14", NOW - 80_000_000),
            ("now", NOW),
            ("-1h", NOW - 3_600_000),
            ("now-1h30m", NOW - 5_400_000),
            ("2 days ago", NOW - 172_800_000),
            ("-100y", 0),
        ] {
            assert_eq!(parse_at(text, NOW), Ok(expected), "{text}");
        }
    }

    #[test]
    fn refusals_name_the_cause() {
        for (text, expected) in [
            ("1700000000", "Unix seconds; write 1700000000s"),
            ("1700000000.5", "Unix seconds; write 1700000000.5s"),
            ("1700000000000000", "Unix microseconds"),
            ("1700000000000000000", "Unix nanoseconds"),
            ("20231114", "looks like a date"),
            ("202311141200", "looks like a date"),
            ("1700000000000s", "check the unit"),
            ("1700000000000us", "check the unit"),
            ("30s", "write -30s"),
            ("1h", "write -1h"),
            ("-1", "needs a unit"),
            ("-1M", "months"),
            ("2023-11-14T22:13:20", "no zone"),
            ("2023-11-14 22:13", "no zone"),
            ("2023-11-14 22:13 UTC+1", "not a valid"),
            ("2023-11-14 22:13 CET", "not a valid"),
            ("2023-02-30", "not a valid"),
            ("1969-12-31", "before 1970"),
            ("01/02/2024", "expected"),
            ("01-02-03", "expected"),
            ("9223372036854775807s", "expected"),
            ("", "expected"),
        ] {
            let error = parse_at(text, NOW).unwrap_err();
            assert!(error.contains(expected), "{text}: {error}");
        }
    }
}
