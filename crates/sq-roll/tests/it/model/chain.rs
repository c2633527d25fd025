//! A partition's segment chain, as the invariants see it.

use crate::metadata::Meta;

/// The maximum number of segments in a model state.
pub(crate) const SLOTS: usize = 10;
/// No segment, no offset, no epoch.
pub(crate) const NONE: u8 = u8::MAX;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum Stage {
    Unknown,
    Prepared,
    Active,
    Sealed,
    Abandoned,
    Dropped,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) struct Placed {
    pub(crate) stage: Stage,
    /// A bit for each broker.
    pub(crate) replicas: u8,
    pub(crate) predecessor: u8,
    pub(crate) base: u8,
    pub(crate) end: u8,
    /// Whether a leader sealed it, as opposed to a failover.
    pub(crate) by_seal: bool,
}

pub(crate) const UNPLACED: Placed = Placed {
    stage: Stage::Unknown,
    replicas: 0,
    predecessor: NONE,
    base: NONE,
    end: NONE,
    by_seal: false,
};

/// A failover decision. End offsets are exclusive.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Verdict {
    /// Kept up to here.
    pub(crate) keep: u8,
    /// Where the successor begins, if it counts.
    pub(crate) successor_base: Option<u8>,
}

/// Chain queries shared by the modelled and the real metadata.
impl Meta {
    pub(crate) fn at(&self, slot: u8) -> &Placed {
        &self.chain[usize::from(slot)]
    }

    pub(crate) fn slots(&self, stage: Stage) -> impl Iterator<Item = u8> + '_ {
        (0..)
            .zip(&self.chain)
            .filter(move |(_, placed)| placed.stage == stage)
            .map(|(slot, _)| slot)
    }

    /// The number of segments ever placed.
    pub(crate) fn placed(&self) -> usize {
        self.chain
            .iter()
            .filter(|placed| placed.stage != Stage::Unknown)
            .count()
    }
}
