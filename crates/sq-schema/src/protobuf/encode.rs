//! Encodes JSON as a Protobuf record. A `DynamicMessage` would take a hundred times the size of the JSON.

use std::collections::{BTreeMap, BTreeSet};
use std::str::FromStr;

use base64::Engine;
use base64::engine::{DecodePaddingMode, GeneralPurpose, GeneralPurposeConfig};
use prost::Message;
use prost::encoding::{WireType, encode_key, encode_varint};
use prost_reflect::{DynamicMessage, FieldDescriptor, Kind, MessageDescriptor};
use serde_json::Value;

use super::form::Form;
use super::names::declared;
use crate::error::{Error, Result, error};
use crate::json::{Json, Member, finite};
use crate::limits::{USUAL_BYTES, descend};
use crate::wire::put_long;

const BASE64: GeneralPurpose = GeneralPurpose::new(
    &base64::alphabet::STANDARD,
    GeneralPurposeConfig::new()
        .with_decode_allow_trailing_bits(true)
        .with_decode_padding_mode(DecodePaddingMode::Indifferent),
);

/// A field or an extension.
struct Slot {
    number: u32,
    kind: Kind,
    shape: Shape,
    is_group: bool,
    oneof: Option<i32>,
}

#[derive(PartialEq)]
enum Shape {
    /// Left out if it has the default.
    Implicit,
    Explicit,
    List,
    Packed,
    Map,
}

impl Slot {
    fn of(field: &FieldDescriptor) -> Self {
        let shape = match field {
            _ if field.is_map() => Shape::Map,
            _ if field.is_packed() => Shape::Packed,
            _ if field.is_list() => Shape::List,
            _ if field.supports_presence() => Shape::Explicit,
            _ => Shape::Implicit,
        };
        Self {
            number: field.number(),
            kind: field.kind(),
            shape,
            is_group: field.is_group(),
            oneof: field.field_descriptor_proto().oneof_index,
        }
    }

    /// A declared name comes before another field's JSON name, because decoding prints it.
    fn find(kind: &MessageDescriptor, name: &str) -> Option<Self> {
        let field = kind
            .get_field_by_name(name)
            .or_else(|| kind.fields().find(|field| declared(field.name()) == name))
            .or_else(|| kind.get_field_by_json_name(name));
        // Decoding prints an unknown field as `#NUMBER`.
        if let Some(field) = field.filter(|_| !name.starts_with('#')) {
            return Some(Self::of(&field));
        }
        let extension = kind.get_extension_by_json_name(name)?;
        let shape = match (extension.is_packed(), extension.is_list()) {
            (true, _) => Shape::Packed,
            (_, true) => Shape::List,
            _ => Shape::Explicit,
        };
        Some(Self {
            number: extension.number(),
            kind: extension.kind(),
            shape,
            is_group: extension.is_group(),
            oneof: None,
        })
    }

    /// Otherwise a null stands for an absent field.
    fn holds_null(&self) -> bool {
        self.shape != Shape::List
            && self.shape != Shape::Packed
            && match &self.kind {
                Kind::Message(kind) => Form::of(kind) == Form::Value,
                kind => is_null_value(kind),
            }
    }

    fn write(&self, json: &Json<'_>, depth: usize, out: &mut Vec<u8>) -> Result<()> {
        match (&self.shape, &self.kind, json) {
            (Shape::Implicit | Shape::Explicit, ..) => self.single(json, depth, out)?,
            (Shape::List | Shape::Packed, _, Json::Array(items)) => {
                let mut packed = Vec::new();
                for (index, item) in items.iter().enumerate() {
                    let written = match self.shape {
                        Shape::Packed => scalar(&self.kind, item, &mut packed),
                        _ => self.single(item, depth, out),
                    };
                    written.map_err(|why| why.at(index))?;
                }
                if !packed.is_empty() {
                    put_field(self.number, &packed, out);
                }
            }
            (Shape::Map, Kind::Message(kind), Json::Object(members)) => {
                for (key, value) in members {
                    let entry = map_entry(kind, key, value, depth).map_err(|why| why.at(key))?;
                    put_field(self.number, &entry, out);
                }
            }
            (Shape::Map, ..) => return Err(json.unexpected("an object")),
            _ => return Err(json.unexpected("an array")),
        }
        Ok(())
    }

    fn single(&self, json: &Json<'_>, depth: usize, out: &mut Vec<u8>) -> Result<()> {
        match &self.kind {
            Kind::Message(kind) if self.is_group => {
                encode_key(self.number, WireType::StartGroup, out);
                out.extend(message(kind, json, depth)?);
                encode_key(self.number, WireType::EndGroup, out);
            }
            Kind::Message(kind) => put_field(self.number, &message(kind, json, depth)?, out),
            kind => {
                let start = out.len();
                encode_key(self.number, kind.wire_type(), out);
                let key_end = out.len();
                scalar(kind, json, out)?;
                // Only a default consists of zeros.
                if self.shape == Shape::Implicit && out.iter().skip(key_end).all(|b| *b == 0) {
                    out.truncate(start);
                }
            }
        }
        Ok(())
    }
}

pub(super) fn message(kind: &MessageDescriptor, json: &Json<'_>, depth: usize) -> Result<Vec<u8>> {
    let depth = descend(depth)?;
    let only = match (Form::of(kind), json) {
        (Form::Object | Form::Empty, Json::Object(members)) => {
            return object(kind, members.iter(), depth);
        }
        (Form::Any, Json::Object(members)) => return any(kind, json, members, depth),
        (Form::Object | Form::Empty | Form::Any, _) => return Err(json.unexpected("an object")),
        (Form::Timestamp | Form::Duration | Form::FieldMask, _) => {
            let text = json.as_str().ok_or_else(|| json.unexpected("a string"))?;
            let parsed = DynamicMessage::deserialize(kind.clone(), Value::from(text));
            return Ok(parsed.map_err(Error::new)?.encode_to_vec());
        }
        (Form::Wrapper, _) | (Form::Value, Json::Null) => 1,
        (Form::Value, Json::Number(_)) => 2,
        (Form::Value, Json::String(_)) => 3,
        (Form::Value, Json::Bool(_)) => 4,
        (Form::Value, Json::Object(_)) => 5,
        (Form::Value, Json::Array(_)) => 6,
    };
    let field = kind
        .get_field(only)
        .ok_or_else(|| error!("invalid {}", kind.full_name()))?;
    let mut out = Vec::new();
    Slot::of(&field).write(json, depth, &mut out)?;
    Ok(out)
}

/// Writes the fields in the order of their numbers, as other encoders do, so that equal keys have equal bytes.
fn object<'a>(
    kind: &MessageDescriptor,
    members: impl Iterator<Item = &'a Member<'a>>,
    depth: usize,
) -> Result<Vec<u8>> {
    let (mut fields, mut oneofs) = (BTreeMap::new(), BTreeSet::new());
    for (name, json) in members {
        let slot = Slot::find(kind, name)
            .ok_or_else(|| error!("the schema has no such field").at(name))?;
        if *json == Json::Null && !slot.holds_null() {
            continue;
        }
        let is_alone = slot.oneof.is_none_or(|oneof| oneofs.insert(oneof));
        if let Some((_, other, _)) = fields.insert(slot.number, (slot, name, json)) {
            return Err(error!("it is also given as {other}").at(name));
        }
        if !is_alone {
            return Err(error!("another field of its oneof is given too").at(name));
        }
    }
    let mut out = Vec::with_capacity(USUAL_BYTES);
    for (slot, name, json) in fields.into_values() {
        slot.write(json, depth, &mut out)
            .map_err(|why| why.at(name))?;
    }
    Ok(out)
}

fn any(
    any: &MessageDescriptor,
    json: &Json<'_>,
    members: &[Member<'_>],
    depth: usize,
) -> Result<Vec<u8>> {
    let mut out = Vec::new();
    if members.is_empty() {
        return Ok(out);
    }
    let url = json
        .text("@type")
        .ok_or_else(|| error!("an Any needs \"@type\""))?;
    let kind = url
        .rsplit_once('/')
        .and_then(|(_, name)| any.parent_pool().get_message_by_name(name));
    let kind = kind.ok_or_else(|| error!("the schema has no message for the type {url}"))?;
    let value = if Form::of(&kind) == Form::Object {
        object(
            &kind,
            members.iter().filter(|(name, _)| name != "@type"),
            depth,
        )?
    } else {
        let value = json.get("value").filter(|_| members.len() == 2);
        let value =
            value.ok_or_else(|| error!("an Any of this type has only \"@type\" and \"value\""))?;
        message(&kind, value, depth)?
    };
    put_field(1, url.as_bytes(), &mut out);
    if !value.is_empty() {
        put_field(2, &value, &mut out);
    }
    Ok(out)
}

fn map_entry(
    kind: &MessageDescriptor,
    key: &str,
    value: &Json<'_>,
    depth: usize,
) -> Result<Vec<u8>> {
    let slot = |field| Slot {
        shape: Shape::Explicit,
        ..Slot::of(&field)
    };
    let (keys, mut out) = (slot(kind.map_entry_key_field()), Vec::new());
    let key = match key.parse() {
        Ok(flag) if keys.kind == Kind::Bool => Json::Bool(flag),
        _ => Json::String(key.into()),
    };
    keys.single(&key, depth, &mut out)?;
    slot(kind.map_entry_value_field()).single(value, depth, &mut out)?;
    Ok(out)
}

fn put_field(number: u32, bytes: &[u8], out: &mut Vec<u8>) {
    encode_key(number, WireType::LengthDelimited, out);
    put_sized(bytes, out);
}

fn put_sized(bytes: &[u8], out: &mut Vec<u8>) {
    encode_varint(bytes.len() as u64, out);
    out.extend(bytes);
}

fn put_signed(value: impl Into<i64>, out: &mut Vec<u8>) {
    encode_varint(value.into().cast_unsigned(), out);
}

fn is_null_value(kind: &Kind) -> bool {
    matches!(kind, Kind::Enum(kind) if kind.full_name() == "google.protobuf.NullValue")
}

/// Writes a value without its key.
fn scalar(kind: &Kind, json: &Json<'_>, out: &mut Vec<u8>) -> Result<()> {
    match (kind, json) {
        (Kind::Bool, Json::Bool(value)) => out.push(u8::from(*value)),
        (Kind::String, Json::String(text)) => put_sized(text.as_bytes(), out),
        (Kind::Bytes, Json::String(text)) => {
            let bytes = BASE64.decode(text.replace('-', "+").replace('_', "/"));
            put_sized(&bytes.map_err(|_| json.unexpected("bytes in base64"))?, out);
        }
        (Kind::Double, _) => out.extend(float::<f64>(json)?.to_le_bytes()),
        (Kind::Float, _) => out.extend(float::<f32>(json)?.to_le_bytes()),
        (Kind::Int32, _) | (Kind::Enum(_), Json::Number(_)) => {
            put_signed(integer::<i32>(json)?, out);
        }
        (Kind::Int64, _) => put_signed(integer::<i64>(json)?, out),
        (Kind::Uint32, _) => put_signed(integer::<u32>(json)?, out),
        (Kind::Uint64, _) => encode_varint(integer(json)?, out),
        (Kind::Sint32, _) => put_long(integer::<i32>(json)?.into(), out),
        (Kind::Sint64, _) => put_long(integer(json)?, out),
        (Kind::Fixed32, _) => out.extend(integer::<u32>(json)?.to_le_bytes()),
        (Kind::Fixed64, _) => out.extend(integer::<u64>(json)?.to_le_bytes()),
        (Kind::Sfixed32, _) => out.extend(integer::<i32>(json)?.to_le_bytes()),
        (Kind::Sfixed64, _) => out.extend(integer::<i64>(json)?.to_le_bytes()),
        (_, Json::Null) if is_null_value(kind) => out.push(0),
        (Kind::Enum(kind), _) => {
            let value = json.as_str().and_then(|name| kind.get_value_by_name(name));
            let value = value
                .ok_or_else(|| json.unexpected(&format!("a value of {}", kind.full_name())))?;
            put_signed(value.number(), out);
        }
        (Kind::Bool, _) => return Err(json.unexpected("a boolean")),
        _ => return Err(json.unexpected("a string")),
    }
    Ok(())
}

fn float<T: FromStr + Into<f64> + Copy>(json: &Json<'_>) -> Result<T> {
    let value = json.as_float().or_else(|| {
        // Other spellings of infinity pass, but no number that overflows.
        let text = json.as_str()?;
        let is_word = !text.contains(|c: char| c.is_ascii_digit());
        finite(text).or_else(|| text.parse().ok().filter(|_| is_word))
    });
    value.ok_or_else(|| {
        json.unexpected(&format!(
            "a {}-bit floating-point number",
            8 * size_of::<T>()
        ))
    })
}

/// A number such as `1e3` counts, unless a double may have rounded it.
fn integer<T: FromStr>(json: &Json<'_>) -> Result<T> {
    let value = match json {
        Json::Number(text) => text.parse().ok().or_else(|| {
            let value = finite::<f64>(text).filter(|value| value.abs() < 2_f64.powi(53))?;
            // Adding zero turns -0 into 0.
            (value + 0.0).to_string().parse().ok()
        }),
        Json::String(text) => text.parse().ok(),
        _ => None,
    };
    value.ok_or_else(|| {
        json.unexpected(&format!(
            "an integer that fits {}",
            std::any::type_name::<T>()
        ))
    })
}
