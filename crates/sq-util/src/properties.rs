//! The syntax of `java.util.Properties`, for the files of Kafka's brokers and clients.

use crate::text::DecodeError;

/// A key and its value. A later one replaces an earlier one.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Entry {
    /// With its escapes resolved.
    pub key: String,
    /// With its escapes resolved, and trimmed as Kafka does.
    pub value: String,
    /// The value with its backslashes, as librdkafka reads it.
    pub verbatim: String,
}

/// The entries, in the order of the file.
///
/// # Errors
///
/// If an escape is half of a surrogate pair.
pub fn parse(text: &str) -> Result<Vec<Entry>, DecodeError> {
    let numbered = text.lines().zip(1..);
    let lines = numbered.flat_map(|(line, number)| line.split('\r').zip(std::iter::repeat(number)));
    // Joined files have byte order marks between their lines.
    let mut lines = lines.map(|(line, n)| (line.trim_start_matches('\u{feff}').trim(), n));
    let is_entry = |line: &str| !line.is_empty() && !line.starts_with(['#', '!']);
    let mut entries = Vec::new();
    while let Some((mut part, number)) = lines.find(|(line, _)| is_entry(line)) {
        let mut line = part.to_owned();
        while (part.len() - part.trim_end_matches('\\').len()) % 2 == 1 {
            (part, _) = lines.next().unwrap_or_default();
            line.pop();
            line.push_str(part);
        }
        entries.push(split(&line).ok_or(DecodeError { line: number })?);
    }
    Ok(entries)
}

fn split(line: &str) -> Option<Entry> {
    let mut is_escaped = false;
    let end = line.find(|c| {
        let ends = !is_escaped && matches!(c, '=' | ':' | ' ' | '\t' | '\x0c');
        is_escaped = !is_escaped && c == '\\';
        ends
    });
    let (key, rest) = line.split_at(end.unwrap_or(line.len()));
    let rest = rest.trim_start();
    let verbatim = rest.strip_prefix(['=', ':']).unwrap_or(rest).trim();
    Some(Entry {
        key: unescape(key)?,
        value: unescape(verbatim)?.trim().to_owned(),
        verbatim: verbatim.to_owned(),
    })
}

/// Resolves Java's escapes. They name UTF-16 code units, so one character may take two. `None` if one is alone.
pub fn unescape(text: &str) -> Option<String> {
    let (mut chars, mut units) = (text.chars(), Vec::new());
    while let Some(next) = chars.next() {
        let resolved = match (next == '\\').then(|| chars.next()).flatten() {
            Some('u')
                if let Some((hex, rest)) = chars.as_str().split_at_checked(4)
                    && let Ok(unit) = u16::from_str_radix(hex, 16) =>
            {
                units.push(unit);
                chars = rest.chars();
                continue;
            }
            Some('t') => '\t',
            Some('n') => '\n',
            Some('r') => '\r',
            Some('f') => '\x0c',
            Some(escaped) => escaped,
            None => next,
        };
        units.extend_from_slice(resolved.encode_utf16(&mut [0; 2]));
    }
    String::from_utf16(&units).ok()
}

#[test]
fn each_spelling_of_java_gives_the_same_entry() {
    for text in [
        "a.b=x:1,é😀",
        "! c\\\n\n  a.b : x\\:1,\\u00e9\\uD83D\\uDE00 \r\n",
        "a.b\tx:1,\\\r\n    é😀\r# c",
        "\u{feff}a\\\n  \\.b x:1,é😀",
    ] {
        let entries = parse(text).unwrap();
        let pairs: Vec<_> = entries.iter().map(|e| (&*e.key, &*e.value)).collect();
        assert_eq!(pairs, [("a.b", "x:1,é😀")], "{text}");
    }
    let entries = parse("a\\=b\\ c=d\nalone").unwrap();
    assert_eq!([&*entries[0].key, &*entries[1].key], ["a=b c", "alone"]);
    assert_eq!(parse("a=1\nb=\\uD83D"), Err(DecodeError { line: 2 }));
}
