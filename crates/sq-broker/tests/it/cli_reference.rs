//! Generates the reference in `sq/docs/cli.md` from the help that the parser prints.
#![expect(clippy::disallowed_methods, reason = "reads and writes the manual")]

use std::fmt::Write as _;
use std::fs;
use std::process::Command;

use crate::support::child::RunToExit;

const PAGE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../sq/docs/cli.md");
const MARKER: &str = "<!-- The rest of this page is generated. -->\n";
/// A command that has only the options that all client commands share, and `--json`.
const PLAIN_CLIENT: &str = "topic list";

/// An argument or option, and its description.
type Row = (String, String);

#[derive(Default)]
pub(crate) struct Help {
    pub(crate) path: String,
    about: String,
    usages: Vec<String>,
    subcommands: Vec<String>,
    pub(crate) rows: Vec<Row>,
}

impl Help {
    fn of(path: &str) -> Self {
        let mut command = Command::new(env!("CARGO_BIN_EXE_sq"));
        // The help shows the values of variables.
        command.env_clear().args(path.split_whitespace()).arg("-h");
        let text = String::from_utf8(command.run_to_exit().stdout).unwrap();
        // In a section with a long flag, each description has a line of its own.
        let text = text.replace("\n          ", "  ");
        let mut help = Self {
            path: path.to_owned(),
            about: text.lines().next().unwrap().to_owned(),
            ..Self::default()
        };
        for (heading, body) in text.split("\n\n").filter_map(|part| part.split_once(':')) {
            let lines = body.trim().lines().map(str::trim);
            let rows = lines
                .clone()
                .map(|line| line.split_once("  ").unwrap_or((line, "")));
            if heading == "Usage" {
                help.usages.extend(lines.map(str::to_owned));
            } else if heading == "Commands" {
                let names = rows.map(|(name, _)| name).filter(|name| *name != "help");
                help.subcommands.extend(names.map(str::to_owned));
            } else if body.starts_with('\n') {
                let rows = rows.filter(|(name, _)| *name != "-h, --help");
                help.rows
                    .extend(rows.map(|(name, text)| (name.to_owned(), text.trim().to_owned())));
            }
        }
        help.usages.retain(|usage| !usage.ends_with("<COMMAND>"));
        help
    }

    /// Every command at or below `path` that runs without a subcommand.
    pub(crate) fn collect(path: &str, all: &mut Vec<Self>) {
        let mut help = Self::of(path);
        let subcommands = std::mem::take(&mut help.subcommands);
        all.extend((!help.usages.is_empty()).then_some(help));
        for name in subcommands {
            Self::collect(format!("{path} {name}").trim(), all);
        }
    }
}

fn table<'a>(rows: impl IntoIterator<Item = &'a Row>) -> String {
    let mut table = String::new();
    for (name, text) in rows {
        // Markdown would drop a backslash before punctuation, and take <NAME> for a tag.
        let text = text.replace("=]", "]").replace('\\', r"\\");
        let text = text.replace('<', r"\<").replace('*', r"\*");
        let [name, text] = [name, &text].map(|cell| cell.replace('|', r"\|"));
        writeln!(table, "| `{name}` | {text} |").unwrap();
    }
    if !table.is_empty() {
        table.insert_str(0, "\n| Argument | Meaning |\n|---|---|\n");
    }
    table
}

fn reference() -> String {
    let mut all = Vec::new();
    Help::collect("", &mut all);
    let is_json = |(name, text): &Row| name == "--json" && text == "Print JSON";
    let mut shared = Help::of(PLAIN_CLIENT).rows;
    shared.retain(|row| !is_json(row));
    let (global, client): (Vec<_>, Vec<_>) = shared
        .iter()
        .partition(|row| all.iter().all(|help| help.rows.contains(row)));
    let is_client = |help: &Help| client.iter().all(|row| help.rows.contains(row));
    let mut page = format!(
        "\n## Shared options\n\nEvery command takes:\n{}\n`[CONNECTION]` stands for:\n{}\n## Commands\n",
        table(global.iter().copied()),
        table(client.iter().copied()),
    );
    let mut serve = Help::of("serve").rows;
    serve.retain(|row| !global.contains(&row));
    for help in &all {
        let is_shared =
            |row: &Row| global.contains(&row) || is_client(help) && client.contains(&row);
        let mut own: Vec<_> = help
            .rows
            .iter()
            .filter(|row| !is_shared(row) && !is_json(row))
            .collect();
        let options = [
            (
                "[OPTIONS] ",
                own.iter().any(|(name, _)| name.starts_with('-')),
            ),
            ("[--json] ", help.rows.iter().any(is_json)),
            ("[CONNECTION] ", is_client(help)),
        ];
        let options: String = options
            .iter()
            .filter(|(_, has)| *has)
            .map(|(text, _)| *text)
            .collect();
        writeln!(page, "\n### sq {}\n\n{}.\n", help.path, help.about).unwrap();
        for usage in &help.usages {
            let usage = format!("{usage} ").replace("[OPTIONS] ", &options);
            writeln!(page, "`{}`", usage.trim_end()).unwrap();
        }
        if help.path != "serve" && serve.iter().all(|row| own.contains(&row)) {
            own.retain(|row| !serve.contains(row));
            page += "\nIt takes the options of [`sq serve`](#sq-serve).\n";
        }
        page += &table(own);
    }
    page
}

#[test]
fn the_reference_matches_the_parser() {
    let page = fs::read_to_string(PAGE).unwrap();
    let (guide, _) = page.split_once(MARKER).unwrap();
    let expected = [guide, MARKER, &reference()].concat();
    if std::env::var_os("SQ_UPDATE_DOCS").is_some() {
        fs::write(PAGE, expected).unwrap();
    } else {
        let differs = page.lines().zip(expected.lines()).find(|(a, b)| a != b);
        assert!(
            page == expected,
            "sq/docs/cli.md is out of date ({differs:?}); \
             run `SQ_UPDATE_DOCS=1 cargo test cli_reference`"
        );
    }
}
