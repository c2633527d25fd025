//! JSON whose numbers keep their digits. `serde_json::Value` rounds decimals, and misreads the last
//! bit of some doubles.

use std::collections::BTreeMap;

use serde_json::Value;
use serde_json::value::RawValue;
use sq_util::quote::quote;

use crate::error::{Error, Result, error};
use crate::limits::descend;
use crate::output::Output;

#[derive(Clone)]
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

impl Json {
    pub(crate) fn parse(text: &str) -> Result<Self> {
        Self::take(&mut checked(text)?, 0)
    }

    fn take(rest: &mut &str, depth: usize) -> Result<Self> {
        if take_bracket(rest, '[') {
            let (depth, mut items) = (descend(depth)?, Vec::new());
            while !take_bracket(rest, ']') {
                items.push(Self::take(rest, depth)?);
            }
            items.shrink_to_fit();
            return Ok(Self::Array(items));
        }
        if take_bracket(rest, '{') {
            let (depth, mut members) = (descend(depth)?, BTreeMap::new());
            while !take_bracket(rest, '}') {
                members.insert(take_string(rest)?, Self::take(rest, depth)?);
            }
            let mut sorted = Vec::with_capacity(members.len());
            sorted.extend(members);
            return Ok(Self::Object(sorted));
        }
        if rest.starts_with('"') {
            return take_string(rest).map(Self::String);
        }
        let (word, after) = rest.split_at(rest.find([',', ']', '}']).unwrap_or(rest.len()));
        *rest = after;
        Ok(match word.trim_end() {
            "null" => Self::Null,
            "true" => Self::Bool(true),
            "false" => Self::Bool(false),
            number => Self::Number(number.to_owned()),
        })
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

/// Checks `text` and removes its spaces. Needless escapes go too, so that a search finds `é`.
pub(crate) fn compact(text: &str) -> Result<String> {
    let mut rest = checked(text)?;
    let (mut out, mut depth) = (Output::default(), 0);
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
    out.finish()
}
