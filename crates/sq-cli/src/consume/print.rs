//! Prints records in the layout that the flags choose.

use std::io::{self, IsTerminal, Write};

use clap::{Args, ValueEnum};

use super::decode::{Decoder, Outcome};
use super::format::{Consumed, Encoding, Piece, Template, View};
use super::{ConsumeArgs, json};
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
            pieces.extend([field.piece(), Piece::Literal(b"\t".as_slice().into())]);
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
    /// The last line of JSON.
    line: Vec<u8>,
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
            line: Vec::new(),
        })
    }

    pub(super) async fn print(
        &mut self,
        consumed: Consumed<'_>,
        out: &mut impl Write,
    ) -> anyhow::Result<()> {
        if self.decoder.is_idle() {
            return Ok(self.write(consumed, &[None, None], out)?);
        }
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
        Ok(self.write(consumed, &outcomes, out)?)
    }

    fn write(
        &mut self,
        consumed: Consumed<'_>,
        outcomes: &[Outcome; 2],
        out: &mut impl Write,
    ) -> io::Result<()> {
        let [key, value] = outcomes
            .each_ref()
            .map(|outcome| Some(outcome.as_ref()?.as_ref().ok()?.json.as_bytes()));
        let view = View {
            key,
            value,
            escapes: self.escapes,
        };
        match &self.layout {
            Layout::Text(template) => template.write(consumed, view, out),
            Layout::Json { has_topic } => {
                json::write_line(consumed, *has_topic, outcomes, &mut self.line)?;
                view.write(&self.line, out)
            }
        }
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
