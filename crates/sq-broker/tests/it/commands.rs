//! `sq produce`, `sq consume` and `sq topic alter` as processes.

use std::io::{BufRead, BufReader, Write};
use std::net::SocketAddr;
use std::process::{Child, Command, Stdio};

use bytes::BytesMut;
use kafka_protocol::messages::MetadataResponse;
use kafka_protocol::messages::metadata_response::{
    MetadataResponseBroker, MetadataResponsePartition, MetadataResponseTopic,
};
use sq_protocol::table::{AnyResponse, ApiId};
use sq_protocol::{read_frame, response, write_frame};
use tokio::net::TcpListener;

use crate::support::child::{wait_for, wait_for_exit, wait_for_output};
use crate::support::{TestBroker, block_on, name};
use crate::wire::decode;

pub(crate) fn spawn(broker: SocketAddr, line: &str) -> Child {
    Command::new(env!("CARGO_BIN_EXE_sq"))
        .args(line.split(' '))
        .arg(format!("--bootstrap={broker}"))
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap()
}

/// Standard output on success, standard error on failure.
pub(crate) fn sq(broker: SocketAddr, line: &str, input: &str) -> Result<String, String> {
    let mut child = spawn(broker, line);
    child
        .stdin
        .take()
        .unwrap()
        .write_all(input.as_bytes())
        .unwrap();
    let output = wait_for_output(child);
    let [out, error] = [output.stdout, output.stderr].map(|text| String::from_utf8(text).unwrap());
    output.status.success().then_some(out).ok_or(error)
}

#[test]
fn produced_lines_are_consumed_from_any_position() {
    block_on(async {
        let broker = TestBroker::start().await;
        let sq = |line, input| sq(broker.address, line, input);
        sq("produce t -K :: -H h=1 -H i=2", "k::a::b\n\nc").unwrap();
        for (line, expected) in [
            ("consume t", "a::b\n\nc\n"),
            (
                "consume t -n 1 --print offset,key,headers,value",
                "0\tk\th=1,i=2\ta::b\n",
            ),
            ("consume t --from 1", "\nc\n"),
            ("consume t --from -1", "c\n"),
            ("consume t --from @1", "a::b\n\nc\n"),
            ("consume t --from @99999999999999", ""),
            ("consume t --from latest", ""),
        ] {
            assert_eq!(sq(line, "").unwrap(), expected, "{line}");
        }
        for (line, expected) in [
            ("consume missing", "does not exist"),
            ("consume t -p 1", "does not exist"),
            ("consume t --from 4", "out of range (0 to 3)"),
            ("produce t -p 1", "no partition 1"),
        ] {
            assert!(sq(line, "").unwrap_err().contains(expected), "{line}");
        }
        broker.stop().await;
    });
}

#[test]
fn produce_splits_batches_and_names_an_oversized_line() {
    block_on(async {
        let broker = TestBroker::start().await;
        sq(
            broker.address,
            "topic create t --config max.message.bytes=200",
            "",
        )
        .unwrap();
        let lines = "0123456789\n".repeat(30);
        let error = sq(broker.address, "produce t", &format!("{lines}{:300}\n", 1)).unwrap_err();
        assert!(
            error.contains("line 31: t/0: the record is too large"),
            "{error}"
        );
        assert_eq!(sq(broker.address, "consume t", ""), Ok(lines));
        broker.stop().await;
    });
}

#[test]
fn follow_reads_partitions_added_by_alter() {
    block_on(async {
        let broker = TestBroker::start().await;
        let sq = |line, input| sq(broker.address, line, input);
        sq("produce t", "a\n").unwrap();
        let mut follower = spawn(
            broker.address,
            "consume t --follow -n 2 --print partition,value",
        );
        let mut lines = BufReader::new(follower.stdout.take().unwrap()).lines();
        let mut next_line = || wait_for(&mut follower, "print a record", |_| lines.next());
        assert_eq!(next_line().unwrap().unwrap(), "0\ta");
        sq("topic alter t --partitions 1 --config segment.ms=77", "").unwrap_err();
        sq("topic alter t --partitions 2 --config retention.ms=-1", "").unwrap();
        let described = sq("topic describe t", "").unwrap();
        assert!(described.contains("retention.ms=-1") && !described.contains("segment.ms=77"));
        sq("produce t -p 1", "b\n").unwrap();
        assert_eq!(next_line().unwrap().unwrap(), "1\tb");
        assert!(wait_for_exit(&mut follower).success());
        broker.stop().await;
    });
}

/// A bootstrap broker whose metadata first has no leader, and then names `leader`.
async fn redirect(listener: TcpListener, leader: SocketAddr) {
    let brokers =
        [(1, leader), (2, listener.local_addr().unwrap())].map(|(id, address): (i32, _)| {
            MetadataResponseBroker::default()
                .with_node_id(id.into())
                .with_host("127.0.0.1".into())
                .with_port(address.port().into())
        });
    let (mut stream, _) = listener.accept().await.unwrap();
    let (mut buffer, mut leaders) = (BytesMut::new(), [-1, -1].into_iter());
    while let Ok(Some(frame)) = read_frame(&mut stream, &mut buffer, 10_000).await {
        let (request, _) = decode(frame).unwrap();
        let body = if request.api == ApiId::ApiVersions {
            AnyResponse::ApiVersions(response::all_api_versions(0))
        } else {
            assert_eq!(request.api, ApiId::Metadata);
            let partition = MetadataResponsePartition::default()
                .with_leader_id(leaders.next().unwrap_or(1).into());
            let topic = MetadataResponseTopic::default()
                .with_name(Some(name("t")))
                .with_partitions(vec![partition]);
            AnyResponse::Metadata(
                MetadataResponse::default()
                    .with_brokers(brokers.to_vec())
                    .with_topics(vec![topic])
                    .into(),
            )
        };
        let encoded = request.encode_response(body).unwrap();
        write_frame(&mut stream, &encoded).await.unwrap();
    }
}

#[test]
fn requests_wait_for_a_leader_and_are_routed_to_it() {
    block_on(async {
        let broker = TestBroker::start().await;
        sq(broker.address, "produce t", "a\n").unwrap();
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let bootstrap = listener.local_addr().unwrap();
        let mock = tokio::spawn(redirect(listener, broker.address));
        assert_eq!(sq(bootstrap, "consume t", "").unwrap(), "a\n");
        mock.await.unwrap();
        broker.stop().await;
    });
}
