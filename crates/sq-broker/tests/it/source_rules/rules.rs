//! The rules. Each returns a line for every violation.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use super::imports::{Imports, Path};
use super::restricted;

const MAX_SHARE_PERCENT: usize = 30;
/// Crates that are not part of the product, and would flatter the shares of the others.
const TOOLS: [&str; 2] = ["sq-bench", "sq-sim-cluster"];

const LIBRARIES: [&str; 3] = ["sq-sim/", "sq-storage/", "sq-roll/"];

const TESTS_BEGIN: [&str; 3] = ["mod tests {", "#[test]", "#[tokio::test]"];
/// They read the errors of other software, which reports some causes only as text.
const FOREIGN_MESSAGES: [&str; 2] = ["sq-sim/src/resolver.rs", "sq-remote/src/store/error.rs"];

/// The text that the rules read.
#[derive(Clone, Default)]
pub(super) struct Workspace {
    /// The Rust files and manifests, by their path below `crates/`.
    pub(super) files: BTreeMap<String, String>,
    /// `sq/docs/contributing/architecture.md`, whose code map lists the crates from the lowest up.
    pub(super) architecture: String,
}

impl Workspace {
    pub(super) fn violations(&self) -> Vec<String> {
        let mut roots = Vec::new();
        for (name, _) in self.manifests() {
            let library = name.replace('-', "_");
            roots.push((format!("{library}_main"), format!("{name}/src/main.rs")));
            roots.push((library, format!("{name}/src/lib.rs")));
        }
        let mut imports = Imports::default();
        for (name, root) in roots
            .iter()
            .filter(|(_, root)| self.files.contains_key(root))
        {
            imports.add_crate(name, root, &self.files);
        }
        let trails: Vec<_> = imports
            .all
            .iter()
            .map(|import| imports.resolve(&import.module, &import.path))
            .collect();
        [
            cycles(&imports, &trails),
            self.upward_dependencies(),
            self.large_crates(),
            self.missing_tests(),
            self.decisions_on_messages(),
            self.restricted_calls(),
            self.dead_declarations(),
        ]
        .concat()
    }

    fn manifests(&self) -> impl Iterator<Item = (&str, &str)> {
        self.files.iter().filter_map(|(path, text)| {
            let (name, file) = path.split_once('/')?;
            (file == "Cargo.toml").then_some((name, text.as_str()))
        })
    }

    fn upward_dependencies(&self) -> Vec<String> {
        let rows = self.architecture.lines();
        let order: Vec<_> = rows
            .filter_map(|row| Some(row.strip_prefix("| `")?.split_once("` |")?.0))
            .collect();
        let rank = |name: &str| order.iter().position(|listed| *listed == name);
        let mut found = Vec::new();
        for (name, manifest) in self.manifests() {
            if rank(name).is_none() {
                found.push(format!("{name} is missing from the code map"));
                continue;
            }
            // Tests may use a higher crate.
            let tables = manifest
                .split("\n[")
                .filter(|table| !table.starts_with("dev-dependencies"));
            for line in tables
                .flat_map(str::lines)
                .filter(|line| line.starts_with("sq-"))
            {
                let dependency = line.split(['.', ' ']).next().unwrap();
                if rank(dependency) >= rank(name) {
                    found.push(format!(
                        "{name} depends on {dependency}, which is later in the code map"
                    ));
                }
            }
        }
        found
    }

    /// The names after "Checked by" in a module's header are functions or planted bugs.
    fn missing_tests(&self) -> Vec<String> {
        let mut known = BTreeSet::new();
        for (path, text) in &self.files {
            for line in text.lines().map(str::trim_start) {
                let line = line.strip_prefix("async ").unwrap_or(line);
                let function = line.strip_prefix("fn ").and_then(|f| f.split('(').next());
                let bug = line.strip_suffix(',');
                known.extend(function.or(bug.filter(|_| path.ends_with("/mutants.rs"))));
            }
        }
        let mut found = Vec::new();
        for (path, text) in &self.files {
            let header = text.lines().take_while(|line| line.starts_with("//!"));
            let header: String = header.collect();
            for rest in header.split("Checked by").skip(1) {
                let sentence = rest.split('.').next().unwrap();
                let names = sentence.split('`').skip(1).step_by(2);
                let missing = names.filter(|name| !known.contains(name));
                found.extend(missing.map(|name| format!("{path} names no test: {name}")));
            }
        }
        found
    }

    /// Each source file of the product, without its tests, comments and white space.
    fn product_code(&self) -> impl Iterator<Item = (&str, String)> {
        self.files.iter().filter_map(|(path, text)| {
            let (name, file) = path.split_once('/')?;
            let is_product =
                !TOOLS.contains(&name) && file.starts_with("src/") && !file.contains("test");
            let lines = text.lines().take_while(|line| !TESTS_BEGIN.contains(line));
            let lines = lines.filter(|line| !line.trim_start().starts_with("//"));
            is_product.then(|| {
                (
                    path.as_str(),
                    lines.flat_map(str::split_whitespace).collect(),
                )
            })
        })
    }

    /// The compiler takes a public function or constant of the program for used.
    fn dead_declarations(&self) -> Vec<String> {
        let words = |text| str::split(text, |c: char| !c.is_alphanumeric() && c != '_');
        let mut mentions = HashMap::<_, u32>::new();
        for word in self.files.values().flat_map(|text| words(text)) {
            *mentions.entry(word).or_default() += 1;
        }
        let mut found = Vec::new();
        for (path, text) in &self.files {
            if LIBRARIES.iter().any(|library| path.starts_with(library)) || !path.contains("/src/")
            {
                continue;
            }
            let names = text.lines().filter_map(|line| {
                let rest = line.trim_start().strip_prefix("pub ")?;
                let mut starts = ["fn ", "async fn ", "const fn ", "const "].into_iter();
                words(starts.find_map(|start| rest.strip_prefix(start))?).next()
            });
            let dead = names.filter(|name| mentions[name] == 1);
            found.extend(dead.map(|name| format!("{path}: nothing uses {name}")));
        }
        found
    }

    fn restricted_calls(&self) -> Vec<String> {
        let all = self.product_code();
        all.flat_map(|(path, code)| restricted::violations(path, &code))
            .collect()
    }

    /// No code compares the text of an error. This finds the usual forms.
    fn decisions_on_messages(&self) -> Vec<String> {
        let messages = [
            "error.to_string()",
            "{error}\")",
            "{error:#}\")",
            "reason",
            "refusal",
        ];
        let tests = [
            ".contains(",
            ".starts_with(",
            ".ends_with(",
            ".split_once(",
            "==\"",
        ];
        let mut found = Vec::new();
        for (path, code) in self.product_code() {
            if FOREIGN_MESSAGES.contains(&path) {
                continue;
            }
            for message in messages {
                let is_text = message.ends_with(')');
                let decides = |rest: &str| {
                    tests.iter().any(|test| rest.starts_with(test))
                        || is_text && rest.starts_with("==")
                };
                if code.split(message).skip(1).any(decides) {
                    found.push(format!("{path} decides on a message: {message}"));
                }
            }
        }
        found
    }

    fn large_crates(&self) -> Vec<String> {
        const COUNTS: [&str; 4] = [
            "all Rust files",
            "src/",
            "src/ without test files",
            "src/ without tests",
        ];
        let mut sizes: BTreeMap<&str, [usize; 4]> = BTreeMap::new();
        for (path, text) in &self.files {
            let (name, file) = path.split_once('/').unwrap();
            let Some(file) = file.strip_suffix(".rs") else {
                continue;
            };
            let is_source = file.starts_with("src/");
            let is_product = is_source
                && !file
                    .split('/')
                    .any(|part| part.ends_with("tests") || part == "testing");
            let mut lines = text.split('\n');
            let before_tests = lines
                .by_ref()
                .take_while(|line| *line != "mod tests {")
                .count();
            let all = before_tests + lines.count();
            let counts = [
                (true, all),
                (is_source, all),
                (is_product, all),
                (is_product, before_tests),
            ];
            for (size, (counts, lines)) in sizes.entry(name).or_default().iter_mut().zip(counts) {
                *size += if counts { lines } else { 0 };
            }
        }
        let mut found = Vec::new();
        for (index, counted) in COUNTS.iter().enumerate() {
            let product = sizes.iter().filter(|(name, _)| !TOOLS.contains(name));
            let total: usize = product.map(|(_, size)| size[index]).sum();
            for (name, size) in sizes.iter().map(|(name, size)| (name, size[index])) {
                if size * 100 > total * MAX_SHARE_PERCENT {
                    found.push(format!("{name} holds {size} of {total} lines in {counted}, over {MAX_SHARE_PERCENT}%"));
                }
            }
        }
        found
    }
}

/// Among the children of each module, no folder may be on a cycle of imports. The files of one
/// folder may use one another, and the module that declares them.
fn cycles(imports: &Imports<'_>, trails: &[Vec<Path<'_>>]) -> Vec<String> {
    // For each module, the siblings that it imports, with an example.
    let mut edges: BTreeMap<&[&str], BTreeMap<&[&str], usize>> = BTreeMap::new();
    for (number, (import, trail)) in imports.all.iter().zip(trails).enumerate() {
        let Some(target) = trail.last() else {
            continue;
        };
        let fork = import.module.iter().zip(target).position(|(a, b)| a != b);
        if let Some(fork @ 1..) = fork {
            let targets = edges.entry(&import.module[..=fork]).or_default();
            targets.entry(&target[..=fork]).or_insert(number);
        }
    }
    let mut found = Vec::new();
    for folder in &imports.folders {
        // A breadth-first search finds the shortest cycle.
        let (mut routes, mut seen) = (vec![(&folder[..], String::new())], BTreeSet::new());
        while !routes.is_empty() {
            let (from, route) = routes.remove(0);
            for (to, number) in edges
                .get(from)
                .into_iter()
                .flatten()
                .filter(|(to, _)| seen.insert(**to))
            {
                let import = &imports.all[*number];
                let route = format!(
                    "{route}\n  {} imports {}",
                    import.file,
                    import.path.join("::")
                );
                if to == folder {
                    found.push(format!("{} is on a cycle:{route}", folder.join("::")));
                }
                routes.push((to, route));
            }
        }
    }
    found
}
