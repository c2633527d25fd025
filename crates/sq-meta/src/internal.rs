//! Items that other sq crates need. They are not part of the public API and may change.

pub use crate::batch::{MAX_QUEUED, Pending, next_batch};
pub use crate::guard::StateGuard;
pub use crate::raft::{MAX_WHOLE_SNAPSHOT_BYTES, StoredLog, asks_for_vote};
pub use crate::state::access::AclVersion;
pub use crate::state::archive::{Archive, ArchiveChange, Archived};
pub use crate::state::change::{
    ARCHIVE_LEVEL, BATCH_LEVEL, Change, DEAD_LETTER_LEVEL, EVIDENCE_LEVEL, FEATURE_LEVEL, Guard,
    LINEAGE_LEVEL, MIRROR_LEVEL, MIRROR_SERVICE_LEVEL, OVERRIDE_LEVEL, OwnProtection,
    PLACEMENT_LEVEL, Protection, RACK_READ_LEVEL, REASSIGNMENT_LEVEL, RECONCILE_LEVEL,
    SHARE_GROUP_LEVEL, TIER_LEVEL, UNDO_LEVEL,
};
pub use crate::state::claims::{Claim, Claims};
pub use crate::state::cuts::{Cut, CutChange, Cuts, NextCut};
pub use crate::state::defaults::{BOOTSTRAP_USER, PAUSES_DELETIONS, PROTECTION, amount_kept};
pub use crate::state::deletion_times::DeletionTimes;
pub use crate::state::feed::Changes;
pub use crate::state::holds::{Cause, Hidden, Hold};
pub use crate::state::levels::{AUTOMATIC_LEVEL, Feature, RELEASED_LEVEL, release_at};
pub use crate::state::lineage::{Lineage, Recovery};
pub use crate::state::losses::Loss;
pub use crate::state::mirror::{
    CopyFailure, CopyReport, Mirror, MirrorChange, MirrorConfig, MirrorPhase, MirroredTopic,
    Promotion, PromotionRequest,
};
pub use crate::state::mirror_evidence::{
    Evidence, EvidenceChange, Finding, PartitionEvidence, TopicEvidence,
};
pub use crate::state::overrides::{
    EntityName, OverrideChange, Overrides, Scope, TableVersion, Values,
};
pub use crate::state::placement::Assignment;
pub use crate::state::reassignment::{AssignmentChange, Reassignment, ReassignmentPlan};
pub use crate::state::returns::Returns;
pub use crate::state::stores::Store;
pub use crate::state::tier::{Backups, Tier, TierChange, TierObject};
pub use crate::state::undo::{Delay, HeldTopic, Undo};
pub use crate::state::undo_change::{Contents, Note, UndoChange};
