//! Checks that the commands, flags and settings which messages, alerts and runbooks name exist.
#![expect(clippy::disallowed_methods, reason = "reads the source")]

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

use regex_lite::Regex;
use sq_config::{Loader, dynamic, topic_input};

use crate::help::Help;

const ROOT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../..");
/// The beginnings of names that look like sq's, but belong to Kafka's clients or to Helm.
const FOREIGN: &str = "advised_names.txt";

struct Names {
    commands: Vec<Help>,
    settings: Vec<&'static str>,
    foreign: String,
    command: Regex,
}

impl Names {
    fn new() -> Self {
        let mut commands = Vec::new();
        Help::collect("", &mut commands);
        let mut settings: Vec<_> = topic_input::names().collect();
        settings.extend(Loader::default().describe().map(|(key, ..)| key));
        let here = Path::new(ROOT).join("crates/sq-broker/tests/it");
        Self {
            commands,
            settings,
            foreign: fs::read_to_string(here.join(FOREIGN)).unwrap(),
            command: Regex::new(r"(`?)\bsq ([a-z][^`;,|\n]*)").unwrap(),
        }
    }

    /// What `text` names and sq lacks.
    fn unknown(&self, text: &str) -> Vec<String> {
        let mut unknown = Vec::new();
        for found in self.command.captures_iter(text) {
            let first = words(&found[2]).next().unwrap();
            // Outside backticks, sq may be the subject of a sentence.
            let is_command = !found[1].is_empty() || !self.below(first).is_empty();
            if is_command && !self.has_command(&found[2]) {
                unknown.push(format!("sq {}", &found[2]));
            }
        }
        for word in words(text) {
            let is_known = if is_long_flag(word) {
                self.commands.iter().any(|help| has_flag(help, word))
            } else {
                !word.contains('.') || !self.is_unknown_setting(word)
            };
            unknown.extend((!is_known).then(|| word.to_owned()));
        }
        unknown.retain(|name| !self.foreign.lines().any(|line| name.starts_with(line)));
        unknown
    }

    /// The commands whose words start with those of `path`.
    fn below(&self, path: &str) -> Vec<&Help> {
        let is_below = |help: &&Help| format!("{} ", help.path).starts_with(&format!("{path} "));
        self.commands.iter().filter(is_below).collect()
    }

    fn has_command(&self, line: &str) -> bool {
        let (mut path, mut found) = (Vec::new(), Vec::<&Help>::new());
        for word in words(line) {
            // What follows a whole command is its arguments.
            if found.len() == 1 && found[0].path == path.join(" ") || word.starts_with('-') {
                break;
            }
            path.push(word);
            found = self.below(&path.join(" "));
        }
        let mut flags = words(line).filter(|word| is_long_flag(word));
        !found.is_empty() && flags.all(|flag| found.iter().any(|help| has_flag(help, flag)))
    }

    /// A dotted word counts as a setting if it starts or ends like one.
    fn is_unknown_setting(&self, word: &str) -> bool {
        let mut settings = self.settings.iter().filter(|key| key.contains('.'));
        let is_alike = settings.any(|key| {
            key.split('.').next() == word.split('.').next()
                || key.rsplit('.').next() == word.rsplit('.').next()
        });
        let is_key_or_table = |key: &&str| format!("{key}.").starts_with(&format!("{word}."));
        is_alike
            && !self.settings.iter().any(is_key_or_table)
            && dynamic::find(word).is_none()
            && dynamic::group_key(word).is_err()
    }
}

fn words(text: &str) -> impl Iterator<Item = &str> {
    let words = text.split(|c: char| !c.is_ascii_alphanumeric() && !"-_.".contains(c));
    let words = words.map(|word| word.trim_matches('.'));
    words.filter(|word| !word.is_empty() && word.rsplit('.').next() != Some("md"))
}

/// One that ends in a hyphen continues with a placeholder.
fn is_long_flag(word: &str) -> bool {
    let name = word.strip_prefix("--").unwrap_or_default();
    name.starts_with(char::is_alphabetic) && !name.ends_with('-') && name != "help"
}

fn has_flag(help: &Help, flag: &str) -> bool {
    let mut rows = help.rows.iter();
    rows.any(|(name, _)| words(name).any(|word| word == flag))
}

/// Neither a single word nor a list of properties.
fn is_sentence(text: &str) -> bool {
    let dotted = words(text).filter(|word| word.contains('.'));
    text.contains(' ') && dotted.count() * 3 <= words(text).count() * 2
}

/// The sentences among the string literals, up to the file's tests.
fn messages(source: &str) -> Vec<String> {
    let (mut all, mut open) = (Vec::new(), None::<String>);
    let is_test = |line: &str| line == "#[test]" || line.ends_with("mod tests {");
    let lines = source.lines().map(str::trim);
    for line in lines.take_while(|line| !is_test(line)) {
        let is_raw = line.contains("r#\"") && line.contains("\"#");
        if open.is_none() && (is_raw || line.starts_with("//") || !line.contains('"')) {
            continue;
        }
        let line = line.replace("'\"'", "");
        let mut letters = line.chars();
        while let Some(letter) = letters.next() {
            match (letter, open.as_mut()) {
                ('"', None) => open = Some(String::new()),
                ('"', Some(_)) => all.extend(open.take().filter(|text| is_sentence(text))),
                ('\\', Some(text)) => text.extend(letters.next().map(|_| '\n')),
                (_, Some(text)) => text.push(letter),
                (_, None) => {}
            }
        }
    }
    all
}

/// The Rust files of the product.
pub(crate) fn sources(folder: &Path) -> Vec<PathBuf> {
    let mut files = Vec::new();
    for entry in fs::read_dir(folder).unwrap() {
        let path = entry.unwrap().path();
        let name = path.file_name().unwrap().to_string_lossy();
        let skipped = ["test", "bench", "sq-sim", "fuzz", "examples"];
        if skipped.iter().any(|part| name.contains(part)) {
            continue;
        }
        if path.is_dir() {
            files.extend(sources(&path));
        } else if path.extension().is_some_and(|extension| extension == "rs") {
            files.push(path);
        }
    }
    files
}

#[test]
fn every_advised_command_flag_and_setting_exists() {
    let (names, root) = (Names::new(), Path::new(ROOT));
    for wrong in [
        "run `sq topics`",
        "see sq cluster state",
        "run `sq topic list --force`",
        "pass --forced",
        "raise limits.max_conections.",
        "raise retension.ms",
    ] {
        let source = format!("// \"\nf('\"', \"\\\"a\\\" \\\n    {wrong}\");");
        assert_eq!(names.unknown(&messages(&source)[0]).len(), 1, "{wrong}");
    }
    let mut files = sources(&root.join("crates"));
    files.extend(["sq/monitoring/alerts.yml", "sq/docs/runbooks.md"].map(|path| root.join(path)));
    let (mut unknown, mut count) = (BTreeSet::new(), 0);
    for path in files {
        let text = fs::read_to_string(&path).unwrap();
        let path = path.strip_prefix(root).unwrap();
        let texts = if path.starts_with("crates") {
            messages(&text)
        } else {
            vec![text]
        };
        count += texts.len();
        let found = texts.iter().flat_map(|text| names.unknown(text));
        unknown.extend(found.map(|name| format!("{}: {name}", path.display())));
    }
    assert!(count > 1000, "only {count} messages were found");
    assert!(
        unknown.is_empty(),
        "correct these, or list the names of other programs in {FOREIGN}: {unknown:#?}"
    );
}
