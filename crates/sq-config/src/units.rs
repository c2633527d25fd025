//! Integers written with units: `64MiB`, `1h 30m`.

/// A unit's spellings, the preferred one first, and its size in bytes or milliseconds.
type Suffix = (&'static str, i64);

const SIZES: &[Suffix] = &[
    ("TiB Ti", 1 << 40),
    ("TB terabyte terabytes", 1_000_000_000_000),
    ("GiB Gi", 1 << 30),
    ("GB gigabyte gigabytes", 1_000_000_000),
    ("MiB Mi", 1 << 20),
    ("MB megabyte megabytes", 1_000_000),
    ("KiB Ki", 1 << 10),
    ("kB kilobyte kilobytes", 1_000),
    ("B byte bytes", 1),
];

const DAY_MS: i64 = 86_400_000;

const DURATIONS: &[Suffix] = &[
    ("y yr yrs year years", 365 * DAY_MS),
    ("d day days", DAY_MS),
    // After days, so that a week is printed as 7d.
    ("w wk wks week weeks", 7 * DAY_MS),
    ("h hr hrs hour hours", 3_600_000),
    ("m min mins minute minutes", 60_000),
    ("s sec secs second seconds", 1_000),
    ("ms msec msecs millis millisecond milliseconds", 1),
];

/// The unit of an integer setting.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Unit {
    Count,
    Bytes,
    BytesPerSecond,
    Millis,
}

impl Unit {
    /// The unit that a setting's name ends in.
    pub fn of(key: &str) -> Self {
        match key.rsplit(['.', '_']).next() {
            Some("ms") => Self::Millis,
            Some("bytes") => Self::Bytes,
            _ if key.ends_with("bytes_per_second") || key.ends_with(".throttled.rate") => {
                Self::BytesPerSecond
            }
            _ => Self::Count,
        }
    }

    /// Parses an integer with an optional unit. The error completes the sentence "… is neither".
    pub fn parse(self, text: &str) -> Result<i64, &'static str> {
        let mut rest = text.trim();
        if let Some(number) = plain_integer(rest) {
            return Ok(number);
        }
        if self == Self::BytesPerSecond
            && let Some((size, "s" | "S" | "sec" | "second")) = rest.split_once('/')
        {
            rest = size;
        }
        let (mut total, mut previous) = (0_i64, i64::MAX);
        loop {
            let number = take(&mut rest, |c| c.is_ascii_digit() || matches!(c, '.' | '_'));
            let scale = self.scale(take(&mut rest, char::is_alphabetic))?;
            let sum = self
                .multiply(number, scale)
                .and_then(|term| total.checked_add(term));
            total = sum.filter(|_| scale < previous).ok_or(self.expected())?;
            previous = scale;
            if rest.is_empty() {
                return Ok(total);
            }
        }
    }

    /// Writes `number` exactly, in the largest unit that divides it.
    pub fn format(self, number: i64) -> String {
        let mut suffixes = self.suffixes().iter();
        match suffixes.find(|(_, scale)| number > 0 && number % scale == 0) {
            Some((names, scale)) => {
                let name = names.split(' ').next().unwrap_or_default();
                format!("{}{name}", number / scale)
            }
            None => number.to_string(),
        }
    }

    fn suffixes(self) -> &'static [Suffix] {
        match self {
            Self::Count => &[],
            Self::Bytes | Self::BytesPerSecond => SIZES,
            Self::Millis => DURATIONS,
        }
    }

    fn scale(self, name: &str) -> Result<i64, &'static str> {
        let is_in = |names: &str| {
            names
                .split(' ')
                .any(|known| known.eq_ignore_ascii_case(name))
        };
        match self {
            // The JVM reads 1G as 2^30, Kubernetes as 10^9.
            Self::Bytes | Self::BytesPerSecond if is_in("k m g t") => Err(
                "clearly binary nor decimal; write KiB, MiB, GiB or TiB (powers of 1024), or kB, MB, GB or TB (powers of 1000)",
            ),
            Self::Millis if name == "M" => {
                Err("clearly minutes nor months; write min, or a number of days")
            }
            _ => {
                let found = self.suffixes().iter().find(|(names, _)| is_in(names));
                found.map(|(_, scale)| *scale).ok_or(self.expected())
            }
        }
    }

    /// Multiplies a decimal number without floating point. Only sizes such as 0.1GiB are rounded,
    /// and never to 0, which disables many settings.
    fn multiply(self, number: &str, scale: i64) -> Option<i64> {
        let number = number.replace('_', "");
        let (whole, fraction) = number.split_once('.').unwrap_or((&number, ""));
        let digits: i128 = format!("{whole}{fraction}").parse().ok()?;
        let divisor = 10_i128.checked_pow(fraction.len().try_into().ok()?)?;
        let product = digits.checked_mul(scale.into())?;
        let may_round = self != Self::Millis && product > divisor;
        // "1.000 ms" may mean a thousand.
        if (scale == 1 && divisor > 1) || (product % divisor != 0 && !may_round) {
            return None;
        }
        (product / divisor).try_into().ok()
    }

    fn expected(self) -> &'static str {
        match self {
            Self::Count => "an integer nor digits in groups of three",
            Self::Bytes | Self::BytesPerSecond => {
                "a whole number of bytes nor a size such as 64MiB or 1.5GB"
            }
            Self::Millis => {
                "a whole number of milliseconds nor a duration such as 30s, 1h30m or 7d"
            }
        }
    }
}

/// Removes the leading characters that match, and the spaces after them.
fn take<'a>(text: &mut &'a str, matches: fn(char) -> bool) -> &'a str {
    let (taken, rest) = text.split_at(text.find(|c| !matches(c)).unwrap_or(text.len()));
    *text = rest.trim_start();
    taken
}

/// Parses `1048576`, `1_048_576`, `1,048,576` or `1 048 576`.
fn plain_integer(text: &str) -> Option<i64> {
    let groups: Vec<_> = text
        .split(|c: char| c == ',' || c.is_whitespace())
        .collect();
    let (first, others) = groups.split_first()?;
    let is_grouped =
        matches!(first.parse(), Ok(1..=999_u16)) && others.iter().all(|group| group.len() == 3);
    let number = groups.concat().replace('_', "").parse().ok();
    number.filter(|_| others.is_empty() || is_grouped)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::{prop_assert_eq, proptest};

    use super::Unit;

    proptest! {
        #[test]
        fn formatted_numbers_parse_to_themselves(base in -2..5000_i64, twos in 0..25_u32, tens in 0..8_u32) {
            let number = base * 2_i64.pow(twos) * 10_i64.pow(tens);
            for unit in [Unit::Count, Unit::Bytes, Unit::Millis] {
                prop_assert_eq!(unit.parse(&unit.format(number)), Ok(number));
            }
        }
    }
}
