//! Opens the fixtures of directory version 21.

use super::version_8::unpack;
use crate::commands;
use crate::process::{Process, serve};

#[test]
fn opens_with_its_swap() {
    let dir = unpack("v21-swap");
    // The second start reads what the first one wrote.
    for (rest, other) in [("b\n", "y\n"), ("c\n", "z\n")] {
        let process = Process::run(&mut serve(&dir.path().join("data")));
        let sq = |line| commands::sq(process.address, line, "").unwrap();
        assert_eq!(sq("consume orders"), "a\nb\nc\n");
        assert_eq!(sq("consume orders --group g -n 1"), rest);
        assert_eq!(sq("consume orders-new --group g -n 1"), other);
    }
}

#[test]
fn a_swap_waits_for_the_upgrade_to_be_finalized() {
    let dir = unpack("v19-notes");
    let process = Process::run(&mut serve(&dir.path().join("data")));
    let sq = |line| commands::sq(process.address, line, "");
    let refusal = sq("topic undo reused --swap --yes").unwrap_err();
    assert!(refusal.contains("`sq upgrade finalize --yes -") && refusal.contains("--as NAME"));
    sq("upgrade finalize --yes").unwrap();
    sq("topic undo reused --swap --yes").unwrap();
    assert_eq!(sq("consume reused --group g -n 1").unwrap(), "f\n");
}

#[test]
fn replays_the_ring_and_skips_offsets_without_shared_memory() {
    let dir = unpack("v21-ring");
    let process = Process::run(&mut serve(&dir.path().join("data")));
    let sq = |line, input| commands::sq(process.address, line, input).unwrap();
    sq("produce cached", "new\n");
    assert_eq!(sq("consume cached", ""), "synced\nunsynced\nnew\n");
    assert_eq!(sq("consume cached --from 1048578", ""), "new\n");
}
