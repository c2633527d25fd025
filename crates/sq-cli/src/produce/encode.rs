//! Encodes JSON documents with a schema, and numbers as integers.

use anyhow::{Context, Result, anyhow, ensure};
use clap::Args;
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
            key: key.load(registry.as_ref()).await?,
            value: value.load(registry.as_ref()).await?,
        })
    }
}

impl Wanted<'_> {
    fn needs_registry(&self) -> bool {
        self.subject.is_some() || self.id.is_some() && !self.part.has_schema()
    }

    async fn load(&self, registry: Option<&Registry>) -> Result<Option<Encoder>> {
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
                DataFormat::Schema(registry?.id(id, message).await?.into())
            }
            _ => match (self.part.load().await?, self.id) {
                (Some(DataFormat::Schema(codec)), Some(id)) => {
                    DataFormat::Schema(codec.with_id(id).into())
                }
                (Some(format), _) => format,
                (None, _) => return Ok(None),
            },
        };
        Ok(Some(Encoder {
            name,
            id_header,
            format,
        }))
    }
}

impl Encoder {
    pub(super) fn encode(&self, json: &[u8]) -> Result<Vec<u8>> {
        let encoded = match &self.format {
            DataFormat::Schema(codec) => codec.encode(json),
            DataFormat::Integer(integer) => integer.codec().encode(json),
        };
        encoded.map_err(|error| anyhow!("can't encode the {}: {error}", self.name))
    }

    /// For `-k` and `-K`, where a string needs no quotes.
    pub(super) fn encode_word(&self, word: &[u8]) -> Result<Vec<u8>> {
        self.encode(word).or_else(|error| {
            let quoted = str::from_utf8(word)
                .ok()
                .map(|text| Value::from(text).to_string());
            quoted
                .and_then(|json| self.encode(json.as_bytes()).ok())
                .ok_or(error)
        })
    }

    /// For `--json`, where a document may also be inside a string.
    pub(super) fn encode_field(&self, json: &str) -> Result<Vec<u8>> {
        self.encode(json.as_bytes()).or_else(|error| {
            let inner = serde_json::from_str::<String>(json).map_err(|_| error)?;
            self.encode(inner.as_bytes())
        })
    }
}
