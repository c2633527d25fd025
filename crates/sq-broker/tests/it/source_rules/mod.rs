//! The workspace's source rules: no folder is on a cycle of imports,
//! crates depend only downward, none holds more than 30% of the lines, the tests that headers name exist,
//! no code decides on the text of an error, none is unused, and some calls stay in their modules.

#![expect(clippy::disallowed_methods, reason = "reads the source tree")]

mod imports;
mod restricted;
mod rules;

use std::fs;
use std::path::Path;

use rules::Workspace;

fn read_into(workspace: &mut Workspace, crates: &Path, dir: &Path) {
    for entry in fs::read_dir(dir).unwrap() {
        let entry = entry.unwrap();
        let (path, name) = (entry.path(), entry.file_name());
        if entry.file_type().unwrap().is_dir() {
            if !["target", "node_modules", "corpus"]
                .iter()
                .any(|skipped| name == *skipped)
            {
                read_into(workspace, crates, &path);
            }
        } else if name == "Cargo.toml" || path.extension().is_some_and(|e| e == "rs") {
            let key = path.strip_prefix(crates).unwrap().to_str().unwrap();
            workspace
                .files
                .insert(key.to_owned(), fs::read_to_string(&path).unwrap());
        }
    }
}

#[test]
fn the_workspace_follows_the_rules() {
    let crates = Path::new(env!("CARGO_MANIFEST_DIR")).parent().unwrap();
    let mut workspace = Workspace {
        architecture: fs::read_to_string(crates.join("../sq/docs/contributing/architecture.md"))
            .unwrap(),
        ..Workspace::default()
    };
    read_into(&mut workspace, crates, crates);
    assert!(workspace.files.contains_key("sq-broker/src/lib.rs"));
    let violations = workspace.violations();
    assert!(violations.is_empty(), "{}", violations.join("\n"));
}

/// The violations in a small workspace that follows the rules, after `text` is appended to `file`.
fn plant(file: &str, text: &str) -> Vec<String> {
    let padding = "\n".repeat(100);
    let files = [
        (
            "sq-a/src/lib.rs",
            "pub mod disk; mod net; mod top; pub use disk::Disk as Old; pub use top::Top;",
        ),
        (
            "sq-a/src/disk/mod.rs",
            "mod file; mod wal; pub use file::Disk;",
        ),
        (
            "sq-a/src/disk/file.rs",
            "use super::wal::frame::Frame; pub struct Disk;",
        ),
        ("sq-a/src/disk/wal.rs", "pub mod frame;"),
        ("sq-a/src/disk/wal/frame.rs", "pub struct Frame;"),
        ("sq-a/src/net.rs", "use crate::disk::Disk; pub struct Net;"),
        (
            "sq-a/src/top.rs",
            "use crate::{disk::{self, Disk}, net::Net}; pub struct Top;",
        ),
        (
            "sq-b/Cargo.toml",
            "[package]\n[dependencies]\nsq-a.workspace = true\n",
        ),
    ];
    let mut workspace = Workspace::default();
    let mut append = |file: &str, text: &str| {
        let source = workspace.files.entry(file.to_owned()).or_default();
        source.extend([text, "\n"]);
    };
    for (file, text) in files {
        append(file, text);
    }
    for name in ["sq-a", "sq-b", "sq-c", "sq-d"] {
        append(&format!("{name}/Cargo.toml"), "");
        append(&format!("{name}/src/lib.rs"), &padding);
    }
    append(file, text);
    workspace.architecture = "| `sq-a` | |\n| `sq-b` | |\n| `sq-c` | |\n| `sq-d` | |\n".into();
    workspace.violations()
}

#[track_caller]
fn assert_found(file: &str, text: &str, expected: &str) {
    let found = plant(file, text);
    assert!(
        found.first().is_some_and(|first| first.contains(expected)),
        "{text}: {found:?}"
    );
}

#[test]
fn a_cycle_through_a_folder_is_found() {
    let frame = "sq-a/src/disk/wal/frame.rs";
    assert_found(frame, "use crate::net::Net;", "sq_a::disk is on a cycle");
    assert_found(frame, "fn f(_: crate::Top) {}", "sq_a::disk is on a cycle");
    assert_found(
        frame,
        "use super::super::Disk;",
        "sq_a::disk::wal is on a cycle",
    );
    let after_literals = r##"fn f<'a>() { ('"', '\'', "\"", r#"""#); } #[cfg(test)] mod tests {} use crate::top::*;"##;
    assert_found(frame, after_literals, "sq_a::disk is on a cycle");
}

#[test]
fn an_upward_dependency_is_found() {
    let upward = "sq-a depends on sq-b";
    assert_found(
        "sq-a/Cargo.toml",
        "[dependencies]\nsq-b.workspace = true",
        upward,
    );
    assert_found(
        "sq-a/Cargo.toml",
        "[target.'cfg(unix)'.dependencies]\nsq-b = { workspace = true }",
        upward,
    );
    assert_found("sq-e/Cargo.toml", "", "sq-e is missing from the code map");
}

#[test]
fn a_large_crate_is_found_however_lines_are_counted() {
    let lines = "\n".repeat(50);
    for (file, counts) in [
        ("sq-b/tests/it/main.rs", 1),
        ("sq-b/src/tests.rs", 2),
        ("sq-b/src/lib.rs", 4),
    ] {
        let found = plant(file, &lines);
        assert_eq!(found.len(), counts, "{found:?}");
        assert!(found.iter().all(|line| line.starts_with("sq-b holds")));
    }
    assert_eq!(
        plant("sq-b/src/lib.rs", &format!("mod tests {{\n{lines}}}")).len(),
        3
    );
}

#[test]
fn a_rule_that_names_a_missing_test_is_found() {
    let file = "sq-a/src/rule.rs";
    let text = "//! Checked by `here` and\n//! `gone`. Not `this`.\nasync fn here() {}";
    assert_eq!(plant(file, text), [format!("{file} names no test: gone")]);
}

#[test]
fn a_decision_on_a_message_is_found() {
    for text in [
        "if error.to_string().starts_with(OLD) {}",
        "if error\n    .to_string()\n    .contains(\"old\") {}",
        "if !format!(\"{error:#}\").contains(\"old\") {}",
        "Err(error) if error.to_string() == OLD => {}",
        "Failed(reason) if reason.starts_with(OLD) => {}",
    ] {
        assert_found("sq-a/src/net.rs", text, "decides on a message");
        assert_eq!(
            plant("sq-a/src/net.rs", &format!("#[test]\n{text}")),
            [""; 0]
        );
    }
}

#[test]
fn tests_comments_and_re_exports_break_no_rule() {
    for (file, text) in [
        (
            "sq-a/src/disk/file.rs",
            "// crate::Top\nconst TEXT: &str = \"crate::Old\";",
        ),
        (
            "sq-a/src/disk/file.rs",
            "#[cfg(test)] mod tests { use crate::{Old, Top}; }",
        ),
        (
            "sq-b/src/lib.rs",
            "pub use sq_a::Old; use sq_a::disk::Disk;",
        ),
        (
            "sq-a/Cargo.toml",
            "[dev-dependencies]\nsq-b.workspace = true",
        ),
    ] {
        assert_eq!(plant(file, text), [""; 0], "{text}");
    }
}

#[test]
fn an_unused_public_function_is_found() {
    assert_found("sq-a/src/top.rs", "pub fn spare() {}", "nothing uses spare");
    assert_eq!(
        plant("sq-a/src/top.rs", "pub fn used() { used() }"),
        [""; 0]
    );
}
