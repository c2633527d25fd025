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
    /// Those of the root, if it is a named type.
    pub(crate) aliases: Vec<String>,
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
    Uuid,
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
    pub(super) default: Option<Json<'static>>,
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
            Self::String | Self::Uuid => "string",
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
        let json = Json::parse_with_comments(&sources.root)?;
        let root = parser.parse(&json, "")?;
        for (name, text) in &sources.references {
            let parsed = Json::parse_with_comments(text).and_then(|json| parser.parse(&json, ""));
            parsed.map_err(|why| why.context(name))?;
        }
        let aliases = list(&json, "aliases").unwrap_or_default().iter();
        let mut schema = Self {
            root,
            named: parser.named,
            aliases: aliases.flat_map(name).collect(),
            memory_bytes: 0,
        };
        schema.drop_unused()?;
        Ok(schema)
    }

    /// Keeps the types that a record can hold, and estimates their memory. Many schemas may refer to one large other.
    fn drop_unused(&mut self) -> Result<()> {
        let text_bytes = |text: &String| 64 + text.len();
        let (mut pending, mut used) = (vec![&self.root], BTreeSet::new());
        let mut memory_bytes: usize = self.aliases.iter().map(text_bytes).sum();
        while let Some(kind) = pending.pop() {
            memory_bytes += 128 + kind.name().len();
            match kind {
                Type::Array(item) | Type::Map(item) => pending.push(item),
                Type::Union(branches) => pending.extend(branches),
                Type::Named(name) => {
                    let (name, named) = self.entry(name)?;
                    if !used.insert(name.clone()) {
                        continue;
                    }
                    memory_bytes += 128 + text_bytes(name);
                    match named {
                        Named::Record(fields) => {
                            for field in fields {
                                let default_bytes =
                                    field.default.as_ref().map_or(0, Json::memory_bytes);
                                memory_bytes += text_bytes(&field.name) + default_bytes;
                                pending.push(&field.kind);
                            }
                        }
                        Named::Enum(symbols) => {
                            memory_bytes += symbols.iter().map(text_bytes).sum::<usize>();
                        }
                        Named::Fixed(..) => {}
                    }
                }
                _ => {}
            }
        }
        self.named.retain(|name, _| used.contains(name));
        self.memory_bytes = memory_bytes;
        Ok(())
    }

    /// That of the root, if it is a named type.
    pub(crate) fn name(&self) -> Option<&str> {
        matches!(self.root, Type::Named(_)).then(|| self.root.name())
    }

    /// That of the root, or those of its branches.
    pub(crate) fn names(&self) -> impl Iterator<Item = &str> {
        let kinds = match &self.root {
            Type::Union(branches) => branches.as_slice(),
            root => std::slice::from_ref(root),
        };
        let named = kinds.iter().filter(|kind| matches!(kind, Type::Named(_)));
        named.map(Type::name)
    }

    pub(super) fn named(&self, name: &str) -> Result<&Named> {
        Ok(self.entry(name)?.1)
    }

    /// As in Java, a name may also mean a type that has no namespace.
    fn entry(&self, name: &str) -> Result<(&String, &Named)> {
        let found = self.named.get_key_value(name);
        let found = found.or_else(|| self.named.get_key_value(name.rsplit_once('.')?.1));
        found.ok_or_else(|| error!("the type {name} is not defined"))
    }

    /// Confluent's serializers write a record of the type `bytes` without a length.
    pub(super) fn as_bytes(&self) -> Option<Binary> {
        match self.root {
            Type::Bytes(binary) => Some(binary),
            _ => None,
        }
    }
}

/// Recurses only as deep as the JSON, which is bounded.
#[derive(Default)]
struct Parser {
    named: BTreeMap<String, Named>,
    memory_bytes: usize,
}

impl Parser {
    fn parse(&mut self, json: &Json<'_>, namespace: &str) -> Result<Type> {
        let name = match json {
            Json::String(name) => name,
            Json::Array(branches) => return self.union(branches, namespace),
            _ => match required(json, "type")? {
                Json::String(name) => name,
                inner => return self.parse(inner, namespace),
            },
        };
        Ok(match &**name {
            "null" => Type::Null,
            "boolean" => Type::Boolean,
            "int" => Type::Int(Time::of(json)),
            "long" => Type::Long(Time::of(json)),
            "float" => Type::Float,
            "double" => Type::Double,
            "bytes" => Type::Bytes(Binary::of(json, None)),
            "string" if json.text("logicalType") == Some("uuid") => Type::Uuid,
            "string" => Type::String,
            _ if json.as_str().is_some() => self.mention(name, namespace)?,
            "array" => Type::Array(self.parse(required(json, "items")?, namespace)?.into()),
            "map" => Type::Map(self.parse(required(json, "values")?, namespace)?.into()),
            "record" | "error" | "enum" | "fixed" => self.define(name, json, namespace)?,
            _ => self.mention(name, namespace)?,
        })
    }

    fn union(&mut self, list: &[Json<'_>], namespace: &str) -> Result<Type> {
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
        Ok(Type::Named(full.to_owned()))
    }

    fn define(&mut self, kind: &str, json: &Json<'_>, namespace: &str) -> Result<Type> {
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

    fn fields(&mut self, list: &[Json<'_>], namespace: &str) -> Result<Vec<Field>> {
        let mut fields = Vec::with_capacity(list.len());
        for json in list {
            let name = name(required(json, "name")?)?;
            let kind = required(json, "type").and_then(|kind| self.parse(kind, namespace));
            let kind = kind.map_err(|why| why.at(&name))?;
            fields.push(Field {
                name,
                kind,
                default: json.get("default").map(Json::to_static),
            });
        }
        check_distinct(fields.iter().map(|field| field.name.as_str()))?;
        Ok(fields)
    }
}

fn required<'a>(json: &'a Json<'a>, key: &str) -> Result<&'a Json<'a>> {
    json.get(key)
        .ok_or_else(|| error!("the Avro schema lacks \"{key}\""))
}

fn list<'a>(json: &'a Json<'a>, key: &str) -> Result<&'a [Json<'a>]> {
    match required(json, key)? {
        Json::Array(items) => Ok(items),
        other => Err(other.unexpected(&format!("an array of {key}"))),
    }
}

fn name(json: &Json<'_>) -> Result<String> {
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
