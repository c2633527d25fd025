//! Who wrote a batch, and where it belongs in the log.

use sq_protocol::batch::{BatchHeader, Marker};

use super::producers::ProducerStamp;

/// Who wrote a batch.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Origin {
    /// `None` for a marker, which has no sequence number.
    pub(crate) producer: Option<ProducerStamp>,
    pub(crate) role: Role,
}

/// A batch's part in a transaction.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) enum Role {
    #[default]
    Plain,
    Data,
    Marker(Marker),
    /// It stands for lost batches, which may have had any part.
    Loss,
    /// It stands for cached writes that may be lost. Transactions are never cached.
    Unsynced,
}

impl Origin {
    /// Reads the first [`MARKER_LEN`](sq_protocol::batch::MARKER_LEN) bytes of a batch.
    pub(crate) fn of(batch: &[u8]) -> Self {
        BatchHeader::parse(batch).map_or_else(Self::default, |header| Self::with(&header, batch))
    }

    pub(crate) fn with(header: &BatchHeader, batch: &[u8]) -> Self {
        let producer = ProducerStamp::of(header);
        let (producer, role) = if header.is_loss() {
            (None, Role::Loss)
        } else if header.is_unsynced_gap() {
            (None, Role::Unsynced)
        } else if !header.attributes.is_transactional() {
            (producer, Role::Plain)
        } else if let Some(marker) = Marker::parse(batch) {
            (None, Role::Marker(marker))
        } else {
            (producer, Role::Data)
        };
        Self { producer, role }
    }

    pub(super) fn transactional_producer(&self) -> Option<i64> {
        match self.role {
            Role::Plain | Role::Loss | Role::Unsynced => None,
            Role::Data => Some(self.producer?.producer_id),
            Role::Marker(marker) => Some(marker.producer_id),
        }
    }
}

/// Where a batch belongs in the log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Placement {
    /// At the end: the batch is new.
    Append,
    /// It duplicates the committed batch at this offset.
    Committed(u64),
    /// It duplicates the uncommitted batch at this offset and shares its outcome.
    InFlight(u64),
}
