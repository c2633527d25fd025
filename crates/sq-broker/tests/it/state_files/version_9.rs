//! Opens the fixture of directory version 9, which has a paused mirror whose source is gone.

use super::version_8::unpack;
use crate::commands;
use crate::process::{Process, serve};
use crate::support::child::wait_for_output;
use crate::support::{Client, block_on};

#[test]
fn opens_with_its_mirror_which_can_still_be_promoted() {
    let dir = unpack("v9-mirror");
    let start = || {
        let mut command = serve(&dir.path().join("data"));
        // By today's date, these would remove the fixture's tombstone and its promoted topic's record.
        command.env("SQ_COMPACTION_CHECK_INTERVAL_MS", "1d");
        command.env("SQ_RETENTION_CHECK_INTERVAL_MS", "1d");
        Process::run(&mut command)
    };
    let process = start();
    let sq = |process: &Process, line| commands::sq(process.address, line, "x");
    assert!(sq(&process, "mirror list").unwrap().contains("paused"));
    let refused = sq(&process, "produce t").unwrap_err();
    assert!(refused.contains("read-only copy"), "{refused}");
    sq(&process, "produce done").unwrap();
    let preview = wait_for_output(commands::spawn(
        process.address,
        "mirror promote old --force",
    ));
    let notes = String::from_utf8(preview.stderr).unwrap();
    assert!(
        notes.lines().next().unwrap().contains("may be lost") && notes.contains("here in part"),
        "{notes}"
    );
    sq(&process, "mirror promote old --force --yes").unwrap();
    drop(process);

    let process = start();
    assert!(sq(&process, "mirror list").unwrap().contains("promoted"));
    block_on(async {
        let mut client = Client::connect(process.address).await;
        client.expect_words("t", "2:c=1 4:a=2 5:b 7:seal=").await;
        assert_eq!(client.end("done").await, 2);
    });
}
