//! The reasons for which the copy of a partition stops until the operator acts, or a deleted topic returns at the source.

use sq_meta::FailureKind;

const COPY_AGAIN: &str =
    "delete the topic on this cluster, not at the source, and the mirror copies it again";

/// Each has the offset at which the copy stopped.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Failure {
    #[error(
        "the source has other records than the copy at offset {0}, so it was truncated or replaced; {COPY_AGAIN}"
    )]
    Differs(u64),
    #[error(
        "the transaction at offset {0} has another outcome in the copy than at the source, so read_committed consumers \
         get other records; {COPY_AGAIN}"
    )]
    OtherOutcome(u64),
    #[error(
        "the copy lacks the source's committed record at offset {0}, and no later record has its key; {COPY_AGAIN}"
    )]
    LacksValue(u64),
    #[error(
        "the copy has a record at offset {0} that the source has removed as deleted or aborted, and may have more; \
         {COPY_AGAIN}"
    )]
    ExtraValue(u64),
    #[error(
        "the copy was compacted, and lacks records up to offset {0} that the source has; {COPY_AGAIN}"
    )]
    Compacted(u64),
    #[error(
        "the copy has an open transaction at offset {0} whose marker the source may have removed; {COPY_AGAIN}"
    )]
    MayLackMarker(u64),
    #[error(
        "the source ends at offset {source_end}, before the copy's end at {end}, so it was truncated; {COPY_AGAIN}"
    )]
    Shorter { end: u64, source_end: u64 },
    #[error(
        "the source's batch at offset {0} cannot be copied, because {1}; repair it or delete the records up to it at \
         the source, and run `sq mirror resume NAME`"
    )]
    Unreadable(u64, &'static str),
    #[error(
        "the copy fell behind by more than delete.retention.ms, so compaction at the source may have removed a \
         tombstone or a transaction marker from offset {0} on; raise that setting at the source, {COPY_AGAIN}"
    )]
    MayLackTombstone(u64),
    #[error(
        "the copy ends at offset {0}, and the source's topic was created anew. The copy goes on if the source undoes that \
         deletion. To follow the new topic instead, {COPY_AGAIN}"
    )]
    Recreated(u64),
    #[error(
        "the copy ends at offset {0}, and the source no longer has the partition. The copy goes on if the source undoes \
         that deletion. Otherwise delete the topic on this cluster, or keep it with `sq mirror promote {1} --force`"
    )]
    Deleted(u64, String),
    #[error(
        "the copy ends at offset {0}, and {1}; correct bootstrap.servers and run `sq mirror resume NAME`, or keep the \
         records with `sq mirror promote NAME --force`"
    )]
    OtherCluster(u64, String),
}

impl Failure {
    pub(crate) fn kind(&self) -> FailureKind {
        match self {
            // A retry might overlook these.
            Self::Differs(_)
            | Self::OtherOutcome(_)
            | Self::LacksValue(_)
            | Self::ExtraValue(_)
            | Self::Compacted(_)
            | Self::MayLackMarker(_)
            | Self::MayLackTombstone(_) => FailureKind::Final,
            Self::Deleted(..) => FailureKind::SourceDeleted,
            _ => FailureKind::Retriable,
        }
    }
}
