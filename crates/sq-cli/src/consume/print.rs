//! Prints records in the layout that the flags choose.

use std::collections::BTreeMap;
use std::io::{self, IsTerminal, Write};

use base64::prelude::{BASE64_STANDARD, Engine as _};
use clap::{Args, ValueEnum};
use serde_json::{Value, json};

use super::ConsumeArgs;
use super::decode::{Decoder, Outcome};
use super::format::{Consumed, Encoding, Piece, Template, View};
use crate::delimiter::{self, Delimiter};
use crate::output::note;

const PARTS: [&str; 2] = ["key", "value"];

#[derive(Clone, Debug, Args)]
pub(super) struct PrintFlags {
    /// Comma-separated fields to print, as tab-separated columns [default: value, or topic,value
    /// for several topics].
    #[arg(long, value_name = "FIELDS", ignore_case = true, value_delimiter = ',')]
    print: Vec<Field>,
    /// What to print after each record, such as \r\n or \0. It may be empty.
    #[arg(short = 'D', long, value_name = "SEP", default_value = r"\n", value_parser = delimiter::parse)]
    delimiter: Delimiter,
    /// Print each record as a line of JSON. Bytes that are not UTF-8 become {"base64": "..."}.
    #[arg(long, conflicts_with_all = ["print", "delimiter"])]
    json: bool,
    /// Print each record in this format, such as '%k=%v\n': %t topic, %p partition, %o offset,
    /// %k key, %s or %v value, %K and %S their sizes, %T timestamp, %h headers. %v{hex}, %v{base64}
    /// and %T{iso} convert.
    #[arg(short = 'F', long, conflicts_with_all = ["print", "delimiter", "json"],
        allow_hyphen_values = true, value_parser = format)]
    format: Option<Layout>,
    /// Print to a terminal as to a pipe: escape no control bytes, and decode only if a flag asks for it.
    #[arg(long)]
    raw: bool,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum Field {
    Topic,
    Partition,
    Offset,
    Timestamp,
    Key,
    Headers,
    Value,
}

#[derive(Clone, Debug)]
enum Layout {
    Text(Template),
    Json { has_topic: bool },
}

fn format(text: &str) -> Result<Layout, String> {
    match text {
        // As in rpk.
        "json" => Ok(Layout::Json { has_topic: true }),
        _ => Template::parse(text).map(Layout::Text),
    }
}

impl PrintFlags {
    /// The topic is printed unasked only if there are several, because scripts depend on the output
    /// for one.
    fn layout(&self, has_several_topics: bool) -> Layout {
        if let Some(layout) = &self.format {
            if matches!(layout, Layout::Text(template) if !template.has_token()) {
                note("warning: --format has no token such as %v, so it prints no part of a record");
            }
            return layout.clone();
        }
        if self.json {
            return Layout::Json {
                has_topic: has_several_topics,
            };
        }
        let fields = match &*self.print {
            [] if has_several_topics => &[Field::Topic, Field::Value],
            [] => &[Field::Value][..],
            chosen => chosen,
        };
        let mut pieces = Vec::new();
        for field in fields {
            pieces.extend([field.piece(), Piece::Literal([b'\t'].into())]);
        }
        pieces.pop();
        pieces.push(Piece::Literal(self.delimiter.clone()));
        Layout::Text(Template(pieces))
    }
}

impl Field {
    fn piece(self) -> Piece {
        match self {
            Self::Topic => Piece::Topic,
            Self::Partition => Piece::Partition,
            Self::Offset => Piece::Offset,
            Self::Timestamp => Piece::Timestamp,
            Self::Key => Piece::Key(Encoding::Raw),
            Self::Headers => Piece::Headers,
            Self::Value => Piece::Value(Encoding::Raw),
        }
    }
}

pub(super) struct Printer {
    layout: Layout,
    decoder: Decoder,
    escapes: bool,
}

impl Printer {
    pub(super) async fn open(args: &ConsumeArgs) -> anyhow::Result<Self> {
        let layout = args.output.layout(args.topics.len() > 1);
        let is_terminal = io::stdout().is_terminal() && !args.output.raw;
        let printed = match &layout {
            Layout::Text(template) => template.printed_parts(),
            Layout::Json { .. } => [true; 2],
        };
        let keeps_bytes = matches!(layout, Layout::Json { .. }) && !is_terminal;
        let decoder = Decoder::open(
            &args.schemas,
            &args.broker,
            is_terminal,
            printed,
            keeps_bytes,
        )
        .await?;
        Ok(Self {
            layout,
            decoder,
            escapes: is_terminal,
        })
    }

    pub(super) async fn print(
        &mut self,
        consumed: Consumed<'_>,
        out: &mut impl Write,
    ) -> anyhow::Result<()> {
        let outcomes = self.decoder.decode(consumed.topic, consumed.record).await;
        for message in self.notes(consumed, &outcomes) {
            // Keeps the note beside its record.
            out.flush()?;
            note(message);
        }
        let mut documents = outcomes.iter().flatten().flatten();
        anyhow::ensure!(
            self.escapes
                || matches!(self.layout, Layout::Json { .. })
                || documents.all(|d| d.warning.is_none()),
            "a copy of that record would differ from it; pass --json, which also prints the stored bytes"
        );
        let [key, value] = outcomes
            .each_ref()
            .map(|outcome| Some(outcome.as_ref()?.as_ref().ok()?.json.as_bytes()));
        let view = View {
            key,
            value,
            escapes: self.escapes,
        };
        let written = match &self.layout {
            Layout::Text(template) => template.write(consumed, view, out),
            Layout::Json { has_topic } => {
                let line = with_documents(&record_json(consumed, *has_topic), &outcomes) + "\n";
                view.write(line.as_bytes(), out)
            }
        };
        Ok(written?)
    }

    fn notes(&mut self, consumed: Consumed<'_>, outcomes: &[Outcome; 2]) -> Vec<String> {
        let Consumed {
            topic,
            partition,
            record,
            ..
        } = consumed;
        let mut notes = Vec::new();
        for (name, outcome) in PARTS.into_iter().zip(outcomes) {
            let text = match outcome {
                Some(Err(error)) => self
                    .decoder
                    .reason(error)
                    .map(|why| format!("can't decode the {name}: {why}")),
                Some(Ok(document)) => document
                    .warning
                    .as_ref()
                    .map(|why| format!("the {name} is in doubt: {why}")),
                None => None,
            };
            notes.extend(text.map(|text| {
                format!(
                    "warning: {topic}/{partition} at offset {}: {text}",
                    record.offset
                )
            }));
        }
        notes.extend(self.decoder.hint(record, outcomes).map(str::to_owned));
        notes
    }
}

/// Joins the fields as text, which keeps the order and the long numbers of a document.
fn with_documents(record: &Value, outcomes: &[Outcome; 2]) -> String {
    if outcomes.iter().all(Option::is_none) {
        return record.to_string();
    }
    let fields = record.as_object().into_iter().flatten();
    let mut fields: BTreeMap<_, _> = fields
        .map(|(name, value)| (name.clone(), value.to_string()))
        .collect();
    for (name, outcome) in PARTS.into_iter().zip(outcomes) {
        let mut set =
            |suffix: &str, json: String| drop(fields.insert(format!("{name}{suffix}"), json));
        match outcome {
            None => {}
            Some(Err(error)) => set("_error", json!(error.to_string()).to_string()),
            Some(Ok(document)) => {
                set("", document.json.clone());
                set("_format", json!(document.format).to_string());
                if let Some(message) = &document.message {
                    set("_message", json!(message).to_string());
                }
                if let Some(warning) = &document.warning {
                    set("_warning", json!(warning.to_string()).to_string());
                }
                if document.needs_bytes {
                    set("_bytes", json!(record.get(name)).to_string());
                }
                if let Some(id) = document.id.map(|id| id.to_string()) {
                    set(
                        "_schema_id",
                        id.parse::<u32>().map_or(json!(id), Value::from).to_string(),
                    );
                }
            }
        }
    }
    let fields: Vec<_> = fields
        .iter()
        .map(|(name, json)| format!("\"{name}\":{json}"))
        .collect();
    format!("{{{}}}", fields.join(","))
}

fn record_json(consumed: Consumed<'_>, has_topic: bool) -> Value {
    let record = consumed.record;
    let text = |bytes: &[u8]| match str::from_utf8(bytes) {
        Ok(text) => json!(text),
        Err(_) => json!({ "base64": BASE64_STANDARD.encode(bytes) }),
    };
    let headers = record
        .headers
        .iter()
        .map(|(key, value)| json!({ "key": text(key), "value": value.as_deref().map(text) }));
    let fields = [
        ("partition", json!(consumed.partition)),
        ("offset", json!(record.offset)),
        ("timestamp_ms", json!(record.timestamp)),
        ("key", json!(record.key.as_deref().map(text))),
        ("headers", headers.collect()),
        ("value", json!(record.value.as_deref().map(text))),
    ];
    let topic = has_topic.then(|| ("topic", json!(consumed.topic)));
    // A copy needs it to tell where producers would put the key.
    let count = record.key.as_ref().and(consumed.partition_count);
    let count = count.map(|count| ("partition_count", json!(count)));
    topic.into_iter().chain(fields).chain(count).collect()
}
