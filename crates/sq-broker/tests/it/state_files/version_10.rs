//! Opens the fixture of directory version 10, which has quotas and dynamic settings.

use super::version_8::unpack;
use crate::commands;
use crate::process::{Process, serve};

#[test]
fn opens_with_its_quotas_and_settings() {
    let dir = unpack("v10-overrides");
    // The second start reads what the first one wrote.
    for _ in 0..2 {
        let process = Process::run(&mut serve(&dir.path().join("data")));
        let words = |line| {
            let output = commands::sq(process.address, line, "").unwrap();
            let words = output.lines().skip(1).flat_map(str::split_whitespace);
            words.collect::<Vec<_>>().join(" ")
        };
        assert_eq!(
            words("config list"),
            "cluster log.retention.ms -1 cluster broker 1 num.partitions 2 broker \
             group g consumer.session.timeout.ms 50000 group"
        );
        assert_eq!(
            words("quota list"),
            "<default> app - request_percentage 12.5 - - 10.0.0.1 connection_creation_rate 5"
        );
        assert_eq!(words("consume t"), "b");
    }
}
