//! `sq topic` against a mock broker.

use std::sync::{Arc, Mutex};

use bytes::BytesMut;
use kafka_protocol::messages as kafka;
use kafka_protocol::messages::TopicName;
use kafka_protocol::messages::create_topics_response::CreatableTopicResult;
use kafka_protocol::messages::delete_topics_response::DeletableTopicResult;
use kafka_protocol::messages::describe_configs_response::{
    DescribeConfigsResourceResult, DescribeConfigsResult,
};
use kafka_protocol::messages::metadata_response::{
    MetadataResponsePartition, MetadataResponseTopic,
};
use sq_protocol::table::{AnyRequest, AnyResponse};
use sq_protocol::{read_frame, response, write_frame};
use tokio::net::{TcpListener, TcpStream};

use crate::commands::sq;
use crate::support::block_on;
use crate::wire::decode;

/// Serves one connection until it closes or `say` returns no response.
async fn answer(
    mut stream: TcpStream,
    seen: &Mutex<Vec<AnyRequest>>,
    say: &(dyn Fn(&AnyRequest) -> Option<AnyResponse> + Send + Sync),
) {
    let mut buf = BytesMut::new();
    while let Ok(Some(frame)) = read_frame(&mut stream, &mut buf, 10_000).await {
        let (head, body) = decode(frame).unwrap();
        let response = match &body {
            AnyRequest::ApiVersions(_) => {
                Some(AnyResponse::ApiVersions(response::all_api_versions(0)))
            }
            other => say(other),
        };
        seen.lock().unwrap().push(body);
        let Some(response) = response else { return };
        let encoded = head.encode_response(response).unwrap();
        write_frame(&mut stream, &encoded).await.unwrap();
    }
}

/// Runs a command against a mock broker. Returns its output and the requests that it sent.
fn run(
    arguments: &[&str],
    say: impl Fn(&AnyRequest) -> Option<AnyResponse> + Send + Sync + 'static,
) -> (Result<String, String>, Vec<AnyRequest>) {
    block_on(async {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let bootstrap = listener.local_addr().unwrap();
        let seen = Arc::new(Mutex::new(Vec::new()));
        let (log, say) = (Arc::clone(&seen), Arc::new(say));
        let broker = tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                // A command that fails looks for the cause on a second connection.
                let (log, say) = (Arc::clone(&log), Arc::clone(&say));
                tokio::spawn(async move { answer(stream, &log, &*say).await });
            }
        });
        let line = format!("topic {}", arguments.join(" "));
        let result = tokio::task::spawn_blocking(move || sq(bootstrap, &line, "")).await;
        broker.abort();
        (result.unwrap(), std::mem::take(&mut *seen.lock().unwrap()))
    })
}

fn name(name: &'static str) -> TopicName {
    TopicName(name.into())
}

fn created(error_code: i16, message: Option<&'static str>) -> AnyResponse {
    let result = CreatableTopicResult::default()
        .with_name(name("orders"))
        .with_error_code(error_code)
        .with_error_message(message.map(Into::into));
    let response = kafka::CreateTopicsResponse::default().with_topics(vec![result]);
    AnyResponse::CreateTopics(response)
}

#[test]
fn create_sends_the_given_partitions_and_configs() {
    let arguments = [
        "create",
        "orders",
        "--partitions",
        "3",
        "--config",
        "segment.bytes=4096",
        "--config",
        "retention.ms=-1",
    ];
    let (result, asked) = run(&arguments, |_| Some(created(0, None)));
    assert_eq!(result.unwrap(), "created orders\n");
    let AnyRequest::CreateTopics(request) = &asked[1] else {
        panic!("{asked:?}")
    };
    let topic = &request.topics[0];
    assert_eq!((topic.name.as_str(), topic.num_partitions), ("orders", 3));
    let configs: Vec<_> = topic
        .configs
        .iter()
        .map(|c| (c.name.as_str(), c.value.as_deref().unwrap()))
        .collect();
    assert_eq!(configs, [("segment.bytes", "4096"), ("retention.ms", "-1")]);

    let (_, asked) = run(&["create", "orders"], |_| Some(created(0, None)));
    let AnyRequest::CreateTopics(request) = &asked[1] else {
        panic!("{asked:?}")
    };
    assert_eq!(request.topics[0].num_partitions, -1, "the broker's default");
}

#[test]
fn broker_errors_are_shown_with_their_message() {
    let failure = |topic, code, message| {
        let say = move |request: &AnyRequest| {
            Some(match request {
                AnyRequest::CreateTopics(_) => created(code, message),
                _ => AnyResponse::Metadata(
                    kafka::MetadataResponse::default()
                        .with_controller_id(1.into())
                        .into(),
                ),
            })
        };
        run(&["create", topic], say).0.unwrap_err()
    };
    assert_eq!(
        failure("orders", 36, Some("there is one")),
        "sq: orders: the topic already exists: there is one\n"
    );
    assert_eq!(
        failure("orders", 40, None),
        "sq: orders: a setting is invalid\n"
    );
    assert!(failure("other", 0, None).contains("other"));
}

#[test]
fn delete_names_the_topic() {
    let (result, asked) = run(&["delete", "orders", "--yes"], |request| {
        if let AnyRequest::DescribeConfigs(_) = request {
            return Some(kafka::DescribeConfigsResponse::default().into());
        }
        let result = DeletableTopicResult::default().with_name(Some(name("orders")));
        let response = kafka::DeleteTopicsResponse::default().with_responses(vec![result]);
        Some(AnyResponse::DeleteTopics(response))
    });
    assert_eq!(result.unwrap(), "deleted orders\n");
    let Some(AnyRequest::DeleteTopics(request)) = asked.last() else {
        panic!("{asked:?}")
    };
    assert_eq!(request.topics[0].name, Some(name("orders")));
}

fn topic(topic_name: &'static str, partitions: i32) -> MetadataResponseTopic {
    let partition = |index| {
        MetadataResponsePartition::default()
            .with_partition_index(index)
            .with_leader_id(1.into())
            .with_replica_nodes(vec![1.into(), 2.into()])
    };
    MetadataResponseTopic::default()
        .with_name(Some(name(topic_name)))
        .with_partitions((0..partitions).rev().map(partition).collect())
}

#[test]
fn list_is_sorted() {
    let (result, asked) = run(&["list"], |_| {
        let topics = vec![topic("b", 2), topic("a", 1)];
        Some(AnyResponse::Metadata(
            kafka::MetadataResponse::default()
                .with_topics(topics)
                .into(),
        ))
    });
    assert_eq!(result.unwrap(), "a\t1 partitions\nb\t2 partitions\n");
    let AnyRequest::Metadata(request) = &asked[1] else {
        panic!("{asked:?}")
    };
    assert_eq!(request.topics, None);
}

/// Describing an unknown topic must not create it.
#[test]
fn describe_shows_partitions_and_settings_and_creates_nothing() {
    let say = |request: &AnyRequest| {
        Some(if let AnyRequest::Metadata(request) = request {
            assert!(!request.allow_auto_topic_creation);
            let topics = vec![topic("orders", 2)];
            AnyResponse::Metadata(
                kafka::MetadataResponse::default()
                    .with_topics(topics)
                    .into(),
            )
        } else {
            let setting = |name: &'static str, value: &'static str, source| {
                DescribeConfigsResourceResult::default()
                    .with_name(name.into())
                    .with_value(Some(value.into()))
                    .with_config_source(source)
            };
            let configs = vec![
                setting("segment.ms", "9", 5),
                setting("retention.ms", "-1", 1),
            ];
            let result = DescribeConfigsResult::default().with_configs(configs);
            let response = kafka::DescribeConfigsResponse::default().with_results(vec![result]);
            AnyResponse::DescribeConfigs(response)
        })
    };
    let (result, _) = run(&["describe", "orders"], say);
    assert_eq!(
        result.unwrap(),
        "topic\torders\n\
         id\t00000000-0000-0000-0000-000000000000\n\
         partitions\t2\n\
         partition 0\tleader 1\treplicas 1,2\n\
         partition 1\tleader 1\treplicas 1,2\n\
         retention.ms=-1\t(set for this topic)\n\
         segment.ms=9\t(default)\n"
    );
}

#[test]
fn closed_and_refused_connections_are_reported() {
    let (result, _) = run(&["list"], |_| None);
    let message = result.unwrap_err();
    assert!(
        message.contains("closed the connection without an answer"),
        "{message}"
    );

    let closed = std::net::TcpListener::bind("127.0.0.1:0")
        .unwrap()
        .local_addr();
    let error = sq(closed.unwrap(), "topic list", "").unwrap_err();
    assert!(error.contains("can't connect to 127.0.0.1:"), "{error}");
}

#[test]
fn an_unresponsive_broker_times_out() {
    let hung = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let line = "topic list --timeout-ms 70";
    let error = sq(hung.local_addr().unwrap(), line, "").unwrap_err();
    assert!(error.contains("did not answer within 70ms"), "{error}");
}

#[test]
fn invalid_arguments_fail_to_parse() {
    for arguments in [
        &["create", "orders", "--partitions", "0"][..],
        &["create", "orders", "--config", "segment.bytes"],
        &["create", "orders", "--config", "=1"],
        &["create"],
        &["drop", "orders"],
    ] {
        let (result, asked) = run(arguments, |_| None);
        assert!(result.unwrap_err().starts_with("error: "), "{arguments:?}");
        assert!(asked.is_empty());
    }
}
