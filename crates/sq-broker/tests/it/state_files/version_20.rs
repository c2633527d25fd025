//! Opens the fixture of directory version 20, whose cached topic has a gap and the mark of an unclean stop.

use super::version_8::unpack;
use crate::commands;
use crate::process::{Process, serve};

#[test]
fn opens_with_its_gap_and_adds_one_for_the_mark() {
    let dir = unpack("v20-cached");
    let process = Process::run(&mut serve(&dir.path().join("data")));
    let sq = |line, input| commands::sq(process.address, line, input).unwrap();
    sq("produce cached", "new\n");
    assert_eq!(sq("consume cached", ""), "before\nafter\nnew\n");
    // Two records and two gaps precede it.
    assert_eq!(sq("consume cached --from 2097154", ""), "new\n");
    assert_eq!(sq("consume cached --from 1048578", ""), "new\n");
}
