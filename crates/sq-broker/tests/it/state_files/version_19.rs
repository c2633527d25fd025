//! Opens the fixture of directory version 19, which has who deleted, a wait for compaction, and a deleted group.

use super::version_8::unpack;
use super::version_15::check_holds;
use crate::commands;
use crate::process::{Process, serve};

#[test]
fn opens_with_its_notes_and_earlier_offsets() {
    let dir = unpack("v19-notes");
    // The second start reads what the first one wrote.
    for is_first in [true, false] {
        let process = Process::run(&mut serve(&dir.path().join("data")));
        let sq = |line| commands::sq(process.address, line, "").unwrap();
        if is_first {
            assert_eq!(sq("topic undo").matches("User:ANONYMOUS").count(), 2);
            sq("group undo deleted --yes");
        }
        check_holds(process.address, is_first);
        assert_eq!(sq("consume waiting"), "1\n2\n3\n");
        let next = if is_first { "2\n" } else { "3\n" };
        assert_eq!(sq("consume waiting --group deleted -n 1"), next);
    }
}
