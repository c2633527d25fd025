//! Encodes JSON documents with a schema, and numbers as integers.

use anyhow::{Context, Result, anyhow, bail, ensure};
use clap::Args;
use serde::de::IgnoredAny;
use serde_json::Value;
use sq_schema::Registry;

use super::ProduceArgs;
use crate::registry::{DataFormat, HEADING, LocalFlags, NO_REGISTRY, Part, RegistryFlags};

#[derive(Clone, Debug, Args)]
pub(super) struct EncodeFlags {
    /// Read each value as JSON, and encode it with the registry's subject TOPIC-value.
    #[arg(long, conflicts_with_all = ["value_schema", "value_schema_id", "value_type"], help_heading = HEADING)]
    encode: bool,
    /// Encode the values with this subject.
    #[arg(long, value_name = "NAME",
        conflicts_with_all = ["value_schema", "value_schema_id", "value_type"], help_heading = HEADING)]
    value_subject: Option<String>,
    /// The subject's version [default: the latest].
    #[arg(long, value_name = "N", help_heading = HEADING)]
    value_version: Option<u32>,
    /// Encode the values with the schema of this id. With a schema file, only write the id before each.
    #[arg(long, value_name = "ID", conflicts_with = "value_type", help_heading = HEADING)]
    value_schema_id: Option<u32>,
    /// Encode the keys with this subject.
    #[arg(long, value_name = "NAME",
        conflicts_with_all = ["key_schema", "key_schema_id", "key_type"], help_heading = HEADING)]
    key_subject: Option<String>,
    /// The subject's version [default: the latest].
    #[arg(long, value_name = "N", help_heading = HEADING)]
    key_version: Option<u32>,
    /// Encode the keys with the schema of this id. With a schema file, only write the id before each.
    #[arg(long, value_name = "ID", conflicts_with = "key_type", help_heading = HEADING)]
    key_schema_id: Option<u32>,
    #[command(flatten)]
    local: LocalFlags,
    #[command(flatten)]
    registry: RegistryFlags,
}

/// Encodes the keys, or the values.
pub(super) struct Encoder {
    name: &'static str,
    pub(super) id_header: &'static str,
    format: DataFormat,
    /// Whether the schema takes more than strings, and so might take a document in a string unchecked.
    is_lax: bool,
    /// Whether a flag has selected the message.
    has_message: bool,
}

pub(super) struct Encoders {
    pub(super) key: Option<Encoder>,
    pub(super) value: Option<Encoder>,
}

struct Wanted<'a> {
    part: Part<'a>,
    subject: Option<String>,
    version: Option<u32>,
    id: Option<u32>,
}

impl Encoders {
    /// Gets the schemas before anything is written, so that the registry cannot fail a run midway.
    pub(super) async fn load(args: &ProduceArgs) -> Result<Self> {
        let flags = &args.schemas;
        let [key, value] = flags.local.parts();
        let own_subject = flags.encode.then(|| format!("{}-value", args.topic));
        let key = Wanted {
            part: key,
            subject: flags.key_subject.clone(),
            version: flags.key_version,
            id: flags.key_schema_id,
        };
        let value = Wanted {
            part: value,
            subject: flags.value_subject.clone().or(own_subject),
            version: flags.value_version,
            id: flags.value_schema_id,
        };
        let registry = if key.needs_registry() || value.needs_registry() {
            args.broker.registry(&flags.registry).await?
        } else {
            // The registry's consumers could not read the records.
            ensure!(
                !args.broker.is_registry_flag(&flags.registry) || key.id.or(value.id).is_some(),
                "nothing would be encoded with --schema-registry; pass --encode, a subject or a schema id, or leave it out"
            );
            None
        };
        Ok(Self {
            key: key.load(&args.topic, registry.as_ref()).await?,
            value: value.load(&args.topic, registry.as_ref()).await?,
        })
    }
}

impl Wanted<'_> {
    fn needs_registry(&self) -> bool {
        self.subject.is_some() || self.id.is_some() && !self.part.has_schema()
    }

    async fn load(&self, topic: &str, registry: Option<&Registry>) -> Result<Option<Encoder>> {
        let Part {
            name,
            id_header,
            message,
            ..
        } = self.part;
        ensure!(
            self.version.is_none() || self.subject.is_some(),
            "--{name}-version needs --{name}-subject"
        );
        let registry = registry.context(NO_REGISTRY);
        let format = match (&self.subject, self.id) {
            (Some(subject), _) => DataFormat::Schema(
                registry?
                    .subject(subject, self.version, message)
                    .await?
                    .into(),
            ),
            (None, Some(id)) if self.needs_registry() => {
                let subject = format!("{topic}-{name}");
                DataFormat::Schema(registry?.id(id, &subject, message).await?.into())
            }
            _ => match (self.part.load().await?, self.id) {
                (Some(DataFormat::Schema(codec)), Some(id)) => {
                    DataFormat::Schema(codec.with_id(id).into())
                }
                (Some(format), _) => format,
                (None, _) => return Ok(None),
            },
        };
        let is_lax = matches!(&format, DataFormat::Schema(codec)
            if ["true", "{}", "[]"].iter().any(|json| codec.encode(json.as_bytes(), None).is_ok()));
        Ok(Some(Encoder {
            name,
            id_header,
            format,
            is_lax,
            has_message: message.is_some(),
        }))
    }
}

impl Encoder {
    pub(super) fn encode(&self, json: &[u8]) -> Result<Vec<u8>> {
        self.encode_as(json, None)
    }

    fn encode_as(&self, json: &[u8], message: Option<&str>) -> Result<Vec<u8>> {
        let encoded = match &self.format {
            DataFormat::Schema(codec) => codec.encode(json, message),
            DataFormat::Integer(integer) => integer.codec().encode(json),
        };
        encoded.map_err(|error| anyhow!("can't encode the {}: {error}", self.name))
    }

    /// Whether `text` must be taken as a document, and not as a string.
    fn is_document(&self, text: &str) -> bool {
        self.is_lax
            && (text.trim_start().starts_with('{')
                || serde_json::from_str::<Vec<IgnoredAny>>(text).is_ok())
    }

    /// For `-k` and `-K`, where a string needs no quotes.
    pub(super) fn encode_word(&self, word: &[u8]) -> Result<Vec<u8>> {
        self.encode(word).or_else(|error| {
            let text = str::from_utf8(word)
                .ok()
                .filter(|text| !self.is_document(text));
            let quoted = text.map(|text| Value::from(text).to_string());
            quoted
                .and_then(|json| self.encode(json.as_bytes()).ok())
                .ok_or(error)
        })
    }

    /// For `--json`, where a document may also be inside a string. `format` and `origin` are the format and the message
    /// that it was decoded as.
    pub(super) fn encode_field(
        &self,
        json: &str,
        format: Option<&str>,
        origin: Option<&str>,
    ) -> Result<Vec<u8>> {
        let message = self.message_for(format, origin)?;
        let encode = |json: &str| self.encode_as(json.as_bytes(), message.as_deref());
        match serde_json::from_str::<String>(json) {
            Ok(inner) if format.is_none() && self.is_document(&inner) => encode(&inner),
            Ok(inner) => encode(json).or_else(|error| {
                let is_json = serde_json::from_str::<IgnoredAny>(&inner).is_ok();
                encode(&inner).map_err(|inner_error| if is_json { inner_error } else { error })
            }),
            Err(_) => encode(json),
        }
    }

    fn message_for(&self, format: Option<&str>, origin: Option<&str>) -> Result<Option<String>> {
        let (DataFormat::Schema(codec), Some(origin), name) = (&self.format, origin, self.name)
        else {
            return Ok(None);
        };
        match codec.message_for(origin) {
            Ok(message) => Ok(message),
            // A conversion to another format need not keep the names.
            Err(_) if format.is_some_and(|format| format != codec.format().name()) => Ok(None),
            Err(error) if self.has_message => Err(anyhow!(
                "can't encode the {name}: {error}; to keep its type, leave out --{name}-message, and to change it, remove {name}_message from the line"
            )),
            Err(error) => Err(anyhow!(
                "can't encode the {name}: {error}; to write it as another type, pass --{name}-message or remove {name}_message from the line"
            )),
        }
    }

    /// Refuses bytes that could not be decoded if they name another schema id, which the target's readers may resolve to
    /// a different schema.
    pub(super) fn check_undecoded(&self, bytes: &[u8], id_header: Option<&[u8]>) -> Result<()> {
        if let DataFormat::Schema(codec) = &self.format
            && let Some(id) = codec.foreign_id(bytes, id_header)
        {
            let name = self.name;
            bail!(
                "the {name} was not decoded, and would keep its schema id {id}; fix the cause that {name}_error names, \
                 or produce the line without a schema to keep its bytes"
            );
        }
        Ok(())
    }

    /// Whether two encodings have the same content and schema id.
    pub(super) fn is_same_record(&self, a: &[u8], b: &[u8]) -> bool {
        matches!(&self.format, DataFormat::Schema(codec)
            if codec.decode(a, None).is_ok_and(|a| codec.decode(b, None).is_ok_and(|b| a == b)))
    }

    /// Whether `json` is what these stored bytes show with this schema.
    pub(super) fn shows(&self, bytes: &[u8], id_header: Option<&[u8]>, json: &str) -> bool {
        matches!(&self.format, DataFormat::Schema(codec) if codec.shows(bytes, id_header, json))
    }
}
