//! Restores the fixture whose bucket has the debit of its second transfer, but not the credit.

use std::path::Path;

use super::version_8::unpack;
use crate::commands;
use crate::process::{Process, serve};
use crate::support::child::RunToExit;

fn start(dir: &Path, data: &str) -> Process {
    let mut command = serve(&dir.join(data));
    Process::run(command.env("SQ_REMOTE_URL", dir.join("bucket")))
}

/// The first two debits, the credits, and those that the group has not read.
fn restore(dir: &Path) -> [String; 3] {
    let mut command = std::process::Command::new(env!("CARGO_BIN_EXE_sq"));
    let command = command.args(["restore", "bucket", "--data-dir", "restored"]);
    let output = command.current_dir(dir).run_to_exit();
    let notes = String::from_utf8(output.stderr).unwrap();
    assert!(
        output.status.success() && notes.contains("left out whole"),
        "{notes}"
    );
    let process = start(dir, "restored");
    let lines = [
        "consume debits -n 2",
        "consume credits",
        "consume credits --group transfers",
    ];
    lines.map(|line| commands::sq(process.address, line, "").unwrap())
}

#[test]
fn restores_version_21_without_the_transaction_after_its_cut() {
    let dir = unpack("v21-cuts");
    let [debits, credits, unread] = restore(dir.path());
    assert!(debits.starts_with("-1\nxxx"), "{debits}");
    assert_eq!([credits, unread], ["+1\n", ""]);
}

#[test]
fn opens_version_21_and_backs_up_its_last_transaction() {
    let dir = unpack("v21-cuts");
    commands::sq(start(dir.path(), "data").address, "backup", "").unwrap();
    assert_eq!(restore(dir.path()), ["-1\n-2\n", "+1\n+2\n", ""]);
}
