//! Converts the records of one schema, whatever its format.

use std::fmt;

use crate::error::{Result, ensure};
use crate::json::Json;
use crate::json_schema::Validator;
use crate::schema::{Decoded, Schema};
use crate::sources::{Format, Sources};
use crate::wire::{self, Frame, SchemaId};

/// One schema, from a file or a registry.
pub struct Codec {
    schema: Schema,
    /// An error here prevents only encoding.
    validator: Result<Option<Validator>>,
    id: Option<u32>,
    /// The full name of the message that the user has selected.
    chosen: Option<String>,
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
        let chosen = message.map(|name| schema.find(name).ok_or_else(|| schema.lacks(name)));
        Ok(Self {
            chosen: chosen.transpose()?,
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

    /// Decodes a record that may or may not name a schema. `id_header` is the value of its header, if any.
    pub fn decode(&self, bytes: &[u8], id_header: Option<&[u8]>) -> Result<Decoded> {
        let Some(frame) = Frame::parse(bytes, id_header) else {
            return self.decode_bare(bytes);
        };
        let framed = self.schema.decode(Some(frame), frame.payload);
        if frame.indexes.is_some() || self.id.map(SchemaId::Number) == Some(frame.id) {
            return framed;
        }
        // A bare Avro record can start with a zero byte too. Real ids are small.
        let is_small = bytes.starts_with(&[0, 0]);
        match (framed, self.schema.decode(None, bytes)) {
            (Ok(framed), Ok(bare)) if is_small && framed.is_exact() && bare.is_exact() => {
                Ok(framed.doubted("the record also fits the schema without a leading schema id"))
            }
            (_, Ok(bare)) if bare.is_exact() => Ok(bare),
            (framed, _) if is_small => framed,
            (Ok(framed), _) if framed.is_exact() => Ok(framed),
            (framed, bare) => bare.or(framed),
        }
    }

    fn decode_bare(&self, bytes: &[u8]) -> Result<Decoded> {
        let bare = self.schema.decode(None, bytes);
        if bare.as_ref().is_ok_and(Decoded::is_exact) {
            return bare;
        }
        if let Some(frame) = Frame::parse_wide(bytes)
            && let Ok(framed) = self.schema.decode(Some(frame), frame.payload)
        {
            return Ok(framed.doubted("the schema id has 8 bytes, as Apicurio writes it"));
        }
        // Text says more than the little of it that happens to fit.
        let is_plain = |c: char| c.is_whitespace() || !c.is_control();
        match bare {
            Ok(Decoded {
                warning: Some(why), ..
            }) if wire::utf8(bytes).is_ok_and(|text| text.chars().all(is_plain)) => {
                Err(why.context("it is text that does not fit the schema"))
            }
            other => other,
        }
    }

    /// Whether `decoded`, the result for `bytes`, encodes to them again.
    pub fn encodes_back(&self, decoded: &Decoded, bytes: &[u8]) -> bool {
        self.schema.encodes_back(decoded, bytes)
    }

    /// Whether `bytes` decode to `json`, and have no other schema id than this codec would write.
    pub fn shows(&self, bytes: &[u8], id_header: Option<&[u8]>, json: &str) -> bool {
        self.decode(bytes, id_header).is_ok_and(|decoded| {
            let is_foreign = matches!((decoded.id, self.id), (Some(SchemaId::Number(id)), Some(own)) if id != own);
            !is_foreign && Json::parse(&decoded.json) == Json::parse(json)
        })
    }

    /// The schema id that a record names, if this codec would write another one.
    pub fn foreign_id(&self, bytes: &[u8], id_header: Option<&[u8]>) -> Option<u32> {
        match (Frame::parse(bytes, id_header)?.id, self.id?) {
            (SchemaId::Number(id), own) if id != own => Some(id),
            _ => None,
        }
    }

    /// The message to encode a record as, given the one that it was decoded as. `None` is the default.
    pub fn message_for(&self, origin: &str) -> Result<Option<String>> {
        match (self.schema.counterpart(origin), &self.chosen) {
            (Some(found), Some(chosen)) => {
                ensure!(
                    found == *chosen,
                    "its message is {origin}, but {chosen} is selected"
                );
                Ok(Some(found))
            }
            (None, None) if !self.schema.names().is_empty() => Err(self.schema.lacks(origin)),
            (found, _) => Ok(found),
        }
    }

    /// `message` is a result of [`Self::message_for`].
    pub fn encode(&self, json: &[u8], message: Option<&str>) -> Result<Vec<u8>> {
        let json = wire::utf8(json)?;
        let (value, is_framed) = (Json::parse_record(json)?, self.id.is_some());
        if let Some(validator) = self.validator.as_ref().map_err(Clone::clone)? {
            validator.check(&value.to_value()?)?;
        }
        let message = message.or(self.chosen.as_deref());
        let body = self.schema.encode((json, value), message, is_framed)?;
        Ok(match self.id {
            Some(id) => [[0].as_slice(), &id.to_be_bytes(), &body].concat(),
            None => body,
        })
    }
}
