//! What the broker logs about clients that are too old.

use bytes::BytesMut;
use kafka_protocol::protocol::Encodable;
use rustix::process::Signal;
use tokio::io::AsyncWriteExt;

use crate::process::{Process, serve};
use crate::support::child::Watched;
use crate::support::{Batch, Client, block_on, fetch, forged, produce};

fn body(request: &impl Encodable, version: i16) -> Vec<u8> {
    let mut bytes = BytesMut::new();
    request.encode(&mut bytes, version).unwrap();
    bytes.into()
}

async fn send(broker: &Process, client_id: &str, key: i16, version: i16, body: &[u8]) {
    let header = [key, version, 0, 7, client_id.len().try_into().unwrap()].map(i16::to_be_bytes);
    let frame = [header.as_flattened(), client_id.as_bytes(), body].concat();
    let length = u32::try_from(frame.len()).unwrap().to_be_bytes();
    let mut client = Client::connect(broker.address).await;
    client
        .stream
        .write_all(&[&length, &frame[..]].concat())
        .await
        .unwrap();
    client.receive_frame().await;
}

#[test]
#[expect(clippy::disallowed_methods, reason = "reads a real broker's log")]
fn each_old_client_gets_one_warning_with_its_remedy() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("log");
    let mut broker = Process::started(Watched::with_log(
        &mut serve(&dir.path().join("data")),
        &path,
    ));
    let batch = Batch::of(1).bytes();
    let write = |batch| body(&produce("t", 0, -1, batch), 3);
    let read = |topic| body(&fetch(topic, 0, 0).with_max_wait_ms(0), 4);
    let (format, zstd) = (
        "before Kafka 0.11. Set its Kafka version",
        "zstd records. Set its Kafka version",
    );
    let long = "x".repeat(30_000);
    let old = [
        ("Telegraf", 1, 3, vec![], format),
        ("produce 2", 0, 2, write(batch.clone()).split_off(2), format),
        ("magic 1", 0, 3, write(forged(&batch, 16, &[1])), format),
        ("writes zstd", 0, 3, write(forged(&batch, 22, &[4])), zstd),
        ("reads zstd", 1, 4, read("z"), zstd),
        ("preview", 76, 0, vec![], "Kafka 4.1 or later"),
        ("a\n\x1b[2J", 1, 0, vec![], r#""a\n\u{1b}[2J""#),
        (long.as_str(), 1, 0, vec![], "x...\""),
    ];
    block_on(async {
        let mut client = Client::connect(broker.address).await;
        client.create("t", 1, &[]).await;
        client.create("z", 1, &[("compression.type", "zstd")]).await;
        for (client_id, key, version, body, _) in old.iter().chain(&old) {
            send(&broker, client_id, *key, *version, body).await;
        }
        send(&broker, "works", 0, 3, &write(batch)).await;
        send(&broker, "works", 1, 4, &read("t")).await;
    });
    broker.signal(Signal::TERM);
    assert_eq!(broker.wait(), Some(0));
    let logged = std::fs::read_to_string(path).unwrap();
    let lines: Vec<_> = logged
        .lines()
        .filter(|line| line.contains("client is too old"))
        .collect();
    assert_eq!(lines.len(), old.len(), "{logged}");
    for (line, (.., expected)) in lines.iter().zip(&old) {
        assert!(line.contains(expected) && line.len() < 1_000, "{line}");
    }
    assert!(lines[0].contains(r#"client_id="Telegraf""#), "{logged}");
    assert!(!logged.contains("not supported"), "{logged}");
}
