//! JSON whose numbers keep their digits. `serde_json::Value` rounds decimals, and misreads the last
//! bit of some doubles.

use std::collections::BTreeMap;

use serde::Deserialize;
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

fn read<'a, T: Deserialize<'a>>(text: &'a str) -> Result<T> {
    serde_json::from_str(text).map_err(|why| error!("invalid JSON: {why}"))
}

impl Json {
    pub(crate) fn parse(text: &str) -> Result<Self> {
        Self::from_raw(read(text)?, 0)
    }

    fn from_raw(raw: &RawValue, depth: usize) -> Result<Self> {
        let text = raw.get();
        Ok(match text.as_bytes().first() {
            Some(b'n') => Self::Null,
            Some(b't' | b'f') => Self::Bool(text == "true"),
            Some(b'"') => Self::String(read(text)?),
            Some(b'[') => {
                let (depth, raw) = (descend(depth)?, read::<Vec<&RawValue>>(text)?);
                let mut items = Vec::with_capacity(raw.len());
                for item in raw {
                    items.push(Self::from_raw(item, depth)?);
                }
                Self::Array(items)
            }
            Some(b'{') => {
                let (depth, raw) = (descend(depth)?, read::<BTreeMap<String, &RawValue>>(text)?);
                let mut members = Vec::with_capacity(raw.len());
                for (name, value) in raw {
                    members.push((name, Self::from_raw(value, depth)?));
                }
                Self::Object(members)
            }
            _ => Self::Number(text.to_owned()),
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
    let mut rest = read::<&RawValue>(text)?.get();
    let (mut out, mut depth) = (Output::default(), 0);
    while let Some((next, after)) = rest.trim_ascii_start().split_at_checked(1) {
        match next {
            "\"" => {
                let mut strings = serde_json::Deserializer::from_str(rest).into_iter::<String>();
                let string = strings.next().transpose();
                out.value(string.map_err(|why| error!("invalid JSON: {why}"))?)?;
                rest = rest.get(strings.byte_offset()..).unwrap_or_default();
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
