//! Opens the fixture of directory version 16, whose share group has records that wait for their dead letters.

use std::net::SocketAddr;

use super::version_8::unpack;
use crate::commands;
use crate::process::{Process, serve};
use crate::support::{block_on, eventually};

#[test]
fn opens_with_the_dead_letters_that_were_due() {
    let dir = unpack("v16-dead-letters");
    let process = Process::run(&mut serve(&dir.path().join("data")));
    block_on(check_dead_letters(process.address, true));
}

pub(crate) async fn check_dead_letters(broker: SocketAddr, is_first: bool) {
    let sq = |line| commands::sq(broker, line, "").unwrap();
    if is_first {
        sq("topic create dlq.t --config errors.deadletterqueue.group.enable=true");
    }
    eventually("both dead letters are written", async || {
        sq("consume dlq.t") == "b\nc\n"
    })
    .await;
}
