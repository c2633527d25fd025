//! Opens the fixture of directory version 15, which holds records and a topic for an undo.

use std::net::SocketAddr;

use super::version_8::unpack;
use crate::commands;
use crate::process::{Process, serve};

#[test]
fn opens_with_everything_that_was_held() {
    let dir = unpack("v15-undo");
    // The second start reads what the first one wrote.
    for is_first in [true, false] {
        let process = Process::run(&mut serve(&dir.path().join("data")));
        check_holds(process.address, is_first);
    }
}

pub(crate) fn check_holds(broker: SocketAddr, is_first: bool) {
    let sq = |line| commands::sq(broker, line, "").unwrap();
    if is_first {
        assert_eq!(sq("consume trimmed"), "c\nd\n");
        sq("topic undo trimmed --yes");
        sq("topic undo reused --as old --yes");
    }
    assert_eq!(sq("consume trimmed"), "a\nb\nc\nd\n");
    assert_eq!(sq("consume reused"), "new\n");
    assert_eq!(sq("consume after"), "h\ni\nj\n");
    assert_eq!(sq("consume old"), "e\nf\ng\n");
    assert!(sq("topic describe old --json").contains("123456"));
    let rest = if is_first { "f\n" } else { "g\n" };
    assert_eq!(sq("consume old --group g -n 1"), rest);
}
