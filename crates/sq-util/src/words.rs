//! Counts, durations and the command's name, as messages show them.

use std::borrow::Cow;
use std::fmt::Display;
use std::path::Path;
use std::sync::LazyLock;

/// The Debian package's name for the command, because `sq` is another program there.
const PACKAGED_NAME: &str = "sq-broker";

/// `1 segment` or `2 segments`.
pub fn counted(count: impl Display, noun: &str) -> String {
    match count.to_string() {
        one if one == "1" => format!("1 {noun}"),
        count => format!("{count} {noun}s"),
    }
}

/// Such as `1d 2h 5s`.
pub fn duration(mut seconds: u64) -> String {
    let mut parts = Vec::new();
    for (size, unit) in [(86_400, "d"), (3_600, "h"), (60, "m"), (1, "s")] {
        if seconds >= size || size == 1 && parts.is_empty() {
            parts.push(format!("{}{unit}", seconds / size));
        }
        seconds %= size;
    }
    parts.join(" ")
}

/// What the user types to run this program.
pub fn command_name() -> &'static str {
    static IS_PACKAGED: LazyLock<bool> = LazyLock::new(|| {
        let program = std::env::args_os().next().unwrap_or_default();
        Path::new(&program).ends_with(PACKAGED_NAME)
    });
    if *IS_PACKAGED { PACKAGED_NAME } else { "sq" }
}

/// Gives each command in backticks the [name](command_name) under which it runs here.
pub fn with_command_name(message: &[u8]) -> Cow<'_, [u8]> {
    match (command_name(), str::from_utf8(message)) {
        (PACKAGED_NAME, Ok(text)) => {
            let renamed = text.replace("`sq ", &format!("`{PACKAGED_NAME} "));
            renamed.into_bytes().into()
        }
        _ => message.into(),
    }
}

#[test]
fn one_has_no_plural_and_a_day_is_a_unit_like_the_others() {
    assert_eq!(
        [0, 1, 11].map(|n| counted(n, "byte")),
        ["0 bytes", "1 byte", "11 bytes"]
    );
    assert_eq!([0, 86_400, 93_605].map(duration), ["0s", "1d", "1d 2h 5s"]);
}
