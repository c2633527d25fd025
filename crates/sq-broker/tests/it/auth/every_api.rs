//! Sends every version of every API without a login, without its permission, and with it.

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::ops::RangeInclusive;

use bytes::Bytes;
use kafka_protocol::messages::{self as kafka, ApiKey};
use kafka_protocol::protocol::{Decodable, Request};
use sq_protocol::admin::cluster::ClusterAdminRequest;
use sq_protocol::table::ApiId;
use sq_protocol::{DescribeRollsRequest, share};
use sq_security::Mechanism;

use super::{Secured, group};
use crate::support::{Batch, Client, block_on, fetch, metadata, name, new_topic, produce};

/// A resource's type, its name and the error code that denies it.
type Resource = (i8, &'static str, i16);
const TOPIC: Resource = (2, "t", 29);
const GROUP: Resource = (3, "g", 30);
const CLUSTER: Resource = (4, "kafka-cluster", 31);
const TRANSACTION: Resource = (5, "p", 53);

const ALL: i8 = 2;
const READ: i8 = 3;
const WRITE: i8 = 4;
const CREATE: i8 = 5;
const DELETE: i8 = 6;
const ALTER: i8 = 7;
const DESCRIBE: i8 = 8;
const DESCRIBE_CONFIGS: i8 = 10;
const ALTER_CONFIGS: i8 = 11;
const IDEMPOTENT_WRITE: i8 = 12;

struct Walk {
    broker: Secured,
    admin: Client,
    checkout: Client,
    /// The versions of each API, and whether it has been checked.
    apis: BTreeMap<i16, (RangeInclusive<i16>, bool)>,
}

fn one<T: Default>() -> Vec<T> {
    vec![T::default()]
}

impl Walk {
    async fn set_acls(&mut self, allowed: &[(i8, Resource)], denied: &[(i8, Resource)]) {
        let any = message!(delete_acls_request::DeleteAclsFilter {
            resource_type_filter: 1,
            resource_name_filter: None,
            principal_filter: None,
            host_filter: None,
            operation: 1,
            permission_type: 1,
        });
        self.admin
            .call(3, &message!(DeleteAclsRequest { filters: vec![any] }))
            .await;
        let acls = allowed
            .iter()
            .map(|acl| (acl, 3))
            .chain(denied.iter().map(|acl| (acl, 2)));
        let acls = acls.map(|((operation, resource), permission)| {
            message!(create_acls_request::AclCreation {
                resource_type: resource.0,
                resource_name: resource.1.into(),
                principal: "User:checkout".into(),
                host: "127.0.0.1".into(),
                operation: *operation,
                permission_type: permission,
            })
        });
        self.admin
            .call(
                3,
                &message!(CreateAclsRequest {
                    creations: acls.collect()
                }),
            )
            .await;
    }

    /// Checks that a request needs a login and exactly these permissions.
    async fn check<R: Request<Response: Debug>>(
        &mut self,
        needs: &[(i8, Resource)],
        request: impl Fn(i16) -> R,
    ) {
        let (versions, is_checked) = self.apis.get_mut(&R::KEY).unwrap();
        *is_checked = true;
        let requests: Vec<_> = versions
            .clone()
            // The comparison with Kafka checks the oldest versions, and offsets by topic id.
            .filter(|v| (R::VERSIONS.min..=R::VERSIONS.max).contains(v))
            .filter(|v| R::KEY <= 1 || !ApiId::from_key(R::KEY).unwrap().has_topic_ids(*v))
            .map(|v| (v, request(v)))
            .collect();
        for (version, request) in &requests {
            for mut client in [
                self.broker.connect().await,
                self.broker.handshake(1, Mechanism::Plain).await,
            ] {
                client.send(*version, request).await;
                assert_eq!(
                    client.receive_frame().await,
                    None,
                    "API {} v{version}",
                    R::KEY
                );
            }
        }
        self.set_acls(&[], &[]).await;
        self.expect(&requests, needs.first().map(|need| need.1.2))
            .await;
        let everything: Vec<_> = needs.iter().map(|need| (ALL, need.1)).collect();
        for need in needs {
            self.set_acls(&everything, &[*need]).await;
            self.expect(&requests, Some(need.1.2)).await;
        }
        self.set_acls(needs, &[]).await;
        self.expect(&requests, None).await;
    }

    async fn expect<R: Request<Response: Debug>>(
        &mut self,
        requests: &[(i16, R)],
        expected: Option<i16>,
    ) {
        for (version, request) in requests {
            let response = format!("{:?}", self.checkout.call(*version, request).await);
            let found = match R::KEY {
                // These two have no error code.
                29554 => response
                    .contains("not authorized")
                    .then_some(expected.unwrap_or(0)),
                35 if *version < 3 => response.contains("results: []").then_some(31),
                _ => [29, 30, 31, 53].into_iter().find(|code| {
                    let response = response.replace("partition_error_code", "error_code");
                    response.contains(&format!(" error_code: {code}"))
                }),
            };
            assert_eq!(found, expected, "v{version}: {response}");
        }
    }

    async fn records(&mut self) {
        let id = self.admin.describe("t").await.topic_id;
        self.check(&[(WRITE, TOPIC)], |_| {
            let mut request = produce("t", 0, -1, Batch::of(1).bytes());
            request.topic_data[0].topic_id = id;
            request
        })
        .await;
        assert_eq!(self.admin.end("t").await, 11, "one record for each version");
        self.check(&[(READ, TOPIC)], |_| {
            let mut request = fetch("t", 0, 0);
            request.topics[0].topic_id = id;
            request
        })
        .await;
        let topic = message!(list_offsets_request::ListOffsetsTopic {
            name: name("t"),
            partitions: one()
        });
        self.check(&[(DESCRIBE, TOPIC)], |_| {
            message!(ListOffsetsRequest {
                topics: vec![topic.clone()]
            })
        })
        .await;
        let topic = message!(offset_for_leader_epoch_request::OffsetForLeaderTopic {
            topic: name("t"),
            partitions: one()
        });
        self.check(&[(DESCRIBE, TOPIC)], |_| {
            message!(OffsetForLeaderEpochRequest {
                topics: vec![topic.clone()]
            })
        })
        .await;
        let topic = message!(delete_records_request::DeleteRecordsTopic {
            name: name("t"),
            partitions: one()
        });
        self.check(&[(DELETE, TOPIC)], |_| {
            message!(DeleteRecordsRequest {
                topics: vec![topic.clone()]
            })
        })
        .await;
        self.check(&[(IDEMPOTENT_WRITE, CLUSTER)], |_| {
            message!(InitProducerIdRequest {
                transactional_id: None
            })
        })
        .await;
    }

    async fn transactions(&mut self) {
        let (id, owner) = (kafka::TransactionalId("p".into()), (WRITE, TRANSACTION));
        self.check(&[owner], |_| {
            message!(InitProducerIdRequest {
                transactional_id: Some(id.clone()),
                transaction_timeout_ms: 1
            })
        })
        .await;
        let topic = message!(add_partitions_to_txn_request::AddPartitionsToTxnTopic {
            name: name("t"),
            partitions: one()
        });
        self.check(&[owner, (WRITE, TOPIC)], |_| {
            message!(AddPartitionsToTxnRequest {
                v3_and_below_transactional_id: id.clone(),
                v3_and_below_topics: vec![topic.clone()]
            })
        })
        .await;
        self.check(&[owner, (READ, GROUP)], |_| {
            message!(AddOffsetsToTxnRequest {
                transactional_id: id.clone(),
                group_id: name("g").0.into()
            })
        })
        .await;
        let topic = message!(txn_offset_commit_request::TxnOffsetCommitRequestTopic {
            name: name("t"),
            partitions: one()
        });
        self.check(&[owner, (READ, GROUP), (READ, TOPIC)], |_| {
            message!(TxnOffsetCommitRequest {
                transactional_id: id.clone(),
                group_id: name("g").0.into(),
                topics: vec![topic.clone()]
            })
        })
        .await;
        self.check(&[owner], |_| {
            message!(EndTxnRequest {
                transactional_id: id.clone()
            })
        })
        .await;
        let topic = message!(write_txn_markers_request::WritableTxnMarkerTopic {
            name: name("t"),
            partition_indexes: one()
        });
        let marker = message!(write_txn_markers_request::WritableTxnMarker {
            topics: vec![topic]
        });
        self.check(&[(ALTER, CLUSTER)], |_| {
            message!(WriteTxnMarkersRequest {
                markers: vec![marker.clone()]
            })
        })
        .await;
        let topic = message!(describe_producers_request::TopicRequest {
            name: name("t"),
            partition_indexes: one()
        });
        self.check(&[(READ, TOPIC)], |_| {
            message!(DescribeProducersRequest {
                topics: vec![topic.clone()]
            })
        })
        .await;
        self.check(&[(DESCRIBE, TRANSACTION)], |_| {
            message!(DescribeTransactionsRequest {
                transactional_ids: vec![id.clone()]
            })
        })
        .await;

        let list = kafka::ListTransactionsRequest::default();
        assert_eq!(
            self.checkout.call(1, &list).await.transaction_states.len(),
            1
        );
        self.check(&[], |_| list.clone()).await;
        assert_eq!(self.checkout.call(1, &list).await.transaction_states, []);
    }

    async fn topics(&mut self) {
        self.check(&[(DESCRIBE, TOPIC)], |_| metadata(Some(&["t"])))
            .await;
        self.check(&[(DESCRIBE, TOPIC)], |_| DescribeRollsRequest {
            topic: name("t"),
            partition: 0,
            most: 1,
        })
        .await;
        let topic = message!(describe_topic_partitions_request::TopicRequest { name: name("t") });
        self.check(&[(DESCRIBE, TOPIC)], |_| {
            message!(DescribeTopicPartitionsRequest {
                topics: vec![topic.clone()]
            })
        })
        .await;
        let topic = message!(create_partitions_request::CreatePartitionsTopic { name: name("t") });
        self.check(&[(ALTER, TOPIC)], |_| {
            message!(CreatePartitionsRequest {
                topics: vec![topic.clone()]
            })
        })
        .await;
        let topic = message!(delete_topics_request::DeleteTopicState {
            name: Some(name("t"))
        });
        self.check(&[(DELETE, TOPIC)], |version| {
            if version < 6 {
                message!(DeleteTopicsRequest {
                    topic_names: vec![name("t")]
                })
            } else {
                message!(DeleteTopicsRequest {
                    topics: vec![topic.clone()]
                })
            }
        })
        .await;
        self.check(&[(CREATE, TOPIC)], |_| {
            message!(CreateTopicsRequest {
                topics: vec![new_topic("t", 1, &[])],
                validate_only: true
            })
        })
        .await;
    }

    async fn configs(&mut self, kind: i8, resource: Resource) {
        let entry = message!(describe_configs_request::DescribeConfigsResource {
            resource_type: kind,
            resource_name: resource.1.into()
        });
        self.check(&[(DESCRIBE_CONFIGS, resource)], |_| {
            message!(DescribeConfigsRequest {
                resources: vec![entry.clone()]
            })
        })
        .await;
        let entry = message!(alter_configs_request::AlterConfigsResource {
            resource_type: kind,
            resource_name: resource.1.into()
        });
        self.check(&[(ALTER_CONFIGS, resource)], |_| {
            message!(AlterConfigsRequest {
                resources: vec![entry.clone()]
            })
        })
        .await;
        let entry = message!(incremental_alter_configs_request::AlterConfigsResource {
            resource_type: kind,
            resource_name: resource.1.into()
        });
        self.check(&[(ALTER_CONFIGS, resource)], |_| {
            message!(IncrementalAlterConfigsRequest {
                resources: vec![entry.clone()]
            })
        })
        .await;
    }

    async fn share_groups(&mut self) {
        const QUEUE: Resource = (3, "q", 30);
        let (queue, id) = (
            || kafka::GroupId("q".into()),
            self.admin.describe("t").await.topic_id,
        );
        let batch =
            kafka_protocol::messages::share_acknowledge_request::AcknowledgementBatch::default()
                .with_acknowledge_types(vec![share::ACCEPT]);
        let acknowledged = message!(share_acknowledge_request::AcknowledgeTopic {
            topic_id: id,
            partitions: vec![message!(share_acknowledge_request::AcknowledgePartition {
                acknowledgement_batches: vec![batch]
            })]
        });
        let fetched = message!(share_fetch_request::FetchTopic {
            topic_id: id,
            partitions: vec![
                kafka_protocol::messages::share_fetch_request::FetchPartition::default()
            ]
        });
        let fetch = |member: String| {
            kafka_protocol::messages::ShareFetchRequest::default()
                .with_group_id(Some(queue()))
                .with_member_id(Some(member.into()))
                .with_max_records(1)
                .with_topics(vec![fetched.clone()])
        };
        let read = &[(READ, QUEUE), (READ, TOPIC)];
        self.check(read, |_| fetch("m".into())).await;
        // The topic is not named again, and is still checked.
        self.set_acls(&read[..1], &[]).await;
        let mut next = fetch("m".into());
        (next.share_session_epoch, next.topics) = (1, Vec::new());
        self.expect(&[(2, next)], Some(TOPIC.2)).await;
        let acknowledge = |epoch| {
            kafka_protocol::messages::ShareAcknowledgeRequest::default()
                .with_group_id(Some(queue()))
                .with_member_id(Some("m".into()))
                .with_share_session_epoch(epoch)
                .with_topics(vec![acknowledged.clone()])
        };
        self.expect(&[(2, acknowledge(2))], Some(TOPIC.2)).await;
        self.check(&read[..1], |_| acknowledge(99)).await;
        self.check(read, |_| {
            message!(AlterShareGroupOffsetsRequest {
                group_id: queue(),
                topics: vec![message!(
                    alter_share_group_offsets_request::AlterShareGroupOffsetsRequestTopic {
                        topic_name: name("t"),
                        partitions: one()
                    }
                )]
            })
        })
        .await;
        self.check(&[(DESCRIBE, QUEUE), (DESCRIBE, TOPIC)], |_| {
            let topic = message!(
                describe_share_group_offsets_request::DescribeShareGroupOffsetsRequestTopic {
                    topic_name: name("t"),
                    partitions: vec![0]
                }
            );
            kafka_protocol::messages::DescribeShareGroupOffsetsRequest::default().with_groups(vec![
                message!(
                    describe_share_group_offsets_request::DescribeShareGroupOffsetsRequestGroup {
                        group_id: queue(),
                        topics: Some(vec![topic])
                    }
                ),
            ])
        })
        .await;
        self.share_members(QUEUE).await;
    }

    async fn share_members(&mut self, group: Resource) {
        let queue = || kafka::GroupId(group.1.into());
        self.check(&[(DELETE, group), (READ, TOPIC)], |_| {
            message!(DeleteShareGroupOffsetsRequest {
                group_id: queue(),
                topics: vec![message!(
                    delete_share_group_offsets_request::DeleteShareGroupOffsetsRequestTopic {
                        topic_name: name("t")
                    }
                )]
            })
        })
        .await;
        self.check(&[(READ, group), (DESCRIBE, TOPIC)], |_| {
            message!(ShareGroupHeartbeatRequest {
                group_id: queue(),
                member_id: "m".into(),
                subscribed_topic_names: Some(vec![name("t")])
            })
        })
        .await;
        self.check(&[(DESCRIBE, group), (DESCRIBE, TOPIC)], |_| {
            message!(ShareGroupDescribeRequest {
                group_ids: vec![queue()]
            })
        })
        .await;
    }

    async fn groups(&mut self) {
        let (read, describe) = (&[(READ, GROUP)], &[(DESCRIBE, GROUP)]);
        self.check(describe, |version| {
            if version < 4 {
                message!(FindCoordinatorRequest { key: group().0 })
            } else {
                message!(FindCoordinatorRequest {
                    coordinator_keys: vec![group().0]
                })
            }
        })
        .await;
        self.check(read, |_| message!(JoinGroupRequest { group_id: group() }))
            .await;
        self.check(read, |_| message!(SyncGroupRequest { group_id: group() }))
            .await;
        self.check(read, |_| message!(HeartbeatRequest { group_id: group() }))
            .await;
        self.check(read, |_| message!(LeaveGroupRequest { group_id: group() }))
            .await;
        self.check(&[(READ, GROUP), (DESCRIBE, TOPIC)], |_| {
            message!(ConsumerGroupHeartbeatRequest {
                group_id: group(),
                subscribed_topic_names: Some(vec![name("t")])
            })
        })
        .await;
        self.check(describe, |_| {
            message!(DescribeGroupsRequest {
                groups: vec![group()]
            })
        })
        .await;
        self.check(describe, |_| {
            message!(ConsumerGroupDescribeRequest {
                group_ids: vec![group()]
            })
        })
        .await;
        self.check(&[(DELETE, GROUP)], |_| {
            message!(DeleteGroupsRequest {
                groups_names: vec![group()]
            })
        })
        .await;
        self.check(&[], |_| kafka::ListGroupsRequest::default())
            .await;
    }

    async fn offsets(&mut self) {
        let topic = message!(offset_commit_request::OffsetCommitRequestTopic {
            name: name("t"),
            partitions: one()
        });
        self.check(&[(READ, GROUP), (READ, TOPIC)], |_| {
            message!(OffsetCommitRequest {
                group_id: group(),
                topics: vec![topic.clone()]
            })
        })
        .await;
        let topic = message!(offset_fetch_request::OffsetFetchRequestTopics {
            name: name("t"),
            partition_indexes: one()
        });
        let batched = message!(offset_fetch_request::OffsetFetchRequestGroup {
            group_id: group(),
            topics: Some(vec![topic])
        });
        let topic = message!(offset_fetch_request::OffsetFetchRequestTopic {
            name: name("t"),
            partition_indexes: one()
        });
        self.check(&[(DESCRIBE, GROUP), (DESCRIBE, TOPIC)], |version| {
            if version < 8 {
                message!(OffsetFetchRequest {
                    group_id: group(),
                    topics: Some(vec![topic.clone()])
                })
            } else {
                message!(OffsetFetchRequest {
                    groups: vec![batched.clone()]
                })
            }
        })
        .await;
        let topic = message!(offset_delete_request::OffsetDeleteRequestTopic {
            name: name("t"),
            partitions: one()
        });
        self.check(&[(DELETE, GROUP), (READ, TOPIC)], |_| {
            message!(OffsetDeleteRequest {
                group_id: group(),
                topics: vec![topic.clone()]
            })
        })
        .await;
    }

    async fn cluster(&mut self) {
        let (describe, alter) = (&[(DESCRIBE, CLUSTER)], &[(ALTER, CLUSTER)]);
        self.check(&[], |_| kafka::DescribeClusterRequest::default())
            .await;
        self.check(describe, |_| kafka::DescribeLogDirsRequest::default())
            .await;
        self.check(alter, |_| {
            let topic = message!(alter_replica_log_dirs_request::AlterReplicaLogDirTopic {
                partitions: vec![0]
            });
            let dir = message!(alter_replica_log_dirs_request::AlterReplicaLogDir {
                topics: vec![topic]
            });
            message!(AlterReplicaLogDirsRequest { dirs: vec![dir] })
        })
        .await;
        self.check(describe, |_| kafka::DescribeQuorumRequest::default())
            .await;
        self.check(describe, |_| {
            kafka::ListPartitionReassignmentsRequest::default()
        })
        .await;
        self.check(&[(DESCRIBE_CONFIGS, CLUSTER)], |_| {
            kafka::DescribeClientQuotasRequest::default()
        })
        .await;
        self.check(&[(ALTER_CONFIGS, CLUSTER)], |_| {
            message!(AlterClientQuotasRequest { entries: one() })
        })
        .await;
        self.check(&[(DESCRIBE_CONFIGS, CLUSTER)], |_| {
            kafka::ListConfigResourcesRequest::default()
        })
        .await;
        self.check(describe, |_| kafka::DescribeAclsRequest::default())
            .await;
        self.check(describe, |_| {
            kafka::DescribeUserScramCredentialsRequest::default()
        })
        .await;
        self.check(alter, |_| message!(CreateAclsRequest { creations: one() }))
            .await;
        self.check(alter, |_| message!(DeleteAclsRequest { filters: one() }))
            .await;
        self.check(alter, |_| {
            message!(AlterUserScramCredentialsRequest { upsertions: one() })
        })
        .await;
        let topic = message!(alter_partition_reassignments_request::ReassignableTopic {
            partitions: one()
        });
        self.check(alter, |_| {
            message!(AlterPartitionReassignmentsRequest {
                topics: vec![topic.clone()]
            })
        })
        .await;
        let topic = message!(elect_leaders_request::TopicPartitions { partitions: one() });
        self.check(alter, |_| {
            message!(ElectLeadersRequest {
                topic_partitions: Some(vec![topic.clone()])
            })
        })
        .await;
        for (needs, command) in [
            (describe, r#""Status""#),
            (describe, r#""PeerAddress""#),
            (describe, r#""Readiness""#),
            (
                describe,
                r#"{"SafeToStop":{"broker":1,"ignore_permanent":false}}"#,
            ),
            (&[(DESCRIBE, TOPIC)], r#"{"Segments":{"topic":"t"}}"#),
            (alter, r#"{"Drain":{"broker":1,"cancel":false}}"#),
            (alter, r#"{"Decommission":{"broker":1,"force":true}}"#),
            (alter, r#"{"PauseBalancing":{"paused":true}}"#),
            (alter, r#""FinalizeUpgrade""#),
            (alter, r#""OfflinePartitions""#),
            (
                alter,
                r#"{"Recover":{"topic":"t","partition":0,"dry_run":true}}"#,
            ),
        ] {
            let length = u32::try_from(command.len()).unwrap().to_be_bytes();
            let body = Bytes::from([&length, command.as_bytes()].concat());
            self.check(needs, |_| {
                ClusterAdminRequest::decode(&mut body.clone(), 0).unwrap()
            })
            .await;
        }
    }
}

#[test]
fn every_api_needs_a_login_and_its_permission() {
    block_on(Box::pin(async {
        let broker = Secured::start().await;
        let advertised = broker
            .connect()
            .await
            .call(0, &kafka::ApiVersionsRequest::default())
            .await
            .api_keys;
        let apis = advertised
            .iter()
            .map(|api| (api.api_key, api.min_version..=api.max_version))
            .chain(ApiId::ALL.iter().map(|api| (api.key(), api.versions())))
            .map(|(key, versions)| (key, (versions, false)))
            .collect();
        let mut walk = Walk {
            admin: broker.admin().await,
            checkout: broker.checkout().await,
            broker,
            apis,
        };
        walk.records().await;
        walk.groups().await;
        walk.offsets().await;
        walk.share_groups().await;
        walk.transactions().await;
        walk.cluster().await;
        for (kind, resource) in [(2, TOPIC), (4, CLUSTER), (8, CLUSTER), (32, GROUP)] {
            walk.configs(kind, resource).await;
        }
        walk.topics().await;
        walk.apis.retain(|_, (_, is_checked)| !*is_checked);
        let login = [
            ApiKey::SaslHandshake,
            ApiKey::ApiVersions,
            ApiKey::SaslAuthenticate,
        ];
        assert_eq!(
            walk.apis.into_keys().collect::<Vec<_>>(),
            login.map(|key| key as i16),
            "an API has no rule"
        );
    }));
}
