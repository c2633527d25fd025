//! Compile test: imports every public path of releases c999d8d, d767419, 7521971, 60cb836 and 0cba74f, in all six library crates.
//!
//! Never remove or change an entry. If an item moves, add an alias to its crate's `compat` module.
//! `.ci/semver` checks methods, fields and trait impls.

#![expect(unused_imports, reason = "resolving the imports is the test")]

use sq_broker::atomic_file::{
    ReplaceError as _, TEMPORARY_SUFFIX as _, make_durable as _, read_durably as _,
    read_whole as _, remove_if_there as _, replace as _,
};
use sq_broker::batch::decoding::Decoding as _;
use sq_broker::batch::{
    Attributes as _, BatchBuilder as _, BatchError as _, BatchHeader as _, Compression as _,
    HEADER_LEN as _, LookupError as _, Record as _, RecordError as _, RecordSummary as _,
    assign as _, check_timestamp as _, greatest_timestamp as _, lookup_greatest as _,
    lookup_timestamp as _, recompress as _, records as _, split as _, validate_produced as _,
    validate_records as _, verify as _,
};
use sq_broker::broker::{
    BROKER_ID as _, Broker as _, BrokerEnv as _, Identity as _, StartError as _, Surroundings as _,
};
use sq_broker::budget::{Budget as _, Held as _};
use sq_broker::cli::{
    AclArgs as _, AlterTopicArgs as _, Broker as _, Client as _, ClientError as _,
    ClusterArgs as _, CompletionsArgs as _, ConfigArgs as _, ConsumeArgs as _, DevArgs as _,
    FormatFlag as _, GroupCommand as _, LogFormat as _, LogLines as _, ProduceArgs as _,
    ResetArgs as _, RollCommand as _, SegmentCommand as _, SegmentError as _, SegmentsArgs as _,
    ServeArgs as _, ServeError as _, TopicCommand as _, TopicError as _, UserArgs as _,
};
use sq_broker::cluster::metadata::reconcile::{
    ChainError as _, LocalSegment as _, ReconcileMode as _, follow as _, next_step as _,
    reconcile as _, resume as _,
};
use sq_broker::cluster::metadata::{
    META_FILE as _, META_LOG_DIR as _, MetaError as _, MetaSource as _, Metadata as _,
    OpenError as _, Setup as _, TopicId as _, TopicRecord as _, open as _,
};
use sq_broker::cluster::producer_ids::ProducerIds as _;
use sq_broker::config::{
    AddressError as _, ClusterSettings as _, CompressionType as _, Config as _, ConfigError as _,
    ConfigType as _, EXAMPLE as _, FixedSetting as _, GroupConfig as _, HostPort as _,
    HttpSettings as _, JournalSettings as _, Limits as _, ListenerSettings as _,
    MAX_SYNC_INTERVAL_MS as _, Mechanism as _, MetaConfig as _, RollConfig as _, RollMode as _,
    ScrubConfig as _, Secret as _, SecuritySettings as _, Settings as _, SoftMark as _,
    TimestampType as _, TlsFiles as _, TopicConfig as _, TopicConfigError as _, TopicKey as _,
    TopicOverrides as _,
};
use sq_broker::data_dir::{
    DataDir as _, DataDirError as _, DirectoryIdentity as _, Stamp as _, StampDamage as _,
};
use sq_broker::decoding::Decoding as _;
use sq_broker::handlers::{
    Answer as _, Begun as _, Caller as _, FetchCursor as _, ProduceFailed as _, Produced as _,
    ReadAhead as _, Sender as _, begin as _, finish as _, is_a_change as _,
};
use sq_broker::in_place::{InPlace as _, Leave as _};
use sq_broker::leader_epochs::{EpochEnd as _, EpochStart as _, LeaderEpochs as _};
use sq_broker::meta::chain::{
    ChainError as _, Held as _, Rest as _, bring_in_line as _, follow as _, next_step as _,
    resume as _,
};
use sq_broker::meta::reconcile::{
    ChainError as _, LocalSegment as _, ReconcileMode as _, follow as _, next_step as _,
    reconcile as _, resume as _,
};
use sq_broker::meta::{
    META_FILE as _, META_LOG_DIR as _, MetaError as _, MetaSource as _, Metadata as _,
    OpenError as _, Setup as _, TopicId as _, TopicRecord as _, open as _,
};
use sq_broker::partition::local::inline_flush::{InlineFlushPermit as _, InlineFlushPolicy as _};
use sq_broker::partition::state::leader_epochs::{
    EpochEnd as _, EpochStart as _, LeaderEpochs as _,
};
use sq_broker::partition::state::producers::{
    Admission as _, BatchEntry as _, ProducerLimits as _, ProducerStamp as _, ProducerTable as _,
    SnapshotDamage as _, Verdict as _,
};
use sq_broker::partition::{
    AppendError as _, Appended as _, Appends as _, Closing as _, DeleteError as _, DeleteTo as _,
    Leadership as _, NewBatch as _, Partition as _, PartitionEnv as _, PartitionId as _,
    PartitionLimits as _, PartitionReader as _, PendingAppend as _, ReadError as _,
    StoredBatch as _, Unavailable as _, WaitGuard as _,
};
use sq_broker::producer_ids::ProducerIds as _;
use sq_broker::producers::{
    Admission as _, BatchEntry as _, ProducerLimits as _, ProducerStamp as _, ProducerTable as _,
    SnapshotDamage as _, Verdict as _,
};
use sq_broker::protocol::api::Api as _;
use sq_broker::protocol::cluster_admin::{
    ClusterAdminRequest as _, ClusterAdminResponse as _, JsonBody as _,
};
use sq_broker::protocol::extended::{
    CheckedFrame as _, CodecError as _, ExtendedApi as _, ExtendedRequest as _,
    ExtendedResponse as _, Header as _,
};
use sq_broker::protocol::fetch::{FetchResponse as _, FetchedPartition as _, FetchedTopic as _};
use sq_broker::protocol::frame::{
    FrameError as _, LENGTH_PREFIX as _, READ_CHUNK as _, TRUST as _, Unsent as _, read_body as _,
    read_frame as _, read_length as _, read_part as _, take_body as _, write_frame as _,
};
use sq_broker::protocol::request::{
    Checked as _, DecodeError as _, Request as _, RequestBody as _, decode as _,
};
use sq_broker::protocol::response::{
    EncodeError as _, Encoded as _, ResponseBody as _, all_api_versions as _, api_versions as _,
    encode as _,
};
use sq_broker::protocol::rolls::{
    DescribeRollsRequest as _, DescribeRollsResponse as _, MOST_ROLLS as _, RollEntry as _,
    TRIGGERS as _,
};
use sq_broker::protocol::schema::{
    MAX_ITEMS as _, Problem as _, SchemaError as _, check_request as _,
};
use sq_broker::protocol::sensitive::Sensitive as _;
use sq_broker::protocol::{
    Api as _, Checked as _, DecodeError as _, DescribeRollsRequest as _,
    DescribeRollsResponse as _, Encoded as _, FetchResponse as _, FetchedPartition as _,
    FetchedTopic as _, FrameError as _, Request as _, RequestBody as _, ResponseBody as _,
    ResponseError as _, decode as _, encode as _, read_frame as _, write_frame as _,
};
use sq_broker::request_memory::{RequestMemory as _, SMALL_BYTES as _};
use sq_broker::security::{
    Mechanism as _, Principal as _, SaslClient as _, SaslError as _, Session as _,
};
use sq_broker::seldom::Seldom as _;
use sq_broker::server::{Server as _, serve_connection as _};
use sq_broker::topics::{
    CreateTopicError as _, DeleteTopicError as _, MAX_PARTITIONS as _,
    MAX_PARTITIONS_PER_TOPIC as _, NewTopic as _, Topic as _, TopicMap as _, Topics as _,
    TopicsError as _, overrides_of as _, wal_config as _,
};
use sq_broker::util::atomic_file::{
    ReplaceError as _, TEMPORARY_SUFFIX as _, make_durable as _, read_durably as _,
    read_whole as _, remove_if_there as _, replace as _,
};
use sq_broker::util::budget::{Budget as _, MemoryPermit as _};
use sq_broker::util::log_throttle::LogThrottle as _;
use sq_broker::util::request_memory::{RequestMemory as _, SMALL_BYTES as _};
use sq_meta::codec::Damage as _;
use sq_meta::codec::command::{decode as _, encode as _};
use sq_meta::codec::operation::{decode as _, encode as _};
use sq_meta::codec::snapshot::{decode as _, encode as _};
use sq_meta::failover::{
    Decision as _, FenceAnswer as _, SuccessorCopy as _, Undecided as _, decide as _,
};
use sq_meta::placement::{Placer as _, ReplicaCount as _, Unplaceable as _};
use sq_meta::{
    AccessChange as _, AccessControl as _, Acl as _, ActiveSegment as _, Applied as _, Broker as _,
    BrokerId as _, Command as _, Credential as _, DecoyKey as _, Deleted as _, Ends as _,
    InvalidReplicaSet as _, JournalError as _, Kept as _, Link as _, LinkState as _, Load as _,
    MAX_BATCH_DEPTH as _, MAX_BROKER_ID as _, MAX_LISTENERS as _, MAX_OPERATION_BYTES as _,
    MAX_PARTITIONS_PER_TOPIC as _, MAX_REPLICAS as _, Member as _, MemberState as _, MetaLog as _,
    MetaLogConfig as _, MetaLogPeers as _, MetaState as _, NewPartition as _, NewSegment as _,
    NewTopic as _, OpenError as _, Operation as _, Outcome as _, Partition as _, PartitionId as _,
    ProposalId as _, ProposeError as _, QuorumChange as _, QuorumStatus as _, Refusal as _,
    Rejection as _, ReplicaSet as _, SealedBefore as _, SealedSegment as _, Segment as _,
    SegmentId as _, StartError as _, StoreConfig as _, SubmitError as _, Topic as _, TopicId as _,
    Transport as _, Violation as _, VoteFileError as _,
};
use sq_replication::membership::{
    Cluster as _, ClusterConfig as _, Handler as _, Lane as _, Liveness as _, MEMBER_FILE as _,
    PROPOSE_TIMEOUT as _, PeerError as _, ProposeError as _, Quorum as _, QuorumNode as _,
    SESSION_TIMEOUT as _, StartError as _, StartMode as _, has_replica_store as _, is_member as _,
    record_replica_store as _,
};
use sq_replication::peer::{
    Handler as _, Lane as _, MAX_FRAME_BYTES as _, MAX_QUEUED_BYTES as _, PeerError as _,
    Secret as _,
};
use sq_replication::{
    AppendError as _, ENVELOPE_LEN as _, Entry as _, LogConfig as _, LogError as _,
    PendingAppend as _, ReplicaError as _, ReplicatedLog as _, Replicator as _,
    ReplicatorConfig as _, Role as _, StateMachine as _, Status as _, decode_envelope as _,
};
use sq_roll::{
    Action as _, Driver as _, Entry as _, Epoch as _, Event as _, Fence as _, InvalidSoftMark as _,
    Latencies as _, Limits as _, LocalSource as _, LogError as _, LogOptions as _, Mark as _,
    Mode as _, Node as _, Patience as _, Preparations as _, PrepareFailure as _, Refusal as _,
    Request as _, RetryPolicy as _, Roll as _, RollHandle as _, RollHistory as _, RollRecord as _,
    RollSettings as _, RollingLog as _, RollingWriter as _, Seal as _, SegmentId as _, Slack as _,
    SlackSettings as _, SoftMark as _, SourceError as _, Start as _, State as _,
    SuccessorSource as _, Switch as _, Tail as _, Ticket as _, Trigger as _,
};
use sq_sim::{
    Clock as _, ContentFate as _, Crashed as _, DescriptorCache as _, DirEntry as _,
    DurableWriteError as _, Effect as _, EntryFate as _, EntryKind as _, Errno as _, Fault as _,
    FileFate as _, FileHandle as _, FileLock as _, FileSystem as _, InMemoryFileSystem as _,
    Instant as _, Keep as _, LengthFate as _, Op as _, OpKind as _, OsFileSystem as _,
    Outcome as _, PathError as _, PathInfo as _, PathPattern as _, PowerLoss as _, ReadAhead as _,
    SectorFate as _, Stop as _, SyncFailure as _, SystemClock as _, VirtualClock as _,
    create_dir_durably as _, is_out_of_handles as _, os_error_number as _, poll_n_then_drop as _,
    test_sample as _, test_scale as _,
};
use sq_storage::frame::{
    BodyTooLong as _, FRAME_HEADER_LEN as _, FRAME_PREFIX_LEN as _, Frame as _, FrameError as _,
    FrameHeader as _, FrameKind as _, SEGMENT_ID_POSITION as _,
};
use sq_storage::journal::format::{Entry as _, Write as _, decode as _};
use sq_storage::journal::{
    JOURNAL_DIR as _, Journal as _, JournalConfig as _, JournalStats as _,
    JournaledFileSystem as _, RunningJournal as _, inspect as _, is_in_use as _, replay as _,
};
use sq_storage::log::{
    Append as _, AppendError as _, AppendHook as _, AppendThreads as _, ChecksummedBytes as _,
    Direct as _, DirectEntry as _, Executor as _, Head as _, Intake as _, Log as _, LogConfig as _,
    LogWriter as _, Outcome as _, Pending as _, Stage as _, Summed as _,
};
use sq_storage::record::{Header as _, Record as _, RecordError as _, encode_record as _};
use sq_storage::wal::manifest::{
    LogStart as _, MANIFEST_LINE_LEN as _, MANIFEST_NAME as _, MANIFEST_VERSION as _,
    ManifestContent as _, ManifestEntry as _, ManifestLine as _, Seal as _, SegmentTimes as _,
    Truncation as _, read_manifest as _,
};
use sq_storage::wal::retention::{
    Candidate as _, Expiry as _, MAX_TIMESTAMP_AHEAD_MS as _, Moments as _, Retention as _,
};
use sq_storage::wal::segment::{
    HEADER_TOPIC_LEN as _, RECYCLED_SEGMENT_VERSION as _, SEGMENT_HEADER_LEN as _,
    SEGMENT_MAGIC as _, SEGMENT_VERSION as _, SegmentHeader as _, SegmentHeaderError as _,
    SegmentName as _, prepared_id as _,
};
use sq_storage::wal::{
    ActiveSegment as _, Batch as _, ClosedSegment as _, Damage as _, Expiry as _, LogReader as _,
    Maintenance as _, MaintenanceMode as _, Pace as _, Payload as _, Preparation as _,
    Prepared as _, Preparer as _, RecoveryPoint as _, RecoveryReport as _, RecoveryVisitor as _,
    Removal as _, Retention as _, Rotation as _, Scrub as _, ScrubFinding as _, ScrubTotals as _,
    SegmentCache as _, SegmentIds as _, SegmentInfo as _, SegmentSync as _, Sidecar as _,
    Spares as _, StateSnapshot as _, StoredFrame as _, SyncPolicy as _, TailCache as _,
    UnacknowledgedTail as _, WalConfig as _, WalWriter as _, Zeroing as _, prepared_id as _,
    remove_file_in_steps as _,
};
use sq_storage::{
    Action as _, ActiveSegment as _, Batch as _, ClosedSegment as _, Damage as _,
    DamageReason as _, Error as _, Evidence as _, Expiry as _, Header as _, InvalidTopicName as _,
    LogReader as _, MAX_TOPIC_NAME_LEN as _, Maintenance as _, MaintenanceMode as _, Pace as _,
    Payload as _, Preparation as _, Prepared as _, Preparer as _, ReadError as _, Record as _,
    RecoveryPoint as _, RecoveryReport as _, RecoveryVisitor as _, Removal as _, Reserve as _,
    Result as _, Retention as _, Rotation as _, Scrub as _, ScrubFinding as _, ScrubTotals as _,
    SegmentCache as _, SegmentIds as _, SegmentInfo as _, Sidecar as _, Spares as _,
    StateSnapshot as _, StoredFrame as _, SyncPolicy as _, TailCache as _, TopicName as _,
    WalConfig as _, WalWriter as _, Zeroing as _,
};
