//! Kafka's error codes as sentences.

use kafka_protocol::ResponseError as E;

/// What went wrong and, after a semicolon, what to do about it.
pub fn explain(code: i16) -> String {
    let Some(error) = E::try_from_code(code) else {
        return "no error".to_owned();
    };
    if let Some(sentence) = about_request(error).or(about_cluster(error)) {
        return sentence.to_owned();
    }
    if let E::Unknown(_) = error {
        return format!("the broker answered with error code {code}");
    }
    let mut words = String::new();
    for letter in error.to_string().chars() {
        words.extend(letter.is_uppercase().then_some(' '));
        words.push(letter.to_ascii_lowercase());
    }
    format!("the broker answered with error code {code},{words}")
}

/// Like [`explain()`]. A `detail`, such as the broker's message, replaces the general advice.
pub(crate) fn explain_with(code: i16, detail: Option<&str>) -> String {
    let sentence = explain(code);
    let cause = sentence.split(';').next().unwrap_or_default();
    let repeats = |detail: &str| {
        detail.contains(cause) || cause.contains("exist") && detail.contains("exist")
    };
    match detail {
        Some(detail) if repeats(detail) => detail.to_owned(),
        Some(detail) => format!("{cause}: {detail}"),
        None => sentence,
    }
}

fn about_request(error: E) -> Option<&'static str> {
    Some(match error {
        E::UnknownTopicOrPartition | E::UnknownTopicId => "the topic or partition does not exist",
        E::TopicAlreadyExists => "the topic already exists",
        E::InvalidTopicException => "the topic name is invalid or reserved",
        E::InvalidPartitions => "the number of partitions is invalid",
        E::InvalidReplicationFactor => "the replication factor is invalid",
        E::InvalidReplicaAssignment => "the replica assignment is invalid",
        E::InvalidConfig => "a setting is invalid",
        E::InvalidRequest => "the broker refused the request",
        E::PolicyViolation => "the broker's limits or the topic's settings do not allow this",
        E::OffsetOutOfRange => "the offset is out of range",
        E::MessageTooLarge | E::RecordListTooLarge => {
            "the record is too large; raise the topic's max.message.bytes"
        }
        E::InvalidRecord => "the broker refused a record",
        E::InvalidTimestamp => "a record's timestamp is outside the range that the topic allows",
        E::InvalidGroupId => "the group id is invalid",
        E::GroupIdNotFound => "the group does not exist",
        E::NonEmptyGroup | E::UnknownMemberId => "the group has members; stop its consumers first",
        E::TransactionalIdNotFound => "the transactional id does not exist",
        E::InvalidProducerEpoch | E::ProducerFenced => "a newer producer has taken over",
        E::InvalidTxnState => "the transaction's state does not allow this",
        E::TopicAuthorizationFailed => {
            "not authorized for this topic; ask an administrator for access"
        }
        E::GroupAuthorizationFailed => {
            "not authorized for this group; ask an administrator for access"
        }
        E::ClusterAuthorizationFailed => "not authorized for the cluster; ask an administrator",
        E::TransactionalIdAuthorizationFailed => {
            "not authorized for this transactional id; ask an administrator for access"
        }
        E::SaslAuthenticationFailed => "the login failed; check the user name and password",
        E::SecurityDisabled => {
            "authorization is off; set security.authorization = true once clients log in, as in sq/docs/security.md"
        }
        E::UnacceptableCredential => "the broker refused the credential",
        E::ResourceNotFound => "it does not exist",
        E::DuplicateResource => "it is named more than once",
        E::UnsupportedVersion => "the broker or cluster does not support this",
        _ => return None,
    })
}

fn about_cluster(error: E) -> Option<&'static str> {
    Some(match error {
        E::UnknownServerError => "the broker failed unexpectedly; see its log",
        E::CorruptMessage => "the records are damaged; see the broker's log",
        E::KafkaStorageError => "the broker can't use its disk; see its log",
        E::RequestTimedOut => "the request timed out; it may still take effect",
        E::LeaderNotAvailable | E::NotLeaderOrFollower => {
            "no leader is available; see `sq cluster status`"
        }
        E::BrokerNotAvailable | E::ReplicaNotAvailable => {
            "a broker is not available; see `sq cluster status`"
        }
        E::NotController => "the controller is not available; see `sq cluster status`",
        E::NotEnoughReplicas | E::NotEnoughReplicasAfterAppend => {
            "too few replicas are available; see `sq cluster status`"
        }
        E::CoordinatorNotAvailable | E::NotCoordinator => {
            "the coordinator is not available; see `sq cluster status`"
        }
        E::CoordinatorLoadInProgress => "the coordinator is not ready; try again",
        E::ListenerNotFound => "the leader lacks this listener; use the same names on all brokers",
        E::RebalanceInProgress => "the group is rebalancing; try again",
        E::ConcurrentTransactions | E::UnstableOffsetCommit => {
            "a transaction is still in progress; try again"
        }
        E::OperationNotAttempted => "not attempted, because another part of the request failed",
        _ => return None,
    })
}

#[test]
fn every_code_is_a_sentence() {
    for code in -1..140 {
        let sentence = explain(code);
        assert!(
            sentence.contains(' ') && !sentence.contains(char::is_uppercase),
            "{sentence}"
        );
    }
    assert_eq!(
        explain(45),
        "the broker answered with error code 45, out of order sequence number"
    );
    assert_eq!(explain_with(36, Some("t exists")), "t exists");
    assert_eq!(explain(999), "the broker answered with error code 999");
    assert_eq!(
        explain_with(10, Some("300 bytes")),
        "the record is too large: 300 bytes"
    );
}
