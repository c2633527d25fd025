//! A compiled schema of any format, and the names of its messages.
//!
//! A message is a Protobuf message, a named type at the top of an Avro schema, or a JSON Schema with a title.

use crate::error::{Error, Result, error};
use crate::json::{self, Json};
use crate::limits::MAX_NAME_BYTES;
use crate::output::Output;
use crate::sources::{Format, Sources};
use crate::wire::{Frame, SchemaId};
use crate::{avro, protobuf};

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Decoded {
    /// One line. Its integers may have more digits than a double holds.
    pub json: String,
    pub format: Format,
    pub id: Option<SchemaId>,
    /// The full name of the record's type.
    pub message: Option<String>,
    /// Why the JSON may not be what the writer meant, or may not encode to the same record.
    pub warning: Option<Error>,
}

impl Decoded {
    pub(crate) fn is_exact(&self) -> bool {
        self.warning.is_none()
    }

    pub(crate) fn doubted(mut self, reason: &str) -> Self {
        self.warning.get_or_insert_with(|| Error::new(reason));
        self
    }
}

/// What decoding needs of a schema.
pub(crate) enum Schema {
    Avro(avro::Schema),
    Protobuf(protobuf::Schema),
    Json { title: Option<String> },
}

impl Schema {
    pub(crate) fn compile(sources: &Sources, message: Option<&str>) -> Result<Self> {
        Ok(match sources.format {
            Format::Avro => Self::Avro(avro::Schema::parse(sources)?),
            Format::Protobuf => Self::Protobuf(protobuf::Schema::parse(sources, message)?),
            Format::Json => Self::json(Some(&Json::parse(&sources.root)?)),
        })
    }

    pub(crate) fn json(schema: Option<&Json<'_>>) -> Self {
        let title = schema.and_then(|schema| schema.text("title"));
        let title = title.filter(|title| title.len() <= MAX_NAME_BYTES);
        Self::Json {
            title: title.map(str::to_owned),
        }
    }

    pub(crate) fn format(&self) -> Format {
        match self {
            Self::Avro(_) => Format::Avro,
            Self::Protobuf(_) => Format::Protobuf,
            Self::Json { .. } => Format::Json,
        }
    }

    pub(crate) fn memory_bytes(&self) -> usize {
        match self {
            Self::Avro(schema) => schema.memory_bytes,
            Self::Protobuf(schema) => schema.memory_bytes,
            Self::Json { .. } => 0,
        }
    }

    /// The full names of the outermost messages.
    pub(crate) fn names(&self) -> Vec<String> {
        match self {
            Self::Avro(schema) => schema.names().map(str::to_owned).collect(),
            Self::Protobuf(schema) => schema.names(),
            Self::Json { title } => title.iter().cloned().collect(),
        }
    }

    /// The full name of a message. `name` may leave out the package or the namespace.
    pub(crate) fn find(&self, name: &str) -> Option<String> {
        if let Self::Protobuf(schema) = self {
            return Some(schema.find(name)?.full_name().to_owned());
        }
        let mut names = self.names().into_iter();
        names.find(|own| own == name).or_else(|| self.only(name))
    }

    /// As in Avro's schema resolution, a message may have moved to another namespace, or have an alias.
    pub(crate) fn counterpart(&self, origin: &str) -> Option<String> {
        let name = unqualified(origin);
        let found = self.find(origin).or_else(|| self.only(name));
        found.or_else(|| match self {
            Self::Avro(schema)
                if schema
                    .aliases
                    .iter()
                    .any(|alias| unqualified(alias) == name) =>
            {
                self.names().pop()
            }
            _ => None,
        })
    }

    /// The one outermost message with this unqualified name.
    fn only(&self, name: &str) -> Option<String> {
        let mut names = self.names();
        names.retain(|own| unqualified(own) == name);
        names.pop().filter(|_| names.is_empty())
    }

    pub(crate) fn lacks(&self, name: &str) -> Error {
        match self.names().as_slice() {
            [] => error!("there is no message {name}; the schema names none"),
            names => error!(
                "there is no message {name}; the schema has {}",
                names.join(", ")
            ),
        }
    }

    /// The record without its schema id.
    pub(crate) fn encode(
        &self,
        (text, value): (&str, Json<'_>),
        message: Option<&str>,
        is_framed: bool,
    ) -> Result<Vec<u8>> {
        match self {
            Self::Avro(schema) => avro::encode(schema, value, message, is_framed),
            Self::Protobuf(schema) => schema.encode(value, message, is_framed),
            Self::Json { .. } => {
                let mut out = Output::default();
                json::compact(text, &mut out)?;
                Ok(out.finish()?.into_bytes())
            }
        }
    }

    /// Whether the JSON of `bytes` encodes to them again. Spaces, the order of fields and much else can differ.
    pub(crate) fn encodes_back(&self, decoded: &Decoded, bytes: &[u8]) -> bool {
        let body = Json::parse_record(&decoded.json).and_then(|value| {
            let message = decoded.message.as_deref();
            self.encode((&decoded.json, value), message, decoded.id.is_some())
        });
        let prefix = body.ok().and_then(|body| bytes.strip_suffix(&*body));
        matches!(prefix, Some([] | [0, _, _, _, _]))
    }

    pub(crate) fn decode(&self, frame: Option<Frame<'_>>, payload: &[u8]) -> Result<Decoded> {
        let (mut out, message) = match self {
            Self::Avro(schema) => (
                avro::decode(schema, payload, frame.is_some())?,
                schema.name().map(str::to_owned),
            ),
            Self::Protobuf(schema) => {
                let (out, kind) = schema.decode(frame, payload)?;
                (out, Some(kind.full_name().to_owned()))
            }
            Self::Json { title } => (json::decode(payload)?, title.clone()),
        };
        Ok(Decoded {
            warning: out.doubt.take(),
            json: out.finish()?,
            format: self.format(),
            id: frame.map(|frame| frame.id),
            message,
        })
    }
}

fn unqualified(name: &str) -> &str {
    name.rsplit('.').next().unwrap_or(name)
}
