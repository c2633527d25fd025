//! Finds the objects in the bucket that compaction has outdated.
//!
//! Rules:
//! - Never serve an outdated object in place of an archive segment. It may hold values whose tombstones are gone.
//!   Checked by `an_outdated_object_brings_back_no_deleted_value`.

use std::ops::Range;

use sq_meta::{Archive, Tier, TierObject};

/// Identifies the archive segments that hold `offsets`. It changes when compaction rewrites one.
pub fn digest(archive: &Archive, offsets: Range<u64>) -> u64 {
    let segments = archive
        .from(offsets.start)
        .iter()
        .map(|archived| &archived.sealed);
    let holding = segments.take_while(|sealed| sealed.base < offsets.end);
    holding.fold(0, |digest, sealed| digest ^ sealed.segment.id.0)
}

/// Whether compaction has rewritten records of `object` since its upload.
pub fn is_outdated(object: &TierObject, tier: &Tier, archive: &Archive) -> bool {
    object.base < archive.cleaned
        && object.base.max(tier.start) >= archive.start
        && object.source != digest(archive, object.base..object.end)
}

/// The objects from `offset` on, starting with the first whose records were compacted since its upload.
pub fn stale<'a>(tier: &'a Tier, archive: &Archive, offset: u64) -> &'a [TierObject] {
    let objects = tier.from(offset);
    let mut cleaned = objects
        .iter()
        .take_while(|object| object.base < archive.cleaned);
    let first = cleaned.position(|object| is_outdated(object, tier, archive));
    first
        .and_then(|first| objects.get(first..))
        .unwrap_or_default()
}
