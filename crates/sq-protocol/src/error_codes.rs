//! Finds the error codes of any response.

use super::table::AnyResponse;

impl AnyResponse {
    /// Visits each code other than 0, of the whole response and of its parts.
    pub fn for_each_error(&self, visit: &mut dyn FnMut(i16)) {
        let mut visit = |code| (code != 0).then(|| visit(code));
        // A path names the lists that lead to a code.
        macro_rules! walk {
            ($item:expr, $code:ident) => {
                visit($item.$code);
            };
            ($item:expr, $list:ident $($rest:ident)+) => {
                for part in &$item.$list {
                    walk!(part, $($rest)+);
                }
            };
        }
        macro_rules! paths {
            ($($($api:ident)|+ => $paths:tt)+) => {
                match self {
                    $($(Self::$api(body) => { paths!(@each body $paths); })+)+
                    Self::TxnOffsetCommit(body) => { walk!(body.0, topics partitions error_code); }
                    Self::ClusterAdmin(_) => {}
                }
            };
            (@each $body:ident [$($($step:ident).+),+]) => {
                $(walk!($body, $($step)+);)+
            };
        }
        paths! {
            JoinGroup | Heartbeat | SyncGroup | ListGroups | SaslHandshake | ApiVersions | InitProducerId
                | AddOffsetsToTxn | EndTxn | DescribeAcls | SaslAuthenticate | ListPartitionReassignments
                | DescribeClientQuotas | DescribeCluster | ListTransactions | ConsumerGroupHeartbeat
                | ListConfigResources | ShareGroupHeartbeat | DescribeRolls => [error_code]
            Produce => [responses.partition_responses.error_code]
            ListOffsets | OffsetCommit | DeleteRecords | OffsetForLeaderEpoch | DescribeProducers
                => [topics.partitions.error_code]
            Fetch | OffsetDelete | DescribeQuorum => [error_code, topics.partitions.error_code]
            Metadata => [error_code, topics.error_code]
            OffsetFetch => [error_code, topics.partitions.error_code, groups.error_code, groups.topics.partitions.error_code]
            FindCoordinator => [error_code, coordinators.error_code]
            LeaveGroup => [error_code, members.error_code]
            DescribeGroups | ConsumerGroupDescribe | ShareGroupDescribe => [groups.error_code]
            CreateTopics | DescribeTopicPartitions => [topics.error_code]
            DeleteTopics | AlterConfigs | IncrementalAlterConfigs => [responses.error_code]
            AddPartitionsToTxn => [results_by_topic_v3_and_below.results_by_partition.partition_error_code]
            WriteTxnMarkers => [markers.topics.partitions.error_code]
            CreateAcls | DescribeConfigs | CreatePartitions | DeleteGroups | AlterUserScramCredentials
                => [results.error_code]
            DeleteAcls => [filter_results.error_code]
            AlterReplicaLogDirs => [results.partitions.error_code]
            DescribeLogDirs | DescribeUserScramCredentials => [error_code, results.error_code]
            ElectLeaders => [error_code, replica_election_results.partition_result.error_code]
            AlterPartitionReassignments | ShareAcknowledge | AlterShareGroupOffsets
                => [error_code, responses.partitions.error_code]
            AlterClientQuotas => [entries.error_code]
            DescribeTransactions => [transaction_states.error_code]
            ShareFetch => [error_code, responses.partitions.error_code, responses.partitions.acknowledge_error_code]
            DescribeShareGroupOffsets => [groups.error_code, groups.topics.partitions.error_code]
            DeleteShareGroupOffsets => [error_code, responses.error_code]
        }
    }
}
