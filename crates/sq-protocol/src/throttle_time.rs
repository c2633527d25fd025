//! Sets `throttle_time_ms` in any response that has the field.

use super::table::AnyResponse;

impl AnyResponse {
    /// Tells the client how long to wait before its next request (KIP-219).
    pub fn set_throttle_time_ms(&mut self, time_ms: i32) {
        macro_rules! set {
            ($($api:ident)+) => {
                match self {
                    $(Self::$api(body) => body.throttle_time_ms = time_ms,)+
                    Self::TxnOffsetCommit(body) => body.0.throttle_time_ms = time_ms,
                    Self::SaslHandshake(_)
                    | Self::SaslAuthenticate(_)
                    | Self::WriteTxnMarkers(_)
                    | Self::DescribeQuorum(_)
                    | Self::DescribeRolls(_)
                    | Self::ClusterAdmin(_) => {}
                }
            };
        }
        set! {
            Produce ListOffsets Metadata OffsetCommit OffsetFetch FindCoordinator JoinGroup
            Heartbeat LeaveGroup SyncGroup DescribeGroups ListGroups ApiVersions CreateTopics
            DeleteTopics DeleteRecords InitProducerId OffsetForLeaderEpoch AddPartitionsToTxn
            AddOffsetsToTxn EndTxn Fetch DescribeAcls CreateAcls DeleteAcls
            DescribeConfigs AlterConfigs DescribeLogDirs CreatePartitions DeleteGroups ElectLeaders
            IncrementalAlterConfigs ListPartitionReassignments OffsetDelete DescribeClientQuotas
            AlterClientQuotas DescribeUserScramCredentials AlterUserScramCredentials DescribeCluster
            DescribeProducers DescribeTransactions ListTransactions ConsumerGroupHeartbeat
            ConsumerGroupDescribe ListConfigResources DescribeTopicPartitions ShareGroupHeartbeat
            ShareGroupDescribe ShareFetch ShareAcknowledge DescribeShareGroupOffsets
            AlterShareGroupOffsets DeleteShareGroupOffsets AlterPartitionReassignments
            AlterReplicaLogDirs
        }
    }
}
