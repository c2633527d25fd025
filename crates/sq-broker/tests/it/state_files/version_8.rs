//! Opens the fixture of directory version 8, whose broker had `SQ_TOPIC_RETENTION_MS=-1`.

use std::fs;
use std::path::Path;
use std::process::Command;

use kafka_protocol::messages::DescribeConfigsRequest;
use kafka_protocol::messages::describe_configs_request::DescribeConfigsResource;
use tempfile::TempDir;

use crate::process::{Process, serve};
use crate::support::child::RunToExit;
use crate::support::{Client, block_on, name};

pub(super) fn unpack(fixture: &str) -> TempDir {
    let dir = TempDir::new().unwrap();
    let archive =
        Path::new(env!("CARGO_MANIFEST_DIR")).join(format!("tests/fixtures/{fixture}.tar.gz"));
    let mut tar = Command::new("tar");
    let unpacked = tar.arg("-xzf").arg(archive).current_dir(&dir).run_to_exit();
    assert!(unpacked.status.success(), "{unpacked:?}");
    dir
}

#[test]
fn opens_with_its_archive_and_recorded_retention() {
    let dir = unpack("v8-state");
    // The second start reads what the first one wrote.
    for _ in 0..2 {
        let mut command = serve(&dir.path().join("data"));
        // By today's date, a pass would remove the fixture's tombstone.
        command.env("SQ_COMPACTION_CHECK_INTERVAL_MS", "1d");
        let process = Process::run(&mut command);
        block_on(async {
            let mut client = Client::connect(process.address).await;
            client.expect_words("t", "2:c=1 4:a=2 5:b 7:seal=").await;
            let resource = DescribeConfigsResource::default()
                .with_resource_type(2)
                .with_resource_name(name("t").0)
                .with_configuration_keys(Some(vec![name("retention.ms").0]));
            let request = DescribeConfigsRequest::default().with_resources(vec![resource]);
            let response = client.call(4, &request).await;
            assert_eq!(response.results[0].configs[0].value.as_deref(), Some("-1"));
        });
    }
}

#[test]
fn its_revision_marks_reveal_a_truncated_metadata_log() {
    let dir = unpack("v8-state");
    let data = dir.path().join("data");
    let log = data.join("@raft/log/0/00000000000000000000.wal");
    let content = fs::read(&log).unwrap();
    let used = content.iter().rposition(|byte| *byte != 0).unwrap();
    fs::write(&log, &content[..used / 2]).unwrap();
    let refused = serve(&data).run_to_exit();
    let message = String::from_utf8(refused.stderr).unwrap();
    assert_eq!(refused.status.code(), Some(1), "{message}");
    assert!(message.contains("older than the other files"), "{message}");
}
