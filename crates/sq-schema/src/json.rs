//! JSON whose numbers keep their digits. `serde_json::Value` rounds decimals, and misreads the last
//! bit of some doubles.

use std::collections::BTreeMap;
use std::str::FromStr;

use serde::de::IgnoredAny;
use serde_json::Value;
use serde_json::value::RawValue;
use sq_util::quote::quote;

use crate::error::{Error, Result, ensure, error};
use crate::limits::{MAX_VALUES, descend};
use crate::output::Output;

#[derive(Clone, PartialEq)]
pub(crate) enum Json {
    Null,
    Bool(bool),
    Number(String),
    String(String),
    Array(Vec<Json>),
    /// Sorted by name.
    Object(Vec<(String, Json)>),
}

/// The functions below walk only text that has passed this check.
fn checked(text: &str) -> Result<&str> {
    serde_json::from_str::<&RawValue>(text)
        .map(RawValue::get)
        .map_err(|why| error!("invalid JSON: {why}"))
}

fn take_string(rest: &mut &str) -> Result<String> {
    let mut strings = serde_json::Deserializer::from_str(rest).into_iter::<String>();
    let string = strings
        .next()
        .transpose()
        .map_err(|why| error!("invalid JSON: {why}"))?;
    *rest = rest.get(strings.byte_offset()..).unwrap_or_default();
    Ok(string.unwrap_or_default())
}

/// Skips spaces and separators, and then `bracket` if that comes next.
fn take_bracket(rest: &mut &str, bracket: char) -> bool {
    *rest = rest.trim_start_matches([' ', '\t', '\r', '\n', ',', ':']);
    let after = rest.strip_prefix(bracket);
    *rest = after.unwrap_or(*rest);
    after.is_some()
}

struct Reader<'a> {
    rest: &'a str,
    values: usize,
    /// Readers disagree on which of two members with one name counts.
    refuses_conflicts: bool,
}

impl Reader<'_> {
    fn read(text: &str, refuses_conflicts: bool) -> Result<Json> {
        let mut reader = Reader {
            rest: checked(text)?,
            values: 0,
            refuses_conflicts,
        };
        reader.value(0)
    }

    fn value(&mut self, depth: usize) -> Result<Json> {
        self.values += 1;
        ensure!(
            self.values <= MAX_VALUES,
            "the JSON has more than {MAX_VALUES} values"
        );
        if take_bracket(&mut self.rest, '[') {
            let (depth, mut items) = (descend(depth)?, Vec::new());
            while !take_bracket(&mut self.rest, ']') {
                items.push(self.value(depth)?);
            }
            items.shrink_to_fit();
            return Ok(Json::Array(items));
        }
        if take_bracket(&mut self.rest, '{') {
            return self.object(descend(depth)?);
        }
        if self.rest.starts_with('"') {
            return take_string(&mut self.rest).map(Json::String);
        }
        let end = self.rest.find([',', ']', '}']).unwrap_or(self.rest.len());
        let (word, after) = self.rest.split_at(end);
        self.rest = after;
        Ok(match word.trim_end() {
            "null" => Json::Null,
            "true" => Json::Bool(true),
            "false" => Json::Bool(false),
            number => Json::Number(number.to_owned()),
        })
    }

    fn object(&mut self, depth: usize) -> Result<Json> {
        let mut members = BTreeMap::new();
        while !take_bracket(&mut self.rest, '}') {
            let (name, value) = (take_string(&mut self.rest)?, self.value(depth)?);
            if self.refuses_conflicts && members.get(&name).is_some_and(|old| *old != value) {
                return Err(error!("it is given twice").at(name));
            }
            members.insert(name, value);
        }
        let mut sorted = Vec::with_capacity(members.len());
        sorted.extend(members);
        Ok(Json::Object(sorted))
    }
}

impl Json {
    pub(crate) fn parse(text: &str) -> Result<Self> {
        Reader::read(text, false)
    }

    /// For a record that is to be written.
    pub(crate) fn parse_record(text: &str) -> Result<Self> {
        Reader::read(text, true)
    }

    /// For an Avro schema, in which Java allows comments.
    pub(crate) fn parse_with_comments(text: &str) -> Result<Self> {
        Self::parse(&blank_comments(text)?)
    }

    /// An estimate, with the allocator's overhead.
    pub(crate) fn memory_bytes(&self) -> usize {
        64 + match self {
            Self::Null | Self::Bool(_) => 0,
            Self::Number(text) | Self::String(text) => text.len(),
            Self::Array(items) => items.iter().map(Self::memory_bytes).sum(),
            Self::Object(members) => members
                .iter()
                .map(|(name, value)| 64 + name.len() + value.memory_bytes())
                .sum(),
        }
    }

    /// A number that does not overflow `T`, or the name of one that is not finite.
    pub(crate) fn as_float<T: FromStr + Into<f64> + Copy>(&self) -> Option<T> {
        match self {
            Self::Number(text) => finite(text),
            Self::String(text) if matches!(text.as_str(), "NaN" | "Infinity" | "-Infinity") => {
                text.parse().ok()
            }
            _ => None,
        }
    }

    pub(crate) fn get(&self, name: &str) -> Option<&Self> {
        let Self::Object(members) = self else {
            return None;
        };
        let index = members
            .binary_search_by(|(other, _)| other.as_str().cmp(name))
            .ok()?;
        members.get(index).map(|(_, value)| value)
    }

    pub(crate) fn as_str(&self) -> Option<&str> {
        match self {
            Self::String(text) => Some(text),
            _ => None,
        }
    }

    pub(crate) fn text(&self, name: &str) -> Option<&str> {
        self.get(name)?.as_str()
    }

    pub(crate) fn to_value(&self) -> Result<Value> {
        Ok(match self {
            Self::Null => Value::Null,
            Self::Bool(value) => (*value).into(),
            Self::Number(text) if let Ok(value) = text.parse::<i64>() => value.into(),
            Self::Number(text) if let Ok(value) = text.parse::<u64>() => value.into(),
            Self::Number(text) => {
                let value = text.parse::<f64>().ok().filter(|value| value.is_finite());
                value
                    .ok_or_else(|| self.unexpected("a number that fits a double"))?
                    .into()
            }
            Self::String(text) => text.as_str().into(),
            Self::Array(items) => items.iter().map(Self::to_value).collect::<Result<_>>()?,
            Self::Object(members) => {
                let mut object = serde_json::Map::new();
                for (name, value) in members {
                    object.insert(name.clone(), value.to_value().map_err(|why| why.at(name))?);
                }
                object.into()
            }
        })
    }

    pub(crate) fn unexpected(&self, expected: &str) -> Error {
        let found = match self {
            Self::Null => "null".to_owned(),
            Self::Bool(value) => value.to_string(),
            Self::Number(text) => quote(text),
            Self::String(text) => format!("{:?}", quote(text)),
            Self::Array(_) => "an array".to_owned(),
            Self::Object(_) => "an object".to_owned(),
        };
        error!("expected {expected}, found {found}")
    }
}

pub(crate) fn finite<T: FromStr + Into<f64> + Copy>(text: &str) -> Option<T> {
    text.parse()
        .ok()
        .filter(|value: &T| (*value).into().is_finite())
}

/// Replaces comments with spaces, so that errors keep their positions.
fn blank_comments(mut rest: &str) -> Result<String> {
    let mut out = String::with_capacity(rest.len());
    while let Some(start) = rest.find(['"', '/']) {
        let (before, from) = rest.split_at(start);
        out.push_str(before);
        let comment_len = if from.starts_with("//") {
            from.find(['\n', '\r']).unwrap_or(from.len())
        } else if let Some(inner) = from.strip_prefix("/*") {
            4 + inner
                .find("*/")
                .ok_or_else(|| error!("a comment has no end"))?
        } else {
            rest = from;
            // The JSON parser reports it, with its position.
            if from.starts_with('/') || take_string(&mut rest).is_err() {
                break;
            }
            out.push_str(from.split_at(from.len() - rest.len()).0);
            continue;
        };
        let (comment, after) = from.split_at(comment_len);
        out.extend(comment.chars().map(|c| if c == '\n' { c } else { ' ' }));
        rest = after;
    }
    Ok(out + rest)
}

/// Prints the JSON at the start of a record.
pub(crate) fn decode(bytes: &[u8]) -> Result<Output> {
    let mut out = Output::default();
    let text = crate::wire::utf8(bytes)?.trim_start_matches('\u{feff}');
    let mut values = serde_json::Deserializer::from_str(text).into_iter::<IgnoredAny>();
    let parts = match values.next() {
        Some(Ok(_)) => text.split_at_checked(values.byte_offset()),
        _ => None,
    };
    let (first, spare) = parts.unwrap_or((text, ""));
    compact(first, &mut out)?;
    out.warn_of_spare_bytes(spare.trim_ascii().len());
    Ok(out)
}

/// Checks `text` and removes its spaces. Needless escapes go too, so that a search finds `é`.
fn compact(text: &str, out: &mut Output) -> Result<()> {
    let (mut rest, mut depth) = (checked(text)?, 0);
    while let Some((next, after)) = rest.trim_ascii_start().split_at_checked(1) {
        match next {
            "\"" => {
                out.value(take_string(&mut rest)?)?;
                continue;
            }
            "[" | "{" => depth = descend(depth)?,
            "]" | "}" => depth -= 1,
            _ => {}
        }
        out.raw(next)?;
        rest = after;
    }
    Ok(())
}
