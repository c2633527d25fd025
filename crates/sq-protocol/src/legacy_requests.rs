//! Decodes old requests. Fields that a version lacks get their defaults.

use anyhow::{Context, Result};
use bytes::{Buf, Bytes};
use kafka_protocol::messages as kafka;
use kafka_protocol::messages::create_acls_request::AclCreation;
use kafka_protocol::messages::delete_acls_request::DeleteAclsFilter;
use kafka_protocol::messages::list_offsets_request::{ListOffsetsPartition, ListOffsetsTopic};
use kafka_protocol::messages::offset_commit_request::{
    OffsetCommitRequestPartition, OffsetCommitRequestTopic,
};
use kafka_protocol::messages::offset_for_leader_epoch_request::{
    OffsetForLeaderPartition, OffsetForLeaderTopic,
};
use kafka_protocol::messages::write_txn_markers_request::{
    WritableTxnMarker, WritableTxnMarkerTopic,
};
use kafka_protocol::protocol::{Decodable, StrBytes};

use crate::table::{AnyRequest as R, ApiId as A};

/// The pattern type of every ACL in version 0, which predates prefixes (KIP-290).
const LITERAL: i8 = 3;

/// Decodes a body that has passed its schema. `None` if `kafka-protocol` has its layout.
pub(super) fn decode(api: A, body: &mut Bytes, version: i16) -> Option<Result<R>> {
    Some(match (api, version) {
        (A::ListOffsets, 0) => list_offsets(body).map(R::ListOffsets),
        (A::OffsetCommit, 0 | 1) => offset_commit(body, version).map(R::OffsetCommit),
        (A::CreateTopics, 0) => create_topics(body).map(R::CreateTopics),
        (A::OffsetForLeaderEpoch, 0 | 1) => epoch_ends(body).map(R::OffsetForLeaderEpoch),
        (A::WriteTxnMarkers, 0) => array(body, marker).map(|markers| {
            R::WriteTxnMarkers(kafka::WriteTxnMarkersRequest::default().with_markers(markers))
        }),
        (A::DescribeAcls, 0) => describe_acls(body).map(R::DescribeAcls),
        (A::CreateAcls, 0) => array(body, acl)
            .map(|acls| R::CreateAcls(kafka::CreateAclsRequest::default().with_creations(acls))),
        (A::DeleteAcls, 0) => array(body, acl_filter).map(|filters| {
            R::DeleteAcls(kafka::DeleteAclsRequest::default().with_filters(filters))
        }),
        (A::DescribeConfigs, 0) => {
            array(body, |body| Decodable::decode(body, 1)).map(|resources| {
                R::DescribeConfigs(
                    kafka::DescribeConfigsRequest::default().with_resources(resources),
                )
            })
        }
        _ => return None,
    })
}

/// The maximum number of offsets is ignored: the response has one.
fn list_offsets(body: &mut Bytes) -> Result<kafka::ListOffsetsRequest> {
    let partition = |body: &mut Bytes| {
        let partition = ListOffsetsPartition::default()
            .with_partition_index(body.try_get_i32()?)
            .with_timestamp(body.try_get_i64()?);
        let _max_num_offsets = body.try_get_i32()?;
        Ok(partition)
    };
    let topic = |body: &mut Bytes| {
        Ok(ListOffsetsTopic::default()
            .with_name(string(body)?.into())
            .with_partitions(array(body, partition)?))
    };
    Ok(kafka::ListOffsetsRequest::default()
        .with_replica_id(body.try_get_i32()?.into())
        .with_topics(array(body, topic)?))
}

/// Version 1's commit timestamp is ignored: the broker's clock is used.
fn offset_commit(body: &mut Bytes, version: i16) -> Result<kafka::OffsetCommitRequest> {
    let partition = |body: &mut Bytes| {
        let partition = OffsetCommitRequestPartition::default()
            .with_partition_index(body.try_get_i32()?)
            .with_committed_offset(body.try_get_i64()?);
        if version == 1 {
            body.try_get_i64()?;
        }
        Ok(partition.with_committed_metadata(Some(string(body)?)))
    };
    let topic = |body: &mut Bytes| {
        Ok(OffsetCommitRequestTopic::default()
            .with_name(string(body)?.into())
            .with_partitions(array(body, partition)?))
    };
    let mut request = kafka::OffsetCommitRequest::default().with_group_id(string(body)?.into());
    if version == 1 {
        request.generation_id_or_member_epoch = body.try_get_i32()?;
        request.member_id = string(body)?;
    }
    Ok(request.with_topics(array(body, topic)?))
}

fn create_topics(body: &mut Bytes) -> Result<kafka::CreateTopicsRequest> {
    Ok(kafka::CreateTopicsRequest::default()
        .with_topics(array(body, |body| Decodable::decode(body, 2))?)
        .with_timeout_ms(body.try_get_i32()?))
}

fn epoch_ends(body: &mut Bytes) -> Result<kafka::OffsetForLeaderEpochRequest> {
    let partition = |body: &mut Bytes| {
        Ok(OffsetForLeaderPartition::default()
            .with_partition(body.try_get_i32()?)
            .with_leader_epoch(body.try_get_i32()?))
    };
    let topic = |body: &mut Bytes| {
        Ok(OffsetForLeaderTopic::default()
            .with_topic(string(body)?.into())
            .with_partitions(array(body, partition)?))
    };
    Ok(kafka::OffsetForLeaderEpochRequest::default().with_topics(array(body, topic)?))
}

fn marker(body: &mut Bytes) -> Result<WritableTxnMarker> {
    let topic = |body: &mut Bytes| {
        Ok(WritableTxnMarkerTopic::default()
            .with_name(string(body)?.into())
            .with_partition_indexes(array(body, |body| Ok(body.try_get_i32()?))?))
    };
    Ok(WritableTxnMarker::default()
        .with_producer_id(body.try_get_i64()?.into())
        .with_producer_epoch(body.try_get_i16()?)
        .with_transaction_result(body.try_get_u8()? != 0)
        .with_topics(array(body, topic)?)
        .with_coordinator_epoch(body.try_get_i32()?))
}

fn acl(body: &mut Bytes) -> Result<AclCreation> {
    Ok(AclCreation::default()
        .with_resource_type(body.try_get_i8()?)
        .with_resource_name(string(body)?)
        .with_resource_pattern_type(LITERAL)
        .with_principal(string(body)?)
        .with_host(string(body)?)
        .with_operation(body.try_get_i8()?)
        .with_permission_type(body.try_get_i8()?))
}

fn acl_filter(body: &mut Bytes) -> Result<DeleteAclsFilter> {
    Ok(DeleteAclsFilter::default()
        .with_resource_type_filter(body.try_get_i8()?)
        .with_resource_name_filter(nullable_string(body)?)
        .with_pattern_type_filter(LITERAL)
        .with_principal_filter(nullable_string(body)?)
        .with_host_filter(nullable_string(body)?)
        .with_operation(body.try_get_i8()?)
        .with_permission_type(body.try_get_i8()?))
}

fn describe_acls(body: &mut Bytes) -> Result<kafka::DescribeAclsRequest> {
    let filter = acl_filter(body)?;
    Ok(kafka::DescribeAclsRequest::default()
        .with_resource_type_filter(filter.resource_type_filter)
        .with_resource_name_filter(filter.resource_name_filter)
        .with_pattern_type_filter(filter.pattern_type_filter)
        .with_principal_filter(filter.principal_filter)
        .with_host_filter(filter.host_filter)
        .with_operation(filter.operation)
        .with_permission_type(filter.permission_type))
}

fn array<T>(body: &mut Bytes, item: impl Fn(&mut Bytes) -> Result<T>) -> Result<Vec<T>> {
    (0..body.try_get_i32()?).map(|_| item(body)).collect()
}

/// Null counts as empty.
fn string(body: &mut Bytes) -> Result<StrBytes> {
    Ok(nullable_string(body)?.unwrap_or_default())
}

fn nullable_string(body: &mut Bytes) -> Result<Option<StrBytes>> {
    let is_null = body.starts_with(&(-1_i16).to_be_bytes());
    let text = StrBytes::from_utf8(super::legacy::text(body).context("truncated string")?)?;
    Ok((!is_null).then_some(text))
}
