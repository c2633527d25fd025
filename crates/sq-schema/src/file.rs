//! Reads a local schema file and its imports. Nothing else in this crate reads a schema from a file.

use std::collections::BTreeSet;
use std::path::{Component, Path};

use sq_macros::boxed;
use sq_sim::FileSystem;
use sq_util::{atomic_file, text};

use crate::codec::Codec;
use crate::error::{Error, Result, ensure, error};
use crate::json::Json;
use crate::limits::MAX_SCHEMA_BYTES;
use crate::sources::{Format, Sources, check_references};
use crate::{json_schema, protobuf};

impl Codec {
    /// `message` selects a message. Imports are looked for in the file's directory and its parents.
    #[boxed]
    pub async fn from_file(
        fs: &dyn FileSystem,
        path: &Path,
        message: Option<&str>,
    ) -> Result<Self> {
        let codec = load(fs, path)
            .await
            .and_then(|sources| Self::new(&sources, message));
        codec.map_err(|why| why.context(path.display()))
    }
}

async fn load(fs: &dyn FileSystem, path: &Path) -> Result<Sources> {
    let root = read(fs, path)
        .await?
        .ok_or_else(|| error!("no such file"))?;
    let mut sources = Sources::new(format_of(path, &root)?, root)?;
    if sources.format != Format::Protobuf {
        return Ok(sources);
    }
    let path = std::path::absolute(path).map_err(Error::new)?;
    let (mut pending, mut seen) = (protobuf::imports(&sources.root)?, BTreeSet::new());
    while let Some(name) = pending.pop() {
        if !seen.insert(name.clone()) {
            continue;
        }
        check_references(seen.len())?;
        let is_plain = Path::new(&name)
            .components()
            .all(|part| matches!(part, Component::Normal(_)));
        ensure!(
            is_plain,
            "the import {name} must be a relative path without `..`"
        );
        for directory in path.ancestors().skip(1) {
            let found = read(fs, &directory.join(&name)).await;
            if let Some(text) = found.map_err(|why| why.context(&name))? {
                pending.extend(protobuf::imports(&text).map_err(|why| why.context(&name))?);
                sources.add(name, text)?;
                break;
            }
        }
    }
    Ok(sources)
}

async fn read(fs: &dyn FileSystem, path: &Path) -> Result<Option<String>> {
    let bytes = atomic_file::read_whole(fs, path, MAX_SCHEMA_BYTES)
        .await
        .map_err(Error::new)?;
    bytes
        .map(|bytes| text::decode(&bytes, text::Comments::Slashes).map_err(Error::new))
        .transpose()
}

fn format_of(path: &Path, text: &str) -> Result<Format> {
    match path
        .extension()
        .unwrap_or_default()
        .to_ascii_lowercase()
        .to_str()
    {
        Some("avsc") => Ok(Format::Avro),
        Some("proto") => Ok(Format::Protobuf),
        Some("json") => format_of_json(&Json::parse_with_comments(text)?),
        _ => Err(error!(
            "the name of a schema file must end in .avsc, .proto or .json"
        )),
    }
}

/// A JSON Schema ignores what it does not know, so any other JSON would pass for one that allows everything.
fn format_of_json(json: &Json<'_>) -> Result<Format> {
    const AVRO_ONLY: [&str; 10] = [
        "record", "error", "enum", "fixed", "map", "int", "long", "float", "double", "bytes",
    ];
    let is_avro = matches!(json, Json::Array(_) | Json::String(_))
        || json
            .text("type")
            .is_some_and(|kind| AVRO_ONLY.contains(&kind))
        || json.text("type") == Some("array")
            && json.get("items").is_some_and(|items| {
                items.as_str().is_some()
                    || items
                        .text("type")
                        .is_some_and(|kind| AVRO_ONLY.contains(&kind))
            })
        || json.text("logicalType").is_some();
    if is_avro {
        return Ok(Format::Avro);
    }
    if json_schema::is_schema(json) {
        return Ok(Format::Json);
    }
    Err(match json.text("schema") {
        Some(_) => {
            error!("this is a registry's response; save the text of its \"schema\" as the file")
        }
        None => error!(
            "this is neither an Avro schema nor a JSON Schema; if it is the latter, add \"$schema\""
        ),
    })
}
