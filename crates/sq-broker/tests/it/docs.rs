//! Checks the links and the length of the manual, and that every alert has a runbook entry.
#![expect(clippy::disallowed_methods, reason = "reads the manual")]

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

use regex_lite::Regex;

use crate::advised_names::sources;

const ROOT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../..");
const RUNBOOKS: &str = "sq/docs/runbooks.md";
const MAX_WORDS: usize = 32_000;

/// The Markdown files in a folder and below it.
fn pages_in(folder: &Path) -> Vec<PathBuf> {
    let mut pages = Vec::new();
    for entry in fs::read_dir(folder).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() {
            pages.extend(pages_in(&path));
        } else if is_page(&path) {
            pages.push(path);
        }
    }
    pages
}

fn is_page(path: &Path) -> bool {
    path.extension().is_some_and(|extension| extension == "md")
}

/// The lines outside fenced code blocks.
fn prose(page: &str) -> Vec<&str> {
    let (mut lines, mut in_code) = (Vec::new(), false);
    for line in page.lines() {
        if line.trim_start().starts_with("```") {
            in_code = !in_code;
        } else if !in_code {
            lines.push(line);
        }
    }
    lines
}

/// The targets of the inline links and images, except those with a scheme.
fn relative_links(page: &str) -> Vec<String> {
    let outside_code: String = prose(page).join("\n").split('`').step_by(2).collect();
    outside_code
        .split("](")
        .skip(1)
        .filter_map(|rest| rest.split([')', ' ']).next())
        .filter(|target| !target.contains("://"))
        .map(str::to_owned)
        .collect()
}

/// The anchors of the headings, by GitHub's rules.
fn anchors(page: &str) -> BTreeSet<String> {
    let mut anchors = BTreeSet::new();
    for line in prose(page) {
        let Some(heading) = line
            .strip_prefix('#')
            .and_then(|rest| rest.trim_start_matches('#').strip_prefix(' '))
        else {
            continue;
        };
        let mut name = heading.trim().to_lowercase().replace(' ', "-");
        name.retain(|c| c.is_alphanumeric() || c == '-' || c == '_');
        let (mut anchor, mut repeats) = (name.clone(), 0);
        while !anchors.insert(anchor) {
            repeats += 1;
            anchor = format!("{name}-{repeats}");
        }
    }
    anchors
}

fn resolves(page: &Path, link: &str) -> bool {
    let (file, anchor) = link.split_once('#').unwrap_or((link, ""));
    let target = match file {
        "" => page.to_owned(),
        _ => page.parent().unwrap().join(file),
    };
    if anchor.is_empty() || !is_page(&target) {
        return target.exists();
    }
    fs::read_to_string(target).is_ok_and(|text| anchors(&text).contains(anchor))
}

#[test]
fn every_relative_link_resolves() {
    let root = Path::new(ROOT);
    let mut pages = vec![
        root.join("README.md"),
        root.join("CLAUDE.md"),
        root.join("crates/sq-broker/tests/clients/README.md"),
        root.join("crates/sq-broker/tests/fixtures/README.md"),
        root.join("crates/sq-sim-cluster/README.md"),
        root.join("sq/CHANGELOG.md"),
        root.join("sq/public-api/README.md"),
        root.join("sq/todos/README.md"),
        root.join(".github/SECURITY.md"),
    ];
    pages.extend(pages_in(&root.join("sq/docs")));
    pages.extend(pages_in(&root.join("diagrams")));
    let mut broken = Vec::new();
    for page in &pages {
        for link in relative_links(&fs::read_to_string(page).unwrap()) {
            if !resolves(page, &link) {
                let name = page.strip_prefix(root).unwrap().display();
                broken.push(format!("{name}: {link}"));
            }
        }
    }
    assert!(broken.is_empty(), "broken links: {broken:#?}");
}

/// The text of each page for users. Those for contributors are in a folder below.
fn users_pages() -> Vec<String> {
    let folder = Path::new(ROOT).join("sq/docs");
    let mut pages = pages_in(&folder);
    pages.retain(|page| page.parent() == Some(folder.as_path()));
    assert!(!pages.is_empty());
    let read = |page| fs::read_to_string(page).unwrap();
    pages.into_iter().map(read).collect()
}

#[test]
fn the_manual_is_short() {
    let words = users_pages().join("\n").split_whitespace().count();
    assert!(
        words <= MAX_WORDS,
        "the users' pages have {words} words; move rare cases to sq/docs/contributing/details.md"
    );
}

#[test]
fn the_manual_needs_no_design_diagram() {
    let mut links = relative_links(&users_pages().join("\n"));
    links.retain(|link| link.contains("diagrams/"));
    assert!(links.is_empty(), "say it in place: {links:#?}");
}

#[test]
fn messages_name_sections_that_exist() {
    let root = Path::new(ROOT);
    // A literal may continue on the next line before the path.
    let pattern = r#"(?:\\"([^"\\]+)\\" in(?:\\n|\\|\s)+)?(sq/docs/[a-z/-]+\.md)"#;
    let reference = Regex::new(pattern).unwrap();
    let mut sections = 0;
    for source in sources(&root.join("crates")) {
        let text = fs::read_to_string(source).unwrap();
        for found in reference.captures_iter(&text) {
            let page = fs::read_to_string(root.join(&found[2])).unwrap_or_default();
            assert!(!page.is_empty(), "{} is missing", &found[2]);
            if let Some(heading) = found.get(1) {
                let line = format!("# {}\n", heading.as_str());
                assert!(page.contains(&line), "{}", &found[0]);
                sections += 1;
            }
        }
    }
    assert!(sections > 0);
}

#[test]
fn the_index_lists_every_specification() {
    let folder = Path::new(ROOT).join("sq/todos");
    let index = fs::read_to_string(folder.join("README.md")).unwrap();
    for page in pages_in(&folder) {
        let name = page.file_name().unwrap().to_str().unwrap();
        let is_listed = index.contains(&format!("]({name})"));
        assert!(is_listed || name == "README.md", "{name}");
    }
}

#[test]
fn the_link_check_finds_missing_files_and_anchors() {
    let text = "# `sq` and I/O\n[a](a.md#b) `[c](d)` ![e](e.png) [f](https://f)\n\
                ```sh\n# comment [g](h)\n```\n## Again\n## Again\n";
    assert_eq!(relative_links(text), ["a.md#b", "e.png"]);
    let expected = ["sq-and-io", "again", "again-1"].map(str::to_owned);
    assert_eq!(anchors(text), BTreeSet::from(expected));

    let page = Path::new(ROOT).join("README.md");
    for link in ["#sq", "README.md#sq", "sq/docs"] {
        assert!(resolves(&page, link), "{link}");
    }
    for link in [
        "#missing",
        "README.md#missing",
        "missing.md",
        "missing.md#sq",
    ] {
        assert!(!resolves(&page, link), "{link}");
    }
}

#[test]
fn every_alert_links_to_its_runbook_entry() {
    let read = |path| fs::read_to_string(Path::new(ROOT).join(path)).unwrap();
    let (rules, runbooks) = (read("sq/monitoring/alerts.yml"), read(RUNBOOKS));
    let mut alerts = BTreeSet::new();
    for rule in rules.split("- alert: ").skip(1) {
        let alert = rule.lines().next().unwrap();
        let annotation = format!("runbook: {RUNBOOKS}#{}", alert.to_lowercase());
        assert!(
            rule.lines().any(|line| line.trim() == annotation),
            "{alert} lacks the annotation `{annotation}`"
        );
        alerts.insert(alert);
    }
    let entries: BTreeSet<_> = runbooks
        .lines()
        .filter_map(|line| line.strip_prefix("### "))
        .collect();
    assert!(!alerts.is_empty());
    assert_eq!(alerts, entries, "the alerts and the entries of {RUNBOOKS}");
}
