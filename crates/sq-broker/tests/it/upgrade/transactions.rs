//! Checks the transactions that `write_backup` of `make_fixtures.py` sends.
//!
//! Each writes its number and outcome to `ledger`, some keys to the compacted topic `t`, and its number as the offset
//! of group `g`.

use kafka_protocol::messages::InitProducerIdRequest;
use sq_protocol::ResponseError;

use super::Clients;
use crate::support::stateful::{CONCURRENT, words};
use crate::support::{code, eventually, name};

/// The last transaction in the fixture's bucket.
pub(super) const BACKED_UP: usize = 5;
/// The last transaction, which was open at the kill.
pub(super) const OPEN: usize = 8;

/// Each transaction's outcome, and its words that compaction leaves in `t`.
const SENT: [(&str, &[&str]); OPEN] = [
    ("committed", &["2:c=1"]),
    ("aborted", &[]),
    ("committed", &["6:a=2", "7:b"]),
    ("committed", &["9:seal="]),
    ("aborted", &[]),
    ("committed", &["13:d=1"]),
    ("aborted", &[]),
    ("open", &[]),
];

/// Waits until the topic's leader serves exactly `expected`.
async fn expect_words(clients: &mut Clients, topic: &str, is_committed: bool, expected: &[String]) {
    let expected = expected.join(" ");
    let mut found = None;
    eventually("a leader serves the topic", async || {
        for client in &mut clients.all {
            found = found
                .take()
                .or(client.consume(topic, 0, is_committed, 1 << 20).await);
        }
        found.is_some()
    })
    .await;
    assert_eq!(words(&found.unwrap()), expected, "{topic}");
}

/// Waits until the coordinator of `g` gives this error code and stable offset.
async fn expect_offset(clients: &mut Clients, expected: (i16, i64)) {
    eventually(&format!("the group offset is {expected:?}"), async || {
        for client in &mut clients.all {
            if client.group_offset(true).await == expected {
                return true;
            }
        }
        false
    })
    .await;
}

/// Checks that the last transaction is still open, and aborts it by fencing its producer.
pub(super) async fn abort_open(clients: &mut Clients) {
    expect_offset(clients, (code(ResponseError::UnstableOffsetCommit), -1)).await;
    let request = InitProducerIdRequest::default()
        .with_transactional_id(Some(name("p").0.into()))
        .with_transaction_timeout_ms(60_000);
    eventually("the producer is fenced", async || {
        let response = clients.call(4, &request, |r| r.error_code).await;
        assert!(
            matches!(response.error_code, 0 | CONCURRENT),
            "{response:?}"
        );
        response.error_code == 0 && response.producer_epoch > 0
    })
    .await;
}

/// The brokers have the transactions up to `last`, none of which is open any more.
pub(super) async fn check(clients: &mut Clients, last: usize) {
    let (mut all, mut committed, mut compacted, mut offset) = (vec![], vec![], vec![], -1);
    for (number, (outcome, left)) in (1..).zip(&SENT[..last]) {
        // A marker follows each record.
        let word = format!("{}:{number}={outcome}", 2 * (number - 1));
        if *outcome == "committed" {
            committed.push(word.clone());
            offset = number;
        }
        all.push(word);
        compacted.extend(left.iter().map(ToString::to_string));
    }
    expect_offset(clients, (0, offset)).await;
    expect_words(clients, "ledger", false, &all).await;
    expect_words(clients, "ledger", true, &committed).await;
    expect_words(clients, "t", true, &compacted).await;
}
