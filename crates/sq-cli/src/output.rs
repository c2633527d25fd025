//! Tables for terminals, pipes and `--json`.

use std::io::{self, IsTerminal as _};
use std::time::{Duration, UNIX_EPOCH};

use clap::Args;
use serde_json::Value;
use sq_config::Unit;
use sq_util::words;
use unicode_width::UnicodeWidthStr as _;

/// One very long id should not widen every row.
const MAX_COLUMN_WIDTH: usize = 100;

/// Tells the user something on standard error, which keeps piped output unchanged.
///
/// A message that may suggest a command goes through the command's [`Context`](crate::Context).
pub fn note(message: impl std::fmt::Display) {
    let line = format!("{}: {message}\n", words::command_name());
    let _ = crate::terminal::write(io::stderr(), &words::with_command_name(line.as_bytes()));
}

/// The output format of a command.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Format {
    /// For pipes. Scripts depend on it.
    Plain,
    Terminal,
    Json,
}

impl Format {
    /// Reports a completed change: "created orders".
    pub fn done(self, verb: &str, name: &str) -> String {
        match self {
            Self::Json => format!("{}\n", serde_json::json!({ verb: name })),
            _ => format!("{verb} {name}\n"),
        }
    }

    /// Reports that `--if-not-exists` found something, such as a topic.
    pub(crate) fn exists(self, kind: &str, name: &str) -> String {
        note(format_args!(
            "{kind} {name:?} already exists, and was left as it is"
        ));
        self.skipped(name)
    }

    /// Reports that `--if-exists` found nothing.
    pub(crate) fn missing(self, kind: &str, name: &str) -> String {
        note(format_args!("{kind} {name:?} does not exist"));
        self.skipped(name)
    }

    pub(crate) fn skipped(self, name: &str) -> String {
        match self {
            Self::Json => self.done("skipped", name),
            _ => String::new(),
        }
    }
}

/// The `--json` flag.
#[derive(Clone, Copy, Debug, Args)]
pub struct FormatFlag {
    /// Print JSON.
    #[arg(long, global = true)]
    json: bool,
}

impl FormatFlag {
    pub fn get(self) -> Format {
        if self.json {
            Format::Json
        } else if io::stdout().is_terminal() {
            Format::Terminal
        } else {
            Format::Plain
        }
    }
}

/// A value, and its text on a terminal if that differs.
#[derive(Clone, Debug)]
pub struct Cell {
    value: Value,
    readable: Option<String>,
}

impl<T: Into<Value>> From<T> for Cell {
    fn from(value: T) -> Self {
        Self {
            value: value.into(),
            readable: None,
        }
    }
}

impl Cell {
    pub fn bytes(bytes: impl Into<Value>) -> Self {
        let units = ["B", "KiB", "MiB", "GiB", "TiB"];
        Self::from(bytes).readable(|value| Some(scaled(value.as_f64()?, 1024.0, &units)))
    }

    pub fn micros(micros: impl Into<Value>) -> Self {
        Self::from(micros).readable(|value| duration(value, 1_000_000, &["µs", "ms", "s"]))
    }

    pub(crate) fn millis(millis: impl Into<Value>) -> Self {
        Self::from(millis).readable(|value| duration(value, 1000, &["ms", "s"]))
    }

    /// A Unix time in milliseconds.
    pub fn time_ms(time_ms: impl Into<Value>) -> Self {
        const YEAR_10000_MS: u64 = 253_402_300_800_000;
        Self::from(time_ms).readable(|value| {
            let ms = value.as_u64().filter(|ms| *ms < YEAR_10000_MS)?;
            Some(
                humantime::format_rfc3339_millis(UNIX_EPOCH + Duration::from_millis(ms))
                    .to_string(),
            )
        })
    }

    /// A setting's value, with its unit on a terminal.
    pub fn setting(key: &str, value: Value) -> Self {
        Self::from(value).readable(|value| {
            let number = value.as_i64().or_else(|| value.as_str()?.parse().ok())?;
            Some(match Unit::of(key) {
                Unit::Count => return None,
                _ if number == -1 || number == i64::MAX => "unlimited".to_owned(),
                unit => unit.format(number),
            })
        })
    }

    #[must_use]
    pub fn readable(mut self, text: impl FnOnce(&Value) -> Option<String>) -> Self {
        self.readable = text(&self.value);
        self
    }

    pub fn text(&self, format: Format) -> String {
        let readable = self.readable.clone().filter(|_| format == Format::Terminal);
        let mut text = readable.unwrap_or_else(|| plain(&self.value));
        if format == Format::Terminal {
            text = text.replace("\\'", "'").replace("\\\"", "\"");
        }
        if text.is_empty() {
            "-".to_owned()
        } else {
            text
        }
    }
}

/// Clients choose many of the strings, so they are escaped.
fn plain(value: &Value) -> String {
    match value {
        Value::Null => String::new(),
        Value::String(text) => text.escape_debug().to_string(),
        Value::Array(items) => items.iter().map(plain).collect::<Vec<_>>().join(","),
        other => other.to_string(),
    }
}

fn duration(value: &Value, per_second: u64, units: &[&str]) -> Option<String> {
    Some(match value.as_u64()? / per_second {
        ..60 => scaled(value.as_f64()?, 1000.0, units),
        seconds => words::duration(seconds),
    })
}

fn scaled(mut number: f64, step: f64, units: &[&str]) -> String {
    let mut index = 0;
    while number >= step - 0.05 && index + 1 < units.len() {
        number /= step;
        index += 1;
    }
    format!(
        "{number:.*} {}",
        index.min(1),
        units.get(index).unwrap_or(&"")
    )
}

/// A listing whose columns are named by their JSON fields.
#[derive(Debug)]
pub struct Table<const N: usize> {
    fields: [&'static str; N],
    rows: Vec<[Cell; N]>,
}

impl<const N: usize> Table<N> {
    pub fn new(fields: [&'static str; N]) -> Self {
        Self {
            fields,
            rows: Vec::new(),
        }
    }

    pub(crate) fn with_rows(mut self, rows: impl IntoIterator<Item = [Cell; N]>) -> Self {
        self.rows.extend(rows);
        self
    }

    pub fn row(&mut self, cells: [Cell; N]) {
        self.rows.push(cells);
    }

    /// Without the columns after the first `M`.
    pub(crate) fn first<const M: usize>(&self) -> Table<M> {
        let rows = self
            .rows
            .iter()
            .filter_map(|row| row.first_chunk().cloned());
        Table::new(self.fields.first_chunk().copied().unwrap_or([""; M])).with_rows(rows)
    }

    /// An array with one object per row.
    pub fn json(&self) -> Value {
        let object = |row: &[Cell; N]| -> Value {
            let values = row.iter().map(|cell| cell.value.clone());
            self.fields.into_iter().zip(values).collect()
        };
        self.rows.iter().map(object).collect()
    }

    /// The first row as an object, with `more` fields.
    pub(crate) fn json_object(
        &self,
        more: impl IntoIterator<Item = (&'static str, Value)>,
    ) -> Value {
        let values = self.rows.iter().flatten().map(|cell| cell.value.clone());
        self.fields.into_iter().zip(values).chain(more).collect()
    }

    /// The rows, without a header.
    pub(crate) fn tab_separated(&self) -> String {
        let line = |row: &[Cell; N]| {
            row.each_ref()
                .map(|cell| cell.text(Format::Plain))
                .join("\t")
                + "\n"
        };
        self.rows.iter().map(line).collect()
    }

    pub fn render(&self, format: Format) -> String {
        if format == Format::Json {
            return format!("{}\n", self.json());
        }
        let is_terminal = format == Format::Terminal;
        let width_of = |text: &str| {
            if is_terminal {
                text.width()
            } else {
                text.chars().count()
            }
        };
        let mut lines = vec![String::new(); self.rows.len() + 1];
        for (index, field) in self.fields.into_iter().enumerate() {
            let cells = || self.rows.iter().filter_map(|row| row.get(index));
            let aligns_right = is_terminal
                && cells().any(|cell| cell.value.is_number())
                && cells().all(|cell| cell.value.is_number() || cell.value.is_null());
            let mut texts = vec![heading(field)];
            texts.extend(cells().map(|cell| cell.text(format)));
            let width = texts.iter().map(|text| width_of(text)).max().unwrap_or(0);
            for (line, text) in lines.iter_mut().zip(&texts) {
                let padding =
                    &" ".repeat(width.min(MAX_COLUMN_WIDTH).saturating_sub(width_of(text)));
                let (left, right) = if aligns_right {
                    (padding, text)
                } else {
                    (text, padding)
                };
                line.extend([left.as_str(), right, "  "]);
            }
        }
        lines
            .iter()
            .flat_map(|line| [line.trim_end(), "\n"])
            .collect()
    }
}

fn heading(field: &str) -> String {
    let name = ["_bytes", "_ms", "_us"]
        .iter()
        .find_map(|unit| field.strip_suffix(unit));
    name.unwrap_or(field).replace('_', "-").to_uppercase()
}

#[cfg(test)]
mod tests {
    use super::{Cell, Format, Table};

    #[test]
    fn a_table_renders_in_each_format() {
        let mut table = Table::new(["name", "size_bytes"]);
        table.row(["注文表".into(), Cell::bytes(1536)]);
        table.row(["a\n".into(), Cell::bytes(None::<u64>)]);
        assert_eq!(
            table.render(Format::Terminal),
            "NAME       SIZE\n注文表  1.5 KiB\na\\n           -\n"
        );
        assert_eq!(
            table.render(Format::Plain),
            "NAME  SIZE\n注文表   1536\na\\n   -\n"
        );
        assert_eq!(
            table.render(Format::Json).trim_end(),
            r#"[{"name":"注文表","size_bytes":1536},{"name":"a\n","size_bytes":null}]"#
        );
    }

    #[test]
    fn terminal_cells_have_units() {
        for (cell, text) in [
            (Cell::bytes(1023), "1023 B"),
            (Cell::bytes((1 << 20) - 1), "1.0 MiB"),
            (Cell::micros(999), "999 µs"),
            (Cell::millis(1500), "1.5 s"),
            (Cell::micros(12_340), "12.3 ms"),
            (Cell::micros(90_000_000), "1m 30s"),
            (
                Cell::time_ms(1_700_000_000_123_i64),
                "2023-11-14T22:13:20.123Z",
            ),
            (Cell::time_ms(i64::MAX), "9223372036854775807"),
            (Cell::time_ms(-1), "-1"),
        ] {
            assert_eq!(cell.text(Format::Terminal), text);
        }
    }
}
