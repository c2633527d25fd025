//! Partial denials, filtered listings and `sq acl`.

use std::time::Duration;

use kafka_protocol::messages::{DescribeClientQuotasRequest, ListGroupsRequest, TransactionalId};
use sq_sim::{Clock, SystemClock};

use super::{Secured, group};
use crate::support::{Batch, Client, TestBroker, block_on, fetch, metadata, name, produce};

#[test]
fn a_producer_needs_only_write_on_its_topic() {
    block_on(async {
        let broker = Secured::start().await;
        let mut checkout = broker.checkout().await;
        broker.allow("--operation write --topic t");
        for (id, code) in [(None, 0), (Some(TransactionalId("x".into())), 53)] {
            assert_eq!(
                checkout
                    .call(
                        4,
                        &message!(InitProducerIdRequest {
                            transactional_id: id
                        })
                    )
                    .await
                    .error_code,
                code
            );
        }
        let mut both = produce("t", 0, -1, Batch::of(1).bytes());
        both.topic_data
            .push(both.topic_data[0].clone().with_name(name("hidden")));
        let topics = checkout.call(9, &both).await.responses;
        assert_eq!(
            [0, 1].map(|i| topics[i].partition_responses[0].error_code),
            [0, 29]
        );
        checkout.send(9, &both.with_acks(0)).await;
        assert_eq!(checkout.receive_frame().await, None);
        let mut admin = broker.admin().await;
        assert_eq!((admin.end("t").await, admin.end("hidden").await), (2, 0));
    });
}

#[test]
fn hidden_topics_appear_in_no_listing_or_lookup() {
    block_on(async {
        let broker = Secured::start().await;
        let (mut checkout, mut admin) = (broker.checkout().await, broker.admin().await);
        broker.allow("--operation read --topic t");
        let listed = checkout
            .call(
                12,
                &metadata(None).with_include_topic_authorized_operations(true),
            )
            .await
            .topics;
        assert_eq!(
            (listed.len(), listed[0].topic_authorized_operations),
            (1, 1 << 3 | 1 << 8)
        );
        assert_eq!(checkout.call(0, &metadata(Some(&[]))).await.topics.len(), 1);
        let page = checkout
            .call(
                0,
                &message!(DescribeTopicPartitionsRequest {
                    response_partition_limit: 1
                }),
            )
            .await;
        assert_eq!(
            (&page.topics[0].name, page.next_cursor),
            (&Some(name("t")), None)
        );
        assert_eq!(
            checkout.describe("hidden").await.with_name(None),
            checkout.describe("missing").await.with_name(None)
        );

        // An allowed name beside the id must not stand in for the topic.
        broker.allow("--operation delete --topic t");
        let id = admin.describe("hidden").await.topic_id;
        let topic = message!(metadata_request::MetadataRequestTopic {
            topic_id: id,
            name: Some(name("t"))
        });
        let found = checkout
            .call(
                12,
                &message!(MetadataRequest {
                    topics: Some(vec![topic])
                }),
            )
            .await
            .topics
            .remove(0);
        assert_eq!(
            (found.error_code, found.name, found.topic_id),
            (29, None, id)
        );
        for given in [None, Some(name("")), Some(name("t"))] {
            let topic = message!(delete_topics_request::DeleteTopicState {
                topic_id: id,
                name: given.clone()
            });
            let result = checkout
                .call(
                    6,
                    &message!(DeleteTopicsRequest {
                        topics: vec![topic]
                    }),
                )
                .await
                .responses
                .remove(0);
            assert_eq!((result.error_code, result.name), (29, given));
        }
    });
}

#[test]
fn auto_creation_needs_create() {
    block_on(async {
        let broker = Secured::start().await;
        let (mut checkout, mut admin) = (broker.checkout().await, broker.admin().await);
        broker.allow("--operation write --topic new- --prefixed");
        broker.allow("--operation create --topic new-a");
        for (topic, code, afterwards) in [("new-a", 0, 0), ("new-b", 29, 3), ("other", 29, 3)] {
            for version in [0, 12] {
                assert_eq!(
                    checkout
                        .call(version, &metadata(Some(&[topic])))
                        .await
                        .topics[0]
                        .error_code,
                    code
                );
            }
            assert_eq!(admin.describe(topic).await.error_code, afterwards);
        }
        assert_eq!(checkout.describe("new-b").await.error_code, 3);
        let invalid = checkout.call(12, &metadata(Some(&["new- b"]))).await;
        assert_eq!(invalid.topics[0].error_code, 29);
        broker.allow("--operation create --cluster");
        assert_eq!(checkout.create("other", 1, &[]).await, 0);
    });
}

#[test]
fn deleting_a_topic_by_name_needs_describe() {
    block_on(async {
        let broker = Secured::start().await;
        let (mut checkout, mut admin) = (broker.checkout().await, broker.admin().await);
        broker.allow("--operation delete --topic hidden");
        broker.allow("--operation describe --topic t --prefixed");
        let deny = "acl add --deny-principal checkout --operation describe --topic hidden";
        broker.sq(deny, "").unwrap();
        for (topic, code) in [("hidden", 29), ("t", 29), ("t-missing", 3), ("missing", 29)] {
            let request = message!(DeleteTopicsRequest {
                topic_names: vec![name(topic)]
            });
            let response = checkout.call(5, &request).await;
            assert_eq!(response.responses[0].error_code, code, "{topic}");
        }
        // By id, Delete is enough, and Describe shows the name.
        for (topic, code) in [("t", 29), ("hidden", 0)] {
            let id = admin.describe(topic).await.topic_id;
            let by_id = message!(delete_topics_request::DeleteTopicState {
                topic_id: id,
                name: None
            });
            let request = message!(DeleteTopicsRequest {
                topics: vec![by_id]
            });
            let result = checkout.call(6, &request).await.responses.remove(0);
            assert_eq!((result.error_code, result.name), (code, Some(name(topic))));
        }
    });
}

#[test]
fn a_fetch_with_a_replica_id_needs_cluster_action() {
    block_on(async {
        let broker = Secured::start().await;
        let mut checkout = broker.checkout().await;
        broker.allow("--operation read --topic t");
        let id = checkout.describe("t").await.topic_id;
        let mut request = fetch("t", 0, 0);
        request.topics[0].topic_id = id;
        for as_follower in [29, 0] {
            for (replica, code) in [(-2, 0), (0, as_follower)] {
                let old = request.clone().with_replica_id(replica.into());
                let mut new = request.clone();
                new.replica_state.replica_id = replica.into();
                for (version, sent) in [(14, old), (15, new)] {
                    let topics = checkout.call(version, &sent).await.responses;
                    assert_eq!(topics[0].partitions[0].error_code, code, "v{version}");
                }
            }
            broker.allow("--operation cluster-action --cluster");
        }
    });
}

#[test]
fn refusals_have_the_same_fields_as_in_kafka() {
    block_on(async {
        let broker = Secured::start().await;
        let (mut checkout, mut admin) = (broker.checkout().await, broker.admin().await);
        let join = message!(JoinGroupRequest { group_id: group() });
        let joined = checkout.call(9, &join).await;
        assert_eq!((joined.error_code, joined.protocol_name), (30, None));
        let quotas = checkout
            .call(1, &DescribeClientQuotasRequest::default())
            .await;
        assert_eq!((quotas.error_code, quotas.entries), (31, None));

        let user = message!(describe_user_scram_credentials_request::UserName {
            name: "checkout".into()
        });
        let twice = message!(DescribeUserScramCredentialsRequest {
            users: Some(vec![user; 2])
        });
        let result = admin.call(0, &twice).await.results.remove(0);
        assert_eq!((result.error_code, result.credential_infos.len()), (92, 0));

        broker.allow("--operation write --topic t --transactional-id p --prefixed");
        let topics = ["t", "t-missing", "hidden"].map(|topic| {
            message!(add_partitions_to_txn_request::AddPartitionsToTxnTopic {
                name: name(topic),
                partitions: vec![0]
            })
        });
        let add = message!(AddPartitionsToTxnRequest {
            v3_and_below_transactional_id: TransactionalId("p".into()),
            v3_and_below_topics: topics.into()
        });
        let results = checkout.call(3, &add).await.results_by_topic_v3_and_below;
        let codes = [0, 1, 2].map(|i| results[i].results_by_partition[0].partition_error_code);
        assert_eq!(codes, [55, 3, 29]);
    });
}

async fn wait_for_coordinator(admin: &mut Client) {
    admin
        .call(3, &message!(FindCoordinatorRequest { key: group().0 }))
        .await;
    while admin
        .call(7, &message!(OffsetFetchRequest { group_id: group() }))
        .await
        .error_code
        != 0
    {
        SystemClock.sleep(Duration::from_millis(10)).await;
    }
}

#[test]
fn groups_and_offsets_are_filtered() {
    block_on(async {
        let broker = Secured::start().await;
        let (mut checkout, mut admin) = (broker.checkout().await, broker.admin().await);
        wait_for_coordinator(&mut admin).await;
        let partition = message!(offset_commit_request::OffsetCommitRequestPartition {
            committed_offset: 1
        });
        let topics = ["t", "hidden"].map(|topic| {
            message!(offset_commit_request::OffsetCommitRequestTopic {
                name: name(topic),
                partitions: vec![partition.clone()]
            })
        });
        admin
            .call(
                8,
                &message!(OffsetCommitRequest {
                    group_id: group(),
                    topics: topics.into()
                }),
            )
            .await;
        assert_eq!(
            checkout
                .call(5, &ListGroupsRequest::default())
                .await
                .groups
                .len(),
            0
        );
        broker.allow("--consumer --topic t --group g");
        assert_eq!(
            checkout
                .call(5, &ListGroupsRequest::default())
                .await
                .groups
                .len(),
            1
        );

        let all = message!(offset_fetch_request::OffsetFetchRequestGroup {
            group_id: group(),
            topics: None
        });

        for visible in [1, 2] {
            assert_eq!(
                checkout
                    .call(
                        7,
                        &message!(OffsetFetchRequest {
                            group_id: group(),
                            topics: None
                        })
                    )
                    .await
                    .topics
                    .len(),
                visible
            );
            assert_eq!(
                checkout
                    .call(
                        9,
                        &message!(OffsetFetchRequest {
                            groups: vec![all.clone()]
                        })
                    )
                    .await
                    .groups[0]
                    .topics
                    .len(),
                visible
            );
            broker.allow("--operation read --topic hidden");
        }
    });
}

#[test]
fn a_regex_subscription_follows_the_acls() {
    block_on(async {
        let broker = Secured::start().await;
        wait_for_coordinator(&mut broker.admin().await).await;
        broker.allow("--consumer --topic t --group g");
        let mut checkout = broker.checkout().await;
        let mut heartbeat = message!(ConsumerGroupHeartbeatRequest {
            group_id: group(),
            member_id: "m".into(),
            rebalance_timeout_ms: 60_000,
            subscribed_topic_regex: Some(".*".into()),
            topic_partitions: Some(Vec::new()),
        });
        for visible in [1, 2] {
            let response = checkout.call(1, &heartbeat).await;
            heartbeat.member_epoch = response.member_epoch;
            assert_eq!(response.assignment.unwrap().topic_partitions.len(), visible);
            broker.allow("--operation read --topic hidden");
        }
        broker.sq("acl remove --topic hidden", "").unwrap();
        let described = checkout
            .call(
                1,
                &message!(ConsumerGroupDescribeRequest {
                    group_ids: vec![group()]
                }),
            )
            .await
            .groups
            .remove(0);
        assert_eq!((described.error_code, described.members.len()), (29, 0));
        assert_eq!(
            checkout
                .call(1, &heartbeat)
                .await
                .assignment
                .unwrap()
                .topic_partitions
                .len(),
            1
        );
    });
}

#[test]
fn the_cli_adds_lists_and_removes_acls() {
    let broker = Secured::run(tempfile::tempdir().unwrap(), &[]);
    for (line, expected) in [
        (
            "add --allow-principal User:a --consumer --topic app. --group app. --prefixed",
            Ok(3),
        ),
        (
            "add --deny-principal * --operation READ,DescribeConfigs --topic * --host ::1",
            Ok(2),
        ),
        ("add --allow-principal a --topic t", Err("--operation")),
        (
            "add --allow-principal a --producer --topic t*",
            Err("--prefixed"),
        ),
        (
            "add --allow-principal a --operation write --group g",
            Err("does not apply"),
        ),
        (
            "add --deny-principal a --operation all --cluster --host localhost",
            Err("IP address"),
        ),
        (
            "add --deny-principal b --operation all --cluster --host 10.0.0.0/33",
            Err("CIDR"),
        ),
        (
            "add --deny-principal b --operation all --cluster --host 10.0.0.0/8 --host fd00::/8",
            Ok(2),
        ),
        ("list --host 10.0.0.0/8", Ok(1)),
        (
            "remove --principal b --host 10.0.0.1",
            Err("no ACL matches"),
        ),
        (
            "remove --principal b --host 10.0.0.0/8 --host fd00::/8",
            Ok(2),
        ),
        ("list", Ok(5)),
        ("list --topic app.x", Ok(4)),
        ("list --principal a --operation read", Ok(2)),
        ("remove", Err("name a principal")),
        ("remove --topic app.", Err("no ACL matches")),
        ("remove --principal a", Ok(3)),
        ("list", Ok(2)),
    ] {
        match (broker.sq(&format!("acl {line} --json"), ""), expected) {
            (Ok(json), Ok(count)) => {
                assert_eq!(json.matches("\"principal\"").count(), count, "{line}");
            }
            (Err(error), Err(words)) => assert!(error.contains(words), "{line}: {error}"),
            other => panic!("{line}: {other:?}"),
        }
    }
    block_on(async {
        let open = TestBroker::start().await;
        assert!(
            crate::commands::sq(open.address, "acl list", "")
                .unwrap_err()
                .contains("security.authorization")
        );
    });
}

#[test]
fn a_deny_all_acl_cuts_off_an_open_connection() {
    block_on(async {
        let broker = Secured::start().await;
        broker
            .sq("acl add --allow-principal * --producer --topic t", "")
            .unwrap();
        let mut checkout = broker.checkout().await;
        assert_eq!(checkout.describe("t").await.error_code, 0);
        let deny =
            "acl add --deny-principal checkout --operation all --topic * --group * --cluster";
        broker.sq(deny, "").unwrap();
        assert_eq!(checkout.describe("t").await.error_code, 29);
    });
}

#[test]
fn a_fetch_session_ends_when_access_to_its_topic_does() {
    block_on(async {
        let broker = Secured::start().await;
        let (mut checkout, mut admin) = (broker.checkout().await, broker.admin().await);
        let full = fetch("t", 0, 0).with_session_epoch(0);
        broker.allow("--operation read --topic t");
        let id = checkout.call(12, &full).await.session_id;
        let next = |epoch| {
            let request = full.clone().with_topics(Vec::new());
            request.with_session_id(id).with_session_epoch(epoch)
        };
        assert_eq!(checkout.call(12, &next(1)).await.error_code, 0);

        broker.sq("acl remove --topic t", "").unwrap();
        admin.append("t", Batch::of(1).bytes()).await;
        let ended = checkout.call(12, &next(2)).await;
        assert_eq!((ended.error_code, ended.responses.len()), (70, 0));
        let denied = checkout.call(12, &full).await;
        let error_code = denied.responses[0].partitions[0].error_code;
        assert_eq!((denied.session_id, error_code), (0, 29));
    });
}
