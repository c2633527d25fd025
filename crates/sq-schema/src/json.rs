//! JSON whose numbers keep their digits. `serde_json::Value` rounds decimals, and misreads the last
//! bit of some doubles.

use std::borrow::Cow;
use std::str::FromStr;

use serde::de::IgnoredAny;
use serde_json::Value;
use serde_json::value::RawValue;
use sq_util::quote::quote;

use crate::error::{Error, Result, ensure, error};
use crate::limits::{MAX_VALUES, descend};
use crate::output::Output;

/// It borrows the text that has no escapes.
#[derive(Clone, PartialEq)]
pub(crate) enum Json<'a> {
    Null,
    Bool(bool),
    Number(Cow<'a, str>),
    String(Cow<'a, str>),
    Array(Vec<Self>),
    /// Sorted by name.
    Object(Vec<Member<'a>>),
}

pub(crate) type Member<'a> = (Cow<'a, str>, Json<'a>);

/// The functions below walk only text that has passed this check.
fn checked(text: &str) -> Result<&str> {
    serde_json::from_str::<&RawValue>(text)
        .map(RawValue::get)
        .map_err(|why| error!("invalid JSON: {why}"))
}

/// Takes the string that `rest` begins with, with its quotes, unless it has an escape.
fn take_plain_string<'a>(rest: &mut &'a str) -> Option<&'a str> {
    let inner = rest.strip_prefix('"')?.as_bytes();
    let len = memchr::memchr2(b'"', b'\\', inner).filter(|at| inner.get(*at) == Some(&b'"'))?;
    let string;
    (string, *rest) = rest.split_at(len + 2);
    Some(string)
}

fn take_string<'a>(rest: &mut &'a str) -> Result<Cow<'a, str>> {
    if let Some(string) = take_plain_string(rest) {
        return Ok(string.get(1..string.len() - 1).unwrap_or_default().into());
    }
    let mut strings = serde_json::Deserializer::from_str(rest).into_iter::<String>();
    let string = strings
        .next()
        .transpose()
        .map_err(|why| error!("invalid JSON: {why}"))?;
    *rest = rest.get(strings.byte_offset()..).unwrap_or_default();
    Ok(string.unwrap_or_default().into())
}

/// Skips spaces and separators, and then `bracket` if that comes next.
fn take_bracket(rest: &mut &str, bracket: char) -> bool {
    let is_between = |byte: &u8| matches!(byte, 0..=b' ' | b',' | b':');
    *rest = rest.split_at(rest.bytes().take_while(is_between).count()).1;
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

impl<'a> Reader<'a> {
    fn read(text: &'a str, refuses_conflicts: bool) -> Result<Json<'a>> {
        let mut reader = Reader {
            rest: checked(text)?,
            values: 0,
            refuses_conflicts,
        };
        reader.value(0)
    }

    fn value(&mut self, depth: usize) -> Result<Json<'a>> {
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
            shrink(&mut items);
            return Ok(Json::Array(items));
        }
        if take_bracket(&mut self.rest, '{') {
            return self.object(descend(depth)?);
        }
        if self.rest.starts_with('"') {
            return take_string(&mut self.rest).map(Json::String);
        }
        let is_in_word = |byte: &u8| !matches!(byte, 0..=b' ' | b',' | b']' | b'}');
        let len = self.rest.bytes().take_while(is_in_word).count();
        let (word, after) = self.rest.split_at(len);
        self.rest = after;
        Ok(match word {
            "null" => Json::Null,
            "true" => Json::Bool(true),
            "false" => Json::Bool(false),
            number => Json::Number(number.into()),
        })
    }

    fn object(&mut self, depth: usize) -> Result<Json<'a>> {
        let mut members = Vec::new();
        while !take_bracket(&mut self.rest, '}') {
            members.push((take_string(&mut self.rest)?, self.value(depth)?));
        }
        // It is stable, so the last member of a name stays the last.
        members.sort_by(|(a, _), (b, _)| a.cmp(b));
        let mut conflict = None;
        members.dedup_by(|later, kept| {
            let is_repeat = later.0 == kept.0;
            if is_repeat && later.1 != kept.1 {
                conflict.get_or_insert_with(|| later.0.clone());
                std::mem::swap(later, kept);
            }
            is_repeat
        });
        if let Some(name) = conflict.filter(|_| self.refuses_conflicts) {
            return Err(error!("it is given twice").at(name));
        }
        shrink(&mut members);
        Ok(Json::Object(members))
    }
}

/// Bounds the memory of each value, without a second allocation for the usual sizes.
fn shrink<T>(items: &mut Vec<T>) {
    items.shrink_to(2 * items.len());
}

impl<'a> Json<'a> {
    pub(crate) fn parse(text: &'a str) -> Result<Self> {
        Reader::read(text, false)
    }

    /// For a record that is to be written.
    pub(crate) fn parse_record(text: &'a str) -> Result<Self> {
        Reader::read(text, true)
    }

    /// For an Avro schema, in which Java allows comments.
    pub(crate) fn parse_with_comments(text: &str) -> Result<Json<'static>> {
        Ok(Json::parse(&blank_comments(text)?)?.to_static())
    }

    pub(crate) fn to_static(&self) -> Json<'static> {
        let own = |text: &str| Cow::Owned(text.to_owned());
        match self {
            Self::Null => Json::Null,
            Self::Bool(value) => Json::Bool(*value),
            Self::Number(text) => Json::Number(own(text)),
            Self::String(text) => Json::String(own(text)),
            Self::Array(items) => Json::Array(items.iter().map(Self::to_static).collect()),
            Self::Object(members) => {
                let member = |(name, value): &Member<'_>| (own(name), value.to_static());
                Json::Object(members.iter().map(member).collect())
            }
        }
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
            Self::String(text) if matches!(&**text, "NaN" | "Infinity" | "-Infinity") => {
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
            .binary_search_by(|(other, _)| (**other).cmp(name))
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
            Self::String(text) => (**text).into(),
            Self::Array(items) => items.iter().map(Self::to_value).collect::<Result<_>>()?,
            Self::Object(members) => {
                let mut object = serde_json::Map::new();
                for (name, value) in members {
                    object.insert(
                        name.to_string(),
                        value.to_value().map_err(|why| why.at(name))?,
                    );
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
    let (first, spare) = parts.map_or_else(|| checked(text).map(|all| (all, "")), Ok)?;
    compact(first, &mut out)?;
    out.warn_of_spare_bytes(spare.trim_ascii().len());
    Ok(out)
}

/// Removes the spaces of valid JSON. Needless escapes go too, so that a search finds `é`.
pub(crate) fn compact(mut rest: &str, out: &mut Output) -> Result<()> {
    let (mut depth, mut unchanged) = (0, rest);
    while let Some((next, after)) = rest.split_at_checked(1) {
        match next.as_bytes() {
            b"\"" if take_plain_string(&mut rest).is_some() => continue,
            [b'"' | 0..=b' '] => {
                out.raw(unchanged.split_at(unchanged.len() - rest.len()).0)?;
                if next == "\"" {
                    out.value(take_string(&mut rest)?)?;
                }
                rest = rest.trim_ascii_start();
                unchanged = rest;
                continue;
            }
            b"[" | b"{" => depth = descend(depth)?,
            b"]" | b"}" => depth -= 1,
            _ => {}
        }
        rest = after;
    }
    out.raw(unchanged)
}
