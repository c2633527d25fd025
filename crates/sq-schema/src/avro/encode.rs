//! Encodes JSON as an Avro record.

use sq_util::words::counted;
use uuid::Uuid;

use super::logical::{Binary, Time};
use super::schema::{Field, Named, Schema, Type, is_tagged};
use crate::error::{Result, ensure, error};
use crate::json::Json;
use crate::limits::{MAX_DECODED_BYTES, USUAL_BYTES, descend};
use crate::output::too_large;
use crate::wire::{put_count, put_long};

/// Nested defaults, and trying the branches of nested unions, can take exponential time.
const MAX_STEPS: usize = 2 * MAX_DECODED_BYTES;
/// A branch that does not fit also builds an error.
const FAILED_BRANCH_STEPS: usize = 128;

/// `message` is one of the schema's names, and selects a branch of a union.
pub(crate) fn encode(
    schema: &Schema,
    mut json: Json<'_>,
    message: Option<&str>,
    is_framed: bool,
) -> Result<Vec<u8>> {
    if let Some(binary) = schema.as_bytes().filter(|_| is_framed) {
        return binary.parse(&json, None);
    }
    if let (Type::Union(branches), Some(name)) = (&schema.root, message)
        && is_tagged(branches)
        && !matches!(&json, Json::Object(members) if members.len() == 1 && json.get(name).is_some())
    {
        json = Json::Object(vec![(name.to_owned().into(), json)]);
    }
    let mut encoder = Encoder {
        schema,
        out: Vec::with_capacity(USUAL_BYTES),
        steps: 0,
        in_default: false,
    };
    encoder.value(&schema.root, &json, 0)?;
    Ok(encoder.out)
}

struct Encoder<'a> {
    schema: &'a Schema,
    out: Vec<u8>,
    steps: usize,
    /// A default has its bytes as Latin-1, and never names a branch.
    in_default: bool,
}

impl Encoder<'_> {
    fn value(&mut self, kind: &Type, json: &Json<'_>, depth: usize) -> Result<()> {
        self.steps += 1;
        match (kind, json) {
            (Type::Array(item), Json::Array(items)) => {
                self.block(item, items.iter().map(|json| (None, json)), depth)
            }
            (Type::Map(item), Json::Object(members)) => self.block(
                item,
                members.iter().map(|(key, json)| (Some(&**key), json)),
                depth,
            ),
            (Type::Union(branches), _) => self.union(branches, json, depth),
            (Type::Named(name), _) => match self.schema.named(name)? {
                Named::Record(fields) => self.record(fields, json, descend(depth)?),
                Named::Enum(symbols) => self.symbol(symbols, json),
                Named::Fixed(size, binary) => self.binary(*binary, json, Some(*size)),
            },
            _ => self.primitive(kind, json),
        }?;
        self.check_limits()
    }

    fn check_limits(&self) -> Result<()> {
        if self.out.len() > MAX_DECODED_BYTES {
            return Err(too_large());
        }
        ensure!(
            self.steps <= MAX_STEPS,
            "the record takes too many steps to encode; write its unions as {{\"TYPE\": value}}"
        );
        Ok(())
    }

    fn primitive(&mut self, kind: &Type, json: &Json<'_>) -> Result<()> {
        match (kind, json) {
            (Type::Null, Json::Null) => {}
            (Type::Boolean, Json::Bool(value)) => self.out.push(u8::from(*value)),
            (Type::Int(time) | Type::Long(time), _) => {
                put_long(integer(kind, *time, json)?, &mut self.out);
            }
            (Type::Float, _) if let Some(value) = json.as_float::<f32>() => {
                self.out.extend(value.to_le_bytes());
            }
            (Type::Double, _) if let Some(value) = json.as_float::<f64>() => {
                self.out.extend(value.to_le_bytes());
            }
            (Type::Bytes(binary), _) => self.binary(*binary, json, None)?,
            (Type::String, Json::String(text)) => self.string(text),
            // Java reads only the form with hyphens.
            (Type::Uuid, Json::String(text))
                if text.len() == 36 && Uuid::try_parse(text).is_ok() =>
            {
                self.string(text);
            }
            (Type::Uuid, _) => return Err(json.unexpected("a UUID with its hyphens")),
            _ => return Err(json.unexpected(kind.name())),
        }
        Ok(())
    }

    fn string(&mut self, text: &str) {
        put_count(text.len(), &mut self.out);
        self.out.extend(text.as_bytes());
    }

    fn binary(&mut self, binary: Binary, json: &Json<'_>, size: Option<usize>) -> Result<()> {
        let bytes = match json {
            Json::String(text) if self.in_default => {
                let bytes: Result<Vec<_>, _> = text.chars().map(u8::try_from).collect();
                bytes.map_err(|_| json.unexpected("a default in Latin-1"))?
            }
            _ => binary.parse(json, size)?,
        };
        match size {
            Some(size) => ensure!(
                bytes.len() == size,
                "expected {}, found {}",
                counted(size, "byte"),
                bytes.len()
            ),
            None => put_count(bytes.len(), &mut self.out),
        }
        self.out.extend(bytes);
        Ok(())
    }

    fn symbol(&mut self, symbols: &[String], json: &Json<'_>) -> Result<()> {
        let index = symbols
            .iter()
            .position(|symbol| json.as_str() == Some(symbol));
        let index =
            index.ok_or_else(|| json.unexpected(&one_of(symbols.iter().map(String::as_str))))?;
        put_count(index, &mut self.out);
        Ok(())
    }

    fn block<'j>(
        &mut self,
        kind: &Type,
        items: impl ExactSizeIterator<Item = (Option<&'j str>, &'j Json<'j>)>,
        depth: usize,
    ) -> Result<()> {
        let (depth, count) = (descend(depth)?, items.len());
        if count > 0 {
            put_count(count, &mut self.out);
        }
        for (index, (key, json)) in items.enumerate() {
            if let Some(key) = key {
                self.string(key);
            }
            self.value(kind, json, depth)
                .map_err(|why| why.at(key.unwrap_or(&index.to_string())))?;
        }
        self.out.push(0);
        Ok(())
    }

    fn record(&mut self, fields: &[Field], json: &Json<'_>, depth: usize) -> Result<()> {
        let Json::Object(members) = json else {
            return Err(json.unexpected("an object"));
        };
        let known = fields
            .iter()
            .filter(|field| json.get(&field.name).is_some())
            .count();
        if known < members.len()
            && let Some((name, _)) = members
                .iter()
                .find(|(name, _)| fields.iter().all(|field| field.name != *name))
        {
            return Err(error!("the schema has no such field").at(name));
        }
        for field in fields {
            let (given, outer) = (json.get(&field.name), self.in_default);
            self.in_default |= given.is_none();
            let result = match given.or(field.default.as_ref()) {
                Some(json) => self.value(&field.kind, json, depth),
                None => Err(error!("it is missing and has no default")),
            };
            self.in_default = outer;
            result.map_err(|why| why.at(&field.name))?;
        }
        Ok(())
    }

    /// Ranks the branches that would round a number, or take text for base64, after the others.
    fn loss(&self, kind: &Type) -> u8 {
        match kind {
            Type::Double | Type::Bytes(_) => 1,
            Type::Named(name) => matches!(self.schema.named(name), Ok(Named::Fixed(..))).into(),
            Type::Float => 2,
            _ => 0,
        }
    }

    /// Accepts both `{"TYPE": value}` and a plain value, which takes the branch that fits best.
    fn union(&mut self, branches: &[Type], json: &Json<'_>, depth: usize) -> Result<()> {
        let all = branches.iter().enumerate();
        let may_be_tag =
            !self.in_default && matches!(json, Json::Object(members) if members.len() == 1);
        let named = all
            .clone()
            .filter(|_| may_be_tag)
            .find_map(|(index, kind)| Some((index, kind, json.get(kind.name())?)));
        let plain =
            all.filter(|(_, kind)| matches!(kind, Type::Null) == matches!(json, Json::Null));
        let mut plain: Vec<_> = plain.map(|(index, kind)| (index, kind, json)).collect();
        if !self.in_default {
            plain.sort_by_key(|(_, kind, _)| self.loss(kind));
        }
        // The form that decoding prints comes first, so that it keeps its meaning.
        let (before, after) = if is_tagged(branches) {
            (named, None)
        } else {
            (None, named)
        };
        let (start, mut failure) = (self.out.len(), None);
        for (index, kind, value) in before.into_iter().chain(plain).chain(after) {
            put_count(index, &mut self.out);
            let Err(why) = self.value(kind, value, depth) else {
                let is_decided = self.in_default || !std::ptr::eq(value, json);
                let later = branches.iter().skip(index + 1).filter(|_| !is_decided);
                return self.refuse_twins(kind, later, json, depth);
            };
            self.steps += FAILED_BRANCH_STEPS;
            self.check_limits()?;
            self.out.truncate(start);
            failure.get_or_insert(why);
        }
        let failure = failure.filter(|_| named.is_some() || !is_tagged(branches));
        Err(failure.unwrap_or_else(|| json.unexpected(&one_of(branches.iter().map(Type::name)))))
    }

    /// Fails if a later record or enum fits as well as `kind` does, because only their names tell them apart.
    fn refuse_twins<'t>(
        &mut self,
        kind: &Type,
        later: impl Iterator<Item = &'t Type>,
        json: &Json<'_>,
        depth: usize,
    ) -> Result<()> {
        let schema = self.schema;
        let field_count = |kind: &Type| match kind {
            Type::Named(name) => match schema.named(name) {
                Ok(Named::Record(fields)) => Some(fields.len()),
                Ok(Named::Enum(_)) => Some(0),
                _ => None,
            },
            _ => None,
        };
        let Some(own) = field_count(kind) else {
            return Ok(());
        };
        let end = self.out.len();
        for other in later.filter(|other| field_count(other).is_some_and(|count| count <= own)) {
            let fits = self.value(other, json, depth).is_ok();
            self.out.truncate(end);
            ensure!(
                !fits,
                "it fits both {} and {}; write it as {{\"TYPE\": value}}",
                kind.name(),
                other.name()
            );
            self.steps += FAILED_BRANCH_STEPS;
            self.check_limits()?;
        }
        Ok(())
    }
}

fn one_of<'a>(mut names: impl Iterator<Item = &'a str>) -> String {
    let mut listed: Vec<_> = names.by_ref().take(10).collect();
    listed.extend(names.next().map(|_| "..."));
    format!("one of {}", listed.join(", "))
}

fn integer(kind: &Type, time: Option<Time>, json: &Json<'_>) -> Result<i64> {
    let value = match (json, time) {
        (Json::Number(text), _) => text.parse().ok(),
        (Json::String(text), Some(time)) => time.parse(text),
        _ => None,
    };
    let value =
        value.filter(|value| matches!(kind, Type::Long(_)) || i32::try_from(*value).is_ok());
    value.ok_or_else(|| match time.and_then(|time| time.format(0)) {
        Some(example) => json.unexpected(&format!("{} or text like \"{example}\"", kind.name())),
        None => json.unexpected(kind.name()),
    })
}
