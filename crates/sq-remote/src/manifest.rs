//! The format of a manifest: the metadata at one moment, which lists the objects.
//!
//! ```text
//!   0  magic "SQBM"         4
//!   4  version              2   1 up to feature level 13, and then the level
//!   6  time                 8   Unix milliseconds
//!  14  leader epoch         4   of the writer's data directory
//!  18  CRC-32               4   of the 18 bytes before
//!  22  metadata snapshot        with a checksum of its own
//! ```

use std::ops::RangeInclusive;
use std::sync::Arc;

use bytes::{Buf, BufMut, Bytes};
use sq_meta::codec::{Damage, snapshot};
use sq_meta::{AUTOMATIC_LEVEL, FEATURE_LEVEL, Feature, MetaState};

const MAGIC: &[u8; 4] = b"SQBM";
const FIRST_VERSION: u16 = 1;
/// The feature levels that are their own version.
const LEVELS: RangeInclusive<u32> = Feature::LevelInBackups.level()..=FEATURE_LEVEL;
const HEADER_LEN: usize = 18;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Manifest {
    pub time_ms: u64,
    /// A standalone broker's epochs are not in its metadata.
    pub leader_epoch: u32,
    /// Nor is its feature level. Those below [`AUTOMATIC_LEVEL`] are read as that one.
    pub feature_level: u32,
    pub state: Arc<MetaState>,
}

impl Manifest {
    /// The size of the header with its checksum.
    pub(crate) const HEADER_BYTES: u64 = HEADER_LEN as u64 + 4;

    pub fn encode(&self) -> Bytes {
        let mut out = MAGIC.to_vec();
        let level = Some(self.feature_level).filter(|level| LEVELS.contains(level));
        let version = level.and_then(|level| level.try_into().ok());
        out.put_u16(version.unwrap_or(FIRST_VERSION));
        out.put_u64(self.time_ms);
        out.put_u32(self.leader_epoch);
        out.put_u32(crc32fast::hash(&out));
        out.put_slice(&snapshot::encode(&self.state));
        out.into()
    }

    pub fn decode(bytes: &[u8]) -> Result<Self, Damage> {
        let (time_ms, leader_epoch, feature_level, rest) = decode_header(bytes)?;
        let state = match snapshot::decode(rest) {
            // The snapshot's version is read before its checksum.
            Err(Damage::Version(_)) if !has_checksum(rest) => {
                return Err(Damage::Content("the checksum does not match"));
            }
            state => Arc::new(state?),
        };
        Ok(Self {
            time_ms,
            leader_epoch,
            feature_level,
            state,
        })
    }

    /// Reads the time from the first [`HEADER_BYTES`](Self::HEADER_BYTES).
    pub(crate) fn time_ms(header: &[u8]) -> Result<u64, Damage> {
        Ok(decode_header(header)?.0)
    }
}

fn has_checksum(bytes: &[u8]) -> bool {
    let parts = bytes.split_last_chunk();
    parts.is_some_and(|(content, crc)| crc32fast::hash(content) == u32::from_be_bytes(*crc))
}

/// The time, the leader epoch, the feature level and the bytes after the header.
fn decode_header(bytes: &[u8]) -> Result<(u64, u32, u32, &[u8]), Damage> {
    let (header, mut rest) = bytes.split_at_checked(HEADER_LEN).ok_or(Damage::TooShort)?;
    let mut fields = header.strip_prefix(MAGIC).ok_or(Damage::Magic)?;
    let stored = rest.try_get_u32().map_err(|_| Damage::TooShort)?;
    let computed = crc32fast::hash(header);
    if stored != computed {
        return Err(Damage::Checksum { stored, computed });
    }
    let level = match fields.get_u16() {
        FIRST_VERSION => AUTOMATIC_LEVEL,
        level if LEVELS.contains(&level.into()) => level.into(),
        version => return Err(Damage::Version(version)),
    };
    Ok((fields.get_u64(), fields.get_u32(), level, rest))
}
