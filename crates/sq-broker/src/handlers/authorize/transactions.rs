//! Rules for transactions.

use kafka_protocol::messages as kafka;
use kafka_protocol::messages::describe_producers_response::{PartitionResponse, TopicResponse};
use kafka_protocol::messages::describe_transactions_response::TransactionState;
use sq_protocol::ResponseError;
use sq_protocol::table::{AnyResponse, ApiId};
use sq_protocol::txn_commit::{TxnOffsetCommitRequest, TxnOffsetCommitResponse};
use sq_security::Operation::{Alter, Describe, Read, Write};
use sq_security::Resource::{Cluster, Group, Topic, TransactionalId};

use super::{Authorizer, Verdict, offsets, remove_denied, require, topic_rule};
use crate::handlers::transaction::{admin, partitions_response};
use crate::topics::TopicMap;

/// One denied topic fails the whole request.
pub(super) fn add_partitions(
    auth: &Authorizer,
    existing: &TopicMap,
    request: &kafka::AddPartitionsToTxnRequest,
) -> Verdict {
    let topics = &request.v3_and_below_topics;
    if let Err(denied) = auth.check(
        Write,
        TransactionalId(&request.v3_and_below_transactional_id),
    ) {
        return Verdict::Deny(partitions_response(topics, |_, _| denied.code()).into());
    }
    let check = topics
        .iter()
        .try_for_each(|topic| auth.check(Write, Topic(&topic.name)));
    require(check, |denied| {
        partitions_response(topics, |name, index| {
            if !auth.allows(Write, Topic(name)) {
                return denied.code();
            }
            match existing.by_name(name).and_then(|t| t.partition(index)) {
                Some(_) => ResponseError::OperationNotAttempted.code(),
                None => ResponseError::UnknownTopicOrPartition.code(),
            }
        })
    })
}

pub(super) fn add_offsets(auth: &Authorizer, request: &kafka::AddOffsetsToTxnRequest) -> Verdict {
    let check = auth
        .check(Write, TransactionalId(&request.transactional_id))
        .and_then(|()| auth.check(Read, Group(&request.group_id)));
    require(check, |denied| {
        kafka::AddOffsetsToTxnResponse::default().with_error_code(denied.code())
    })
}

pub(super) fn commit_offsets(
    auth: &Authorizer,
    version: i16,
    request: &mut TxnOffsetCommitRequest,
) -> Verdict {
    let whole = auth
        .check(Write, TransactionalId(&request.transactional_id))
        .and_then(|()| auth.check(Read, Group(&request.commit.group_id)));
    let check = topic_rule(auth, Read, ApiId::TxnOffsetCommit, version);
    let errors = remove_denied(
        &mut request.commit.topics,
        |topic| whole.and_then(|()| check(&topic.name)),
        offsets::commit_error,
    );
    if request.commit.topics.is_empty() {
        let response = kafka::OffsetCommitResponse::default().with_topics(errors);
        return Verdict::Deny(TxnOffsetCommitResponse(response).into());
    }
    filter!(AnyResponse::TxnOffsetCommit, |r| r.0.topics.extend(errors))
}

pub(super) fn abort(auth: &Authorizer, request: &kafka::WriteTxnMarkersRequest) -> Verdict {
    require(auth.check(Alter, Cluster), |denied| {
        let markers = request.markers.iter();
        let results =
            markers.map(|marker| admin::marker_result(marker, std::iter::repeat(denied.code())));
        kafka::WriteTxnMarkersResponse::default().with_markers(results.collect())
    })
}

pub(super) fn describe_producers(
    auth: &Authorizer,
    request: &mut kafka::DescribeProducersRequest,
) -> Verdict {
    let errors = remove_denied(
        &mut request.topics,
        |topic| auth.check(Read, Topic(&topic.name)),
        |topic, denied| {
            let error = PartitionResponse::default()
                .with_error_code(denied.code())
                .with_error_message(denied.message());
            let partitions = topic
                .partition_indexes
                .iter()
                .map(|index| error.clone().with_partition_index(*index));
            TopicResponse::default()
                .with_name(topic.name.clone())
                .with_partitions(partitions.collect())
        },
    );
    filter!(AnyResponse::DescribeProducers, |r| r.topics.extend(errors))
}

pub(super) fn describe(
    auth: Authorizer,
    request: &mut kafka::DescribeTransactionsRequest,
) -> Verdict {
    let errors = remove_denied(
        &mut request.transactional_ids,
        |id| auth.check(Describe, TransactionalId(id)),
        |id, denied| {
            TransactionState::default()
                .with_transactional_id(id.clone())
                .with_error_code(denied.code())
        },
    );
    filter!(AnyResponse::DescribeTransactions, |response| {
        for state in &mut response.transaction_states {
            state
                .topics
                .retain(|topic| auth.allows(Describe, Topic(&topic.topic)));
        }
        response.transaction_states.extend(errors);
    })
}

pub(super) fn list(auth: Authorizer) -> Verdict {
    filter!(AnyResponse::ListTransactions, |response| {
        let states = &mut response.transaction_states;
        states.retain(|state| auth.allows(Describe, TransactionalId(&state.transactional_id)));
    })
}
