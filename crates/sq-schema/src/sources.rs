//! The text of a schema and of the schemas that it refers to.

use std::collections::BTreeMap;
use std::fmt;

use crate::error::{Result, ensure};
use crate::limits::{MAX_REFERENCES, MAX_SCHEMA_BYTES, check_name};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Format {
    Avro,
    Protobuf,
    Json,
}

impl Format {
    pub fn name(self) -> &'static str {
        match self {
            Self::Avro => "avro",
            Self::Protobuf => "protobuf",
            Self::Json => "json-schema",
        }
    }
}

impl fmt::Display for Format {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

pub(crate) struct Sources {
    pub(crate) format: Format,
    pub(crate) root: String,
    /// By type name, import path or `$ref`.
    pub(crate) references: BTreeMap<String, String>,
}

impl Sources {
    pub(crate) fn new(format: Format, root: String) -> Result<Self> {
        let sources = Self {
            format,
            root,
            references: BTreeMap::new(),
        };
        sources.check()?;
        Ok(sources)
    }

    pub(crate) fn add(&mut self, name: String, text: String) -> Result<()> {
        check_name(name.len())?;
        self.references.insert(name, text);
        self.check()
    }

    pub(crate) fn text_bytes(&self) -> usize {
        self.root.len() + self.references.values().map(String::len).sum::<usize>()
    }

    fn check(&self) -> Result<()> {
        check_references(self.references.len())?;
        ensure!(
            self.text_bytes() <= MAX_SCHEMA_BYTES,
            "the schema and its references are larger than {MAX_SCHEMA_BYTES} bytes"
        );
        Ok(())
    }
}

pub(crate) fn check_references(count: usize) -> Result<()> {
    ensure!(
        count <= MAX_REFERENCES,
        "the schema has more than {MAX_REFERENCES} references"
    );
    Ok(())
}
