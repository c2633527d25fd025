//! Opens the fixture of directory version 13, whose journal has a directory of its own.

use super::version_8::unpack;
use crate::commands;
use crate::process::{Process, serve};
use crate::support::child::RunToExit;

#[test]
#[expect(clippy::disallowed_methods, reason = "follows the error's advice")]
fn opens_with_the_records_in_its_journal_directory() {
    let dir = unpack("v13-journal");
    let (data, journal) = (dir.path().join("data"), dir.path().join("journal"));
    let refused = serve(&data).env("SQ_JOURNAL_DIR", &journal).run_to_exit();
    let (message, owner) = (
        String::from_utf8(refused.stderr).unwrap(),
        journal.join("owner"),
    );
    assert!(
        message.contains(&format!("delete {}", owner.display())),
        "{message}"
    );
    std::fs::remove_file(owner).unwrap();
    for _ in 0..2 {
        let process = Process::run(serve(&data).env("SQ_JOURNAL_DIR", &journal));
        let records = commands::sq(process.address, "consume journaled", "").unwrap();
        assert_eq!(records.matches("journaled-").count(), 72 * 3);
    }
}
