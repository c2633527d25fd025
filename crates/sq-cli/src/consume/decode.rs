//! Decodes keys and values for printing. What cannot be decoded keeps its bytes.

use anyhow::{Result, ensure};
use clap::Args;
use sq_protocol::batch::Record;
use sq_schema::{Decoded, Error, Registry, SchemaId};

use crate::cluster_client::Broker;
use crate::output::note;
use crate::registry::{DataFormat, HEADING, LocalFlags, NO_REGISTRY, Part, RegistryFlags};

#[derive(Clone, Debug, Args)]
pub(super) struct DecodeFlags {
    /// Decode keys and values with the registry, also for a pipe. Implied by --schema-registry.
    #[arg(long, help_heading = HEADING)]
    decode: bool,
    #[command(flatten)]
    local: LocalFlags,
    #[command(flatten)]
    registry: RegistryFlags,
}

/// A decoded key or value.
pub(super) struct Document {
    pub(super) json: String,
    pub(super) format: &'static str,
    pub(super) id: Option<SchemaId>,
    pub(super) message: Option<String>,
    pub(super) warning: Option<Error>,
    /// Whether a copy needs the stored bytes, because the JSON would encode to others.
    pub(super) needs_bytes: bool,
}

/// `None` for a null, and for bytes in no known format.
pub(super) type Outcome = Option<Result<Document, Error>>;

pub(super) struct Decoder {
    registry: Option<Registry>,
    key: PartDecoder,
    value: PartDecoder,
    may_hint: bool,
    /// The reason repeats for each record while the registry is down, so it is reported once.
    has_reported_outage: bool,
}

struct PartDecoder {
    name: &'static str,
    id_header: &'static str,
    format: Option<DataFormat>,
    is_printed: bool,
    /// Whether the output can carry the stored bytes.
    keeps_bytes: bool,
}

impl Decoder {
    /// For a terminal, a registry that is configured is used unasked. `printed` is for keys and values.
    pub(super) async fn open(
        flags: &DecodeFlags,
        broker: &Broker,
        is_terminal: bool,
        printed: [bool; 2],
        keeps_bytes: bool,
    ) -> Result<Self> {
        let ([key, value], [has_key, has_value]) = (flags.local.parts(), printed);
        let mut decoder = Self {
            registry: None,
            key: PartDecoder::open(&key, has_key, keeps_bytes).await?,
            value: PartDecoder::open(&value, has_value, keeps_bytes).await?,
            may_hint: is_terminal,
            has_reported_outage: false,
        };
        if flags.decode || broker.is_registry_flag(&flags.registry) {
            decoder.registry = broker.registry(&flags.registry).await?;
            ensure!(
                decoder.registry.is_some() || key.has_schema() || value.has_schema(),
                NO_REGISTRY
            );
        } else if is_terminal {
            match broker.registry(&flags.registry).await {
                Ok(registry) => decoder.registry = registry,
                Err(error) => {
                    note(format_args!(
                        "warning: not using the schema registry: {error}"
                    ));
                    decoder.may_hint = false;
                }
            }
        }
        if decoder.key.format.is_some() && !has_key {
            note("warning: no key is printed; pass --print key,value or --json");
        }
        Ok(decoder)
    }

    /// Whether every record stays as it is, with nothing to say about it.
    pub(super) fn is_idle(&self) -> bool {
        let formats = [&self.key.format, &self.value.format];
        self.registry.is_none() && !self.may_hint && formats.iter().all(|format| format.is_none())
    }

    /// The key, and the value.
    pub(super) async fn decode(&self, topic: &str, record: &Record) -> [Outcome; 2] {
        let registry = self.registry.as_ref();
        [
            self.key
                .decode(record.key.as_deref(), topic, record, registry)
                .await,
            self.value
                .decode(record.value.as_deref(), topic, record, registry)
                .await,
        ]
    }

    /// What to tell the user about a failure, unless that is known.
    pub(super) fn reason(&mut self, error: &Error) -> Option<String> {
        let reason = error.to_string();
        if !error.is_unavailable() {
            return Some(reason);
        }
        let is_new = !std::mem::replace(&mut self.has_reported_outage, true);
        is_new
            .then(|| format!("{reason}; further records print as bytes whenever it is unavailable"))
    }

    /// Once, the flag that would make the record readable.
    pub(super) fn hint(
        &mut self,
        record: &Record,
        [key, _]: &[Outcome; 2],
    ) -> Option<&'static str> {
        if !self.may_hint {
            return None;
        }
        let is_framed = |part: &PartDecoder, bytes: Option<&[u8]>| {
            self.registry.is_none()
                && part.lacks_format()
                && bytes.is_some_and(|b| sq_schema::is_framed(b, part.header(record)))
        };
        let unread_key = record
            .key
            .as_deref()
            .filter(|_| self.key.lacks_format() && !matches!(key, Some(Ok(_))));
        let hint = match unread_key {
            _ if is_framed(&self.value, record.value.as_deref()) => {
                "the values look encoded with a schema; pass --schema-registry URL or --value-schema FILE"
            }
            Some([0, _, _, _]) => "the keys look like integers; pass --key-type int32",
            Some([0, 0, 0, 0, 0, _, _, _]) => "the keys look like integers; pass --key-type int64",
            _ if is_framed(&self.key, unread_key) => {
                "the keys look encoded; pass --schema-registry URL, --key-schema FILE or --key-type int64"
            }
            _ => return None,
        };
        self.may_hint = false;
        Some(hint)
    }
}

impl PartDecoder {
    async fn open(part: &Part<'_>, is_printed: bool, keeps_bytes: bool) -> Result<Self> {
        Ok(Self {
            name: part.name,
            id_header: part.id_header,
            format: part.load().await?,
            is_printed,
            keeps_bytes,
        })
    }

    /// Whether it is printed, and no flag gives its format.
    fn lacks_format(&self) -> bool {
        self.is_printed && self.format.is_none()
    }

    fn header<'a>(&self, record: &'a Record) -> Option<&'a [u8]> {
        let (_, value) = record
            .headers
            .iter()
            .rfind(|(name, _)| name == self.id_header)?;
        value.as_deref()
    }

    async fn decode(
        &self,
        bytes: Option<&[u8]>,
        topic: &str,
        record: &Record,
        registry: Option<&Registry>,
    ) -> Outcome {
        let bytes = bytes.filter(|_| self.is_printed)?;
        let subject = || format!("{topic}-{}", self.name);
        let decoded = match &self.format {
            Some(DataFormat::Integer(integer)) => {
                return Some(integer.codec().decode(bytes).map(|number| Document {
                    json: number.to_string(),
                    format: integer.name(),
                    id: None,
                    message: None,
                    warning: None,
                    needs_bytes: false,
                }));
            }
            Some(DataFormat::Schema(codec)) => codec.decode(bytes, self.header(record)),
            None => Box::pin(registry?.decode(bytes, self.header(record), &subject())).await?,
        };
        let encodes_back = |decoded: &Decoded| match &self.format {
            Some(DataFormat::Schema(codec)) => codec.encodes_back(decoded, bytes),
            _ => registry.is_some_and(|registry| registry.encodes_back(decoded, bytes, &subject())),
        };
        Some(decoded.map(|decoded| Document {
            needs_bytes: decoded.warning.is_some() || self.keeps_bytes && !encodes_back(&decoded),
            json: decoded.json,
            format: decoded.format.name(),
            id: decoded.id,
            message: decoded.message,
            warning: decoded.warning,
        }))
    }
}
