//! Validates every length and count in a request, or in another cluster's response, before it is decoded.
//!
//! `kafka-protocol` allocates for the declared length of an array, so five bytes could request 150
//! GB. This check allocates nothing and runs in time linear in the frame size. As in Kafka, trailing
//! bytes are ignored: librdkafka sends three extra bytes in some Metadata requests.

use super::table::ApiId;
use super::{response_schemas, schemas};

/// The maximum number of array elements and tagged fields in a request. It bounds the decoded size to
/// tens of megabytes.
pub const MAX_ITEMS: usize = 250_000;

/// The same for a response. The metadata of 250,000 partitions with three replicas fits.
const MAX_RESPONSE_ITEMS: usize = 2_000_000;

/// A malformed field and its position.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{field} at byte {at}: {problem}")]
pub struct SchemaError {
    /// The field, as the protocol names it in snake case.
    pub field: &'static str,
    /// The byte position in the frame, after the length prefix.
    pub at: usize,
    /// The cause.
    pub problem: Problem,
}

/// The ways a field can be malformed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Problem {
    /// The declared length exceeds the remaining bytes.
    #[error("{needed} bytes are needed, {left} are left")]
    Short {
        /// Bytes it takes at least.
        needed: u64,
        /// Bytes that are left.
        left: usize,
    },
    /// A length below −1.
    #[error("negative length {length}")]
    Negative {
        /// The declared length.
        length: i32,
    },
    /// Null in a non-nullable field.
    #[error("null is not allowed here")]
    Null,
    /// A varint of more than 32 bits.
    #[error("a varint of more than 32 bits")]
    Varint,
    /// Unsorted or duplicate tags.
    #[error("tag {tag} is out of order")]
    TagOrder {
        /// The tag out of order.
        tag: u32,
    },
    /// A tagged field with a wrong length.
    #[error("a tagged field of {announced} bytes holds {held}")]
    TagLength {
        /// The declared length.
        announced: usize,
        /// The actual length.
        held: usize,
    },
    /// More than [`MAX_ITEMS`].
    #[error("more than {MAX_ITEMS} elements in one request")]
    TooMany,
}

/// A range of versions, both ends in it.
#[derive(Clone, Copy, Debug)]
pub(super) struct Versions(i16, i16);

impl Versions {
    const ALL: Self = Self(0, i16::MAX);
    const NONE: Self = Self(1, 0);

    const fn has(self, version: i16) -> bool {
        self.0 <= version && version <= self.1
    }
}

/// The type of a field.
#[derive(Clone, Copy, Debug)]
pub(super) enum Kind {
    /// A fixed-size value.
    Fixed(usize),
    /// A string. Its length is an `i16`, or a varint.
    Text,
    /// Bytes. Their length is an `i32`, or a varint.
    Blob,
    /// An array of this element type.
    List(&'static Kind),
    /// A structure.
    Nested(&'static Struct),
}

/// A field, and the versions that have it.
#[derive(Clone, Copy, Debug)]
pub(super) struct Field {
    name: &'static str,
    kind: Kind,
    versions: Versions,
    null: Versions,
}

impl Field {
    pub(super) const fn new(name: &'static str, kind: Kind) -> Self {
        Self {
            name,
            kind,
            versions: Versions::ALL,
            null: Versions::NONE,
        }
    }

    /// From this version on.
    pub(super) const fn since(self, version: i16) -> Self {
        Self {
            versions: Versions(version, self.versions.1),
            ..self
        }
    }

    /// Up to and including this version.
    pub(super) const fn until(self, version: i16) -> Self {
        Self {
            versions: Versions(self.versions.0, version),
            ..self
        }
    }

    /// Null is allowed from this version on.
    pub(super) const fn null_since(self, version: i16) -> Self {
        Self {
            null: Versions(version, i16::MAX),
            ..self
        }
    }
}

/// A structure: its fields in order, and the tagged fields it knows.
#[derive(Clone, Copy, Debug)]
pub(super) struct Struct {
    pub(super) fields: &'static [Field],
    pub(super) tagged: &'static [(u32, Field)],
}

/// Checks a frame without its length prefix, and counts its array elements and tagged fields.
pub(super) fn check_frame(frame: &[u8], api: ApiId, version: i16) -> Result<usize, SchemaError> {
    let mut walk = Walk {
        bytes: frame,
        at: 0,
        version,
        flexible: false,
        items: 0,
        max_items: MAX_ITEMS,
    };
    // The client id is never compact, so that a broker can read it in any version.
    for field in schemas::REQUEST_HEADER.fields {
        walk.field(field)?;
    }
    walk.flexible = api.is_flexible(version);
    walk.tagged_fields(&schemas::REQUEST_HEADER)?;
    walk.structure(api.schema())?;
    Ok(walk.items)
}

/// The highest version of an API whose responses [`check_response`] knows.
pub fn highest_checked_version(api_key: i16) -> Option<i16> {
    Some(response_schemas::of(ApiId::from_key(api_key)?)?.1)
}

/// Checks a response without its length prefix.
pub fn check_response(frame: &[u8], api_key: i16, version: i16) -> anyhow::Result<()> {
    let known = ApiId::from_key(api_key).and_then(|api| Some((api, response_schemas::of(api)?)));
    let Some((api, (schema, _))) = known.filter(|(_, (_, highest))| version <= *highest) else {
        anyhow::bail!("no schema for version {version} of API {api_key}");
    };
    let mut walk = Walk {
        bytes: frame,
        at: 0,
        version,
        flexible: api.has_flexible_response_header(version),
        items: 0,
        max_items: MAX_RESPONSE_ITEMS,
    };
    let checked = walk.structure(&response_schemas::HEADER).and_then(|()| {
        walk.flexible = api.is_flexible(version);
        walk.structure(schema)
    });
    anyhow::ensure!(
        walk.items <= MAX_RESPONSE_ITEMS,
        "more than {MAX_RESPONSE_ITEMS} elements in one response"
    );
    Ok(checked?)
}

/// A cursor over the frame.
struct Walk<'a> {
    bytes: &'a [u8],
    at: usize,
    version: i16,
    flexible: bool,
    items: usize,
    max_items: usize,
}

impl Walk<'_> {
    fn left(&self) -> usize {
        self.bytes.len() - self.at
    }

    fn error(&self, field: &'static str, problem: Problem) -> SchemaError {
        SchemaError {
            field,
            at: self.at,
            problem,
        }
    }

    fn structure(&mut self, what: &Struct) -> Result<(), SchemaError> {
        for field in what.fields {
            if field.versions.has(self.version) {
                self.field(field)?;
            }
        }
        self.tagged_fields(what)
    }

    fn field(&mut self, field: &Field) -> Result<(), SchemaError> {
        self.value(field.name, field.kind, field.null.has(self.version))
    }

    fn value(&mut self, name: &'static str, kind: Kind, null: bool) -> Result<(), SchemaError> {
        match kind {
            Kind::Fixed(length) => self.skip(name, length),
            Kind::Text | Kind::Blob => match self.length(name, kind, null)? {
                Some(length) => self.skip(name, length),
                None => Ok(()),
            },
            Kind::List(element) => self.list(name, element, null),
            // A nullable structure starts with a presence byte.
            Kind::Nested(_) if null && self.take(name)? != [1] => Ok(()),
            Kind::Nested(what) => self.structure(what),
        }
    }

    /// Checks an array. Its elements must fit at their minimum size before any is read.
    fn list(
        &mut self,
        name: &'static str,
        element: &'static Kind,
        null: bool,
    ) -> Result<(), SchemaError> {
        let Some(count) = self.length(name, Kind::List(element), null)? else {
            return Ok(());
        };
        let least = self.least_size(element) as u64;
        let needed = least.saturating_mul(count as u64);
        if needed > self.left() as u64 {
            return Err(self.error(
                name,
                Problem::Short {
                    needed,
                    left: self.left(),
                },
            ));
        }
        self.count_items(name, count)?;
        match element {
            Kind::Fixed(length) => self.skip(name, length * count),
            Kind::Nested(what) if self.is_flat(what) => {
                // Fetch requests have thousands of these. One without tagged fields ends in a zero.
                let size = self.least_size(element);
                (0..count).try_for_each(|_| {
                    match self.bytes.get(self.at..self.at + size) {
                        Some(bytes) if !self.flexible || bytes.ends_with(&[0]) => self.at += size,
                        _ => self.structure(what)?,
                    }
                    Ok(())
                })
            }
            other => (0..count).try_for_each(|_| self.value(name, *other, false)),
        }
    }

    /// Whether all fields of a structure have a fixed size.
    fn is_flat(&self, what: &Struct) -> bool {
        let mut fields = what.fields.iter();
        fields.all(|f| matches!(f.kind, Kind::Fixed(_)) || !f.versions.has(self.version))
    }

    fn tagged_fields(&mut self, what: &Struct) -> Result<(), SchemaError> {
        const NAME: &str = "tagged fields";
        if !self.flexible {
            return Ok(());
        }
        let count = self.varint(NAME)?;
        let needed = 2 * u64::from(count);
        if needed > self.left() as u64 {
            return Err(self.error(
                NAME,
                Problem::Short {
                    needed,
                    left: self.left(),
                },
            ));
        }
        self.count_items(NAME, count as usize)?;
        let mut least_tag = 0;
        for _ in 0..count {
            let tag = self.varint(NAME)?;
            if u64::from(tag) < least_tag {
                return Err(self.error(NAME, Problem::TagOrder { tag }));
            }
            least_tag = u64::from(tag) + 1;
            let length = self.varint(NAME)? as usize;
            match what.tagged.iter().find(|(known, _)| *known == tag) {
                Some((_, field)) if field.versions.has(self.version) => {
                    self.tagged(field, length)?;
                }
                _ => self.skip(NAME, length)?,
            }
        }
        Ok(())
    }

    /// Checks a known tagged field's length, which the decoder ignores.
    fn tagged(&mut self, field: &Field, announced: usize) -> Result<(), SchemaError> {
        let start = self.at;
        self.field(field)?;
        match self.at - start {
            held if held == announced => Ok(()),
            held => Err(self.error(field.name, Problem::TagLength { announced, held })),
        }
    }

    /// The length or count before a string, bytes or an array; `None` for an allowed null.
    fn length(
        &mut self,
        name: &'static str,
        kind: Kind,
        null: bool,
    ) -> Result<Option<usize>, SchemaError> {
        let length = match kind {
            _ if self.flexible => i64::from(self.varint(name)?) - 1,
            Kind::Text => i64::from(i16::from_be_bytes(self.take(name)?)),
            _ => i64::from(i32::from_be_bytes(self.take(name)?)),
        };
        match usize::try_from(length) {
            Ok(length) => Ok(Some(length)),
            Err(_) if length == -1 && null => Ok(None),
            Err(_) if length == -1 => Err(self.error(name, Problem::Null)),
            Err(_) => {
                let length = i32::try_from(length).unwrap_or(i32::MIN);
                Err(self.error(name, Problem::Negative { length }))
            }
        }
    }

    fn varint(&mut self, name: &'static str) -> Result<u32, SchemaError> {
        let mut value = 0_u64;
        for shift in [0, 7, 14, 21, 28] {
            let [byte] = self.take(name)?;
            value |= u64::from(byte & 0x7f) << shift;
            if byte < 0x80 {
                return u32::try_from(value).map_err(|_| self.error(name, Problem::Varint));
            }
        }
        Err(self.error(name, Problem::Varint))
    }

    fn take<const N: usize>(&mut self, name: &'static str) -> Result<[u8; N], SchemaError> {
        let rest = self.bytes.get(self.at..).unwrap_or_default();
        let Some(bytes) = rest.first_chunk::<N>() else {
            return Err(self.error(
                name,
                Problem::Short {
                    needed: N as u64,
                    left: rest.len(),
                },
            ));
        };
        self.at += N;
        Ok(*bytes)
    }

    fn skip(&mut self, name: &'static str, length: usize) -> Result<(), SchemaError> {
        let left = self.left();
        if length > left {
            return Err(self.error(
                name,
                Problem::Short {
                    needed: length as u64,
                    left,
                },
            ));
        }
        self.at += length;
        Ok(())
    }

    fn count_items(&mut self, name: &'static str, count: usize) -> Result<(), SchemaError> {
        self.items = self.items.saturating_add(count);
        if self.items > self.max_items {
            return Err(self.error(name, Problem::TooMany));
        }
        Ok(())
    }

    /// The minimum size of a value in this version.
    fn least_size(&self, kind: &Kind) -> usize {
        match kind {
            Kind::Fixed(length) => *length,
            Kind::Text | Kind::Blob | Kind::List(_) if self.flexible => 1,
            Kind::Text => 2,
            Kind::Blob | Kind::List(_) => 4,
            Kind::Nested(what) => {
                let fields = what
                    .fields
                    .iter()
                    .filter(|field| field.versions.has(self.version));
                fields
                    .map(|field| self.least_size(&field.kind))
                    .sum::<usize>()
                    + usize::from(self.flexible)
            }
        }
    }
}

#[cfg(test)]
mod tests;
