//! Planted bugs, switched on per thread, that the cluster simulation must catch.

use std::cell::RefCell;

/// A deliberate deviation from the protocol.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mutant {
    /// A restart forgets the fences.
    FenceInMemory,
    /// Consumers read up to the leader's own synced end.
    ReadLocalEnd,
    /// A retry is acknowledged before the original commits.
    EarlyDuplicateAck,
    /// The seal is requested at the switch, before the old segment is committed.
    SealAtSwitch,
    /// A lost replica answers a fence as an empty one.
    WipedReplicaVotes,
    /// An isolated leader never resigns. This must be harmless: safety rests on the fences.
    EndlessSession,
    /// `read_committed` consumers also get the batch at the last stable offset.
    InclusiveStableOffset,
    /// A new leader restores its state without the aborted transactions.
    ForgetAbortedRanges,
    /// A repeated marker ends the producer's next transaction.
    StaleMarkerEnds,
    /// Compaction drops a tombstone before the value that it deletes.
    EarlyTombstoneDrop,
    /// Local retention deletes records that the bucket does not have yet.
    DeleteBeforeUpload,
    /// Local retention takes the metadata's word that the bucket has the records.
    EvictUnseen,
    /// A replay passes unreadable offsets as if they held no marker.
    IgnoreLostMarker,
    /// A broker starts on metadata that is older than its files.
    TrustOldMetadata,
    /// A forced promotion keeps group offsets whose outputs were not copied.
    TrustCopiedOffsets,
    /// A handover seals the log where it ended when the preparation began.
    HandOverEarlyEnd,
    /// A replica that has cached writes answers a fence as an intact one, even after a power loss.
    TrustCachedReplica,
    /// A segment is sealed while its last entries are only in write caches.
    SealUnsynced,
    /// A replica whose write-back has failed confirms syncs, and rewrites nothing.
    TrustFailedFile,
    /// A new coordinator runs a forwarded request after later ones of its client.
    LateForwardRuns,
}

thread_local! {
    static PLANTED: RefCell<Vec<Mutant>> = const { RefCell::new(Vec::new()) };
}

/// Replaces this thread's planted bugs.
pub fn plant(mutants: Vec<Mutant>) {
    PLANTED.set(mutants);
}

impl Mutant {
    pub fn is_planted(self) -> bool {
        PLANTED.with_borrow(|planted| planted.contains(&self))
    }
}
