//! Converts the records of one schema, whatever its format.

use std::fmt;

use crate::error::{Result, ensure, error};
use crate::json::{self, Json};
use crate::json_schema::Validator;
use crate::sources::{Format, Sources};
use crate::wire::{self, Frame, SchemaId};
use crate::{avro, protobuf};

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Decoded {
    /// One line. Its integers may have more digits than a double holds.
    pub json: String,
    pub format: Format,
    pub id: Option<SchemaId>,
}

/// What decoding needs of a schema.
pub(crate) enum Schema {
    Avro(avro::Schema),
    Protobuf(protobuf::Schema),
    Json,
}

impl Schema {
    pub(crate) fn compile(sources: &Sources, message: Option<&str>) -> Result<Self> {
        let format = sources.format;
        ensure!(
            message.is_none() || format == Format::Protobuf,
            "only Protobuf has message names, and this schema is {format}"
        );
        Ok(match format {
            Format::Avro => Self::Avro(avro::Schema::parse(sources)?),
            Format::Protobuf => Self::Protobuf(protobuf::Schema::parse(sources, message)?),
            Format::Json => Json::parse(&sources.root).map(|_| Self::Json)?,
        })
    }

    fn format(&self) -> Format {
        match self {
            Self::Avro(_) => Format::Avro,
            Self::Protobuf(_) => Format::Protobuf,
            Self::Json => Format::Json,
        }
    }

    pub(crate) fn memory_bytes(&self) -> usize {
        match self {
            Self::Avro(schema) => schema.memory_bytes,
            Self::Protobuf(schema) => schema.memory_bytes,
            Self::Json => 0,
        }
    }

    pub(crate) fn decode(&self, frame: Frame<'_>) -> Result<Decoded> {
        let Frame {
            id,
            mut indexes,
            mut payload,
        } = frame;
        let json = match self {
            Self::Avro(schema) => avro::decode(schema, payload, true)?,
            Self::Protobuf(schema) => {
                let indexes = protobuf::read_indexes(indexes.as_mut().unwrap_or(&mut payload))?;
                schema.decode(&indexes, payload)?
            }
            Self::Json => json::compact(wire::utf8(payload)?)?,
        };
        Ok(Decoded {
            json,
            format: self.format(),
            id: Some(id),
        })
    }

    fn decode_bare(&self, bytes: &[u8]) -> Result<Decoded> {
        let json = match self {
            Self::Avro(schema) => avro::decode(schema, bytes, false)?,
            Self::Protobuf(schema) => schema.decode(&[0], bytes)?,
            Self::Json => json::compact(wire::utf8(bytes)?)?,
        };
        Ok(Decoded {
            json,
            format: self.format(),
            id: None,
        })
    }
}

/// One schema, from a file or a registry.
pub struct Codec {
    schema: Schema,
    /// An error here prevents only encoding.
    validator: Result<Option<Validator>>,
    id: Option<u32>,
}

impl fmt::Debug for Codec {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Codec")
            .field("id", &self.id)
            .finish_non_exhaustive()
    }
}

impl Codec {
    pub(crate) fn new(sources: &Sources, message: Option<&str>) -> Result<Self> {
        let schema = Schema::compile(sources, message)?;
        let validator = (sources.format == Format::Json).then(|| Validator::new(sources));
        Ok(Self {
            schema,
            validator: validator.transpose(),
            id: None,
        })
    }

    /// Makes [`Self::encode`] write the wire format with this schema id.
    #[must_use]
    pub fn with_id(self, id: u32) -> Self {
        Self {
            id: Some(id),
            ..self
        }
    }

    pub fn format(&self) -> Format {
        self.schema.format()
    }

    /// Decodes a record that may or may not start with a schema id.
    pub fn decode(&self, bytes: &[u8]) -> Result<Decoded> {
        let Some(frame) = Frame::parse(bytes, None) else {
            return self.schema.decode_bare(bytes);
        };
        let framed = self.schema.decode(frame);
        if self.id.map(SchemaId::Number) == Some(frame.id) {
            return framed;
        }
        // A bare Avro record can start with a zero byte too. Real ids are small.
        match self.schema.decode_bare(bytes) {
            Ok(_) if framed.is_ok() && bytes.starts_with(&[0, 0]) => Err(error!(
                "the record fits the schema both with and without a leading schema id"
            )),
            bare => bare.or(framed),
        }
    }

    pub fn encode(&self, json: &[u8]) -> Result<Vec<u8>> {
        let text = wire::utf8(json)?;
        let (value, is_framed) = (Json::parse(text)?, self.id.is_some());
        if let Some(validator) = self.validator.as_ref().map_err(Clone::clone)? {
            validator.check(&value.to_value()?)?;
        }
        let body = match &self.schema {
            Schema::Avro(schema) => avro::encode(schema, &value, is_framed)?,
            Schema::Protobuf(schema) => schema.encode(&value, is_framed)?,
            Schema::Json => json::compact(text)?.into_bytes(),
        };
        Ok(match self.id {
            Some(id) => [[0].as_slice(), &id.to_be_bytes(), &body].concat(),
            None => body,
        })
    }
}
