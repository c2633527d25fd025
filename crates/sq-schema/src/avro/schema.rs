//! Parses Avro schemas.

use std::collections::{BTreeMap, BTreeSet};

use super::logical::{Binary, Time};
use crate::error::{Result, ensure, error};
use crate::json::Json;
use crate::limits::{charge, check_name};
use crate::sources::Sources;

pub(crate) struct Schema {
    pub(super) root: Type,
    named: BTreeMap<String, Named>,
    pub(crate) memory_bytes: usize,
}

pub(super) enum Type {
    Null,
    Boolean,
    Int(Option<Time>),
    Long(Option<Time>),
    Float,
    Double,
    Bytes(Binary),
    String,
    Array(Box<Type>),
    Map(Box<Type>),
    Union(Vec<Type>),
    /// By full name, so that types can be recursive.
    Named(String),
}

pub(super) enum Named {
    Record(Vec<Field>),
    Enum(Vec<String>),
    Fixed(usize, Binary),
}

pub(super) struct Field {
    pub(super) name: String,
    pub(super) kind: Type,
    pub(super) default: Option<Json>,
}

impl Type {
    /// Identifies a branch of a union.
    pub(super) fn name(&self) -> &str {
        match self {
            Self::Null => "null",
            Self::Boolean => "boolean",
            Self::Int(_) => "int",
            Self::Long(_) => "long",
            Self::Float => "float",
            Self::Double => "double",
            Self::Bytes(_) => "bytes",
            Self::String => "string",
            Self::Array(_) => "array",
            Self::Map(_) => "map",
            Self::Union(_) => "union",
            Self::Named(name) => name,
        }
    }
}

/// Whether a value alone may not tell its branch, so that the JSON must name it.
pub(super) fn is_tagged(branches: &[Type]) -> bool {
    !matches!(branches, [_] | [Type::Null, _] | [_, Type::Null])
}

impl Schema {
    pub(crate) fn parse(sources: &Sources) -> Result<Self> {
        let mut parser = Parser::default();
        // A default of many small values grows the most.
        charge(&mut parser.memory_bytes, 20 * sources.text_bytes())?;
        let root = parser.document(&sources.root)?;
        for (name, text) in &sources.references {
            parser.document(text).map_err(|why| why.context(name))?;
        }
        let Parser {
            named,
            used,
            memory_bytes,
        } = parser;
        let schema = Self {
            root,
            named,
            memory_bytes,
        };
        for name in used {
            schema.named(&name)?;
        }
        Ok(schema)
    }

    /// As in Java, a name may also mean a type that has no namespace.
    pub(super) fn named(&self, name: &str) -> Result<&Named> {
        let found = self
            .named
            .get(name)
            .or_else(|| self.named.get(name.rsplit_once('.')?.1));
        found.ok_or_else(|| error!("the type {name} is not defined"))
    }

    /// Confluent's serializers write such a record without a length.
    pub(super) fn is_bytes(&self) -> bool {
        matches!(self.root, Type::Bytes(Binary::Plain))
    }
}

/// Recurses only as deep as the JSON, which is bounded.
#[derive(Default)]
struct Parser {
    named: BTreeMap<String, Named>,
    used: BTreeSet<String>,
    memory_bytes: usize,
}

impl Parser {
    fn document(&mut self, text: &str) -> Result<Type> {
        self.parse(&Json::parse(text)?, "")
    }

    fn parse(&mut self, json: &Json, namespace: &str) -> Result<Type> {
        let name = match json {
            Json::String(name) => name,
            Json::Array(branches) => return self.union(branches, namespace),
            _ => match required(json, "type")? {
                Json::String(name) => name,
                inner => return self.parse(inner, namespace),
            },
        };
        Ok(match name.as_str() {
            "null" => Type::Null,
            "boolean" => Type::Boolean,
            "int" => Type::Int(Time::of(json)),
            "long" => Type::Long(Time::of(json)),
            "float" => Type::Float,
            "double" => Type::Double,
            "bytes" => Type::Bytes(Binary::of(json, None)),
            "string" => Type::String,
            _ if json.as_str().is_some() => self.mention(name, namespace)?,
            "array" => Type::Array(self.parse(required(json, "items")?, namespace)?.into()),
            "map" => Type::Map(self.parse(required(json, "values")?, namespace)?.into()),
            "record" | "error" | "enum" | "fixed" => self.define(name, json, namespace)?,
            _ => self.mention(name, namespace)?,
        })
    }

    fn union(&mut self, list: &[Json], namespace: &str) -> Result<Type> {
        let mut branches = Vec::with_capacity(list.len());
        for json in list {
            let branch = self.parse(json, namespace)?;
            ensure!(
                !matches!(branch, Type::Union(_)),
                "a union contains another union"
            );
            branches.push(branch);
        }
        check_distinct(branches.iter().map(Type::name))?;
        Ok(Type::Union(branches))
    }

    fn mention(&mut self, name: &str, namespace: &str) -> Result<Type> {
        let full = if name.contains('.') {
            name.to_owned()
        } else {
            format!("{namespace}.{name}")
        };
        let full = full.trim_start_matches('.');
        charge(&mut self.memory_bytes, 3 * check_name(full.len())?)?;
        self.used.insert(full.to_owned());
        Ok(Type::Named(full.to_owned()))
    }

    fn define(&mut self, kind: &str, json: &Json, namespace: &str) -> Result<Type> {
        let own = self.mention(
            &name(required(json, "name")?)?,
            json.text("namespace").unwrap_or(namespace),
        )?;
        let (namespace, _) = own.name().rsplit_once('.').unwrap_or_default();
        let definition = match kind {
            "enum" => Named::Enum(
                list(json, "symbols")?
                    .iter()
                    .map(name)
                    .collect::<Result<_>>()?,
            ),
            "fixed" => match required(json, "size")? {
                Json::Number(size) if let Ok(size) = size.parse() => {
                    Named::Fixed(size, Binary::of(json, Some(size)))
                }
                other => return Err(other.unexpected("a size")),
            },
            _ => Named::Record(self.fields(list(json, "fields")?, namespace)?),
        };
        // References may repeat a type.
        self.named
            .entry(own.name().to_owned())
            .or_insert(definition);
        Ok(own)
    }

    fn fields(&mut self, list: &[Json], namespace: &str) -> Result<Vec<Field>> {
        let mut fields = Vec::with_capacity(list.len());
        for json in list {
            let name = name(required(json, "name")?)?;
            let kind = required(json, "type").and_then(|kind| self.parse(kind, namespace));
            let kind = kind.map_err(|why| why.at(&name))?;
            fields.push(Field {
                name,
                kind,
                default: json.get("default").cloned(),
            });
        }
        check_distinct(fields.iter().map(|field| field.name.as_str()))?;
        Ok(fields)
    }
}

fn required<'a>(json: &'a Json, key: &str) -> Result<&'a Json> {
    json.get(key)
        .ok_or_else(|| error!("the Avro schema lacks \"{key}\""))
}

fn list<'a>(json: &'a Json, key: &str) -> Result<&'a [Json]> {
    match required(json, key)? {
        Json::Array(items) => Ok(items),
        other => Err(other.unexpected(&format!("an array of {key}"))),
    }
}

fn name(json: &Json) -> Result<String> {
    let name = json.as_str().ok_or_else(|| json.unexpected("a name"))?;
    check_name(name.len())?;
    Ok(name.to_owned())
}

fn check_distinct<'a>(names: impl Iterator<Item = &'a str>) -> Result<()> {
    let mut seen = BTreeSet::new();
    for name in names {
        ensure!(seen.insert(name), "{name} is listed twice");
    }
    Ok(())
}
