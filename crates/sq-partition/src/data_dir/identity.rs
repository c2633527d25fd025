//! The `@stamp` file: directory version, cluster id and broker id. Earlier versions have the same layout.
//!
//! ```text
//!   0  magic "SQDD"     4
//!   4  version          2     of the layout of the whole directory
//!   6  own version      2     zero, unless the version above is raised only for now
//!   8  cluster id      16
//!  24  broker id        4
//!  28  CRC-32           4     of the 28 bytes before
//! ```

use bytes::{Buf, BufMut, Bytes, BytesMut};
use sq_meta::{AUTOMATIC_LEVEL, FEATURE_LEVEL, RELEASED_LEVEL};
use uuid::Uuid;

/// The length of a stamp in bytes.
pub(super) const STAMP_LEN: usize = 32;

const MAGIC: &[u8; 4] = b"SQDD";
/// The newest directory version.
pub const VERSION: u16 = version_at(FEATURE_LEVEL);
/// From [`AUTOMATIC_LEVEL`] on, the directory version rises in step with the feature level.
const VERSIONS_AHEAD: u16 = 4;
const CRC_LEN: usize = 4;

#[expect(clippy::cast_possible_truncation, reason = "levels are small")]
const fn version_at(level: u32) -> u16 {
    level as u16 + VERSIONS_AHEAD
}

/// Which releases can open the directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Version {
    pub(super) level: u32,
    pub(super) refuses_older_releases: bool,
}

impl Version {
    /// The version that a start gives a directory of feature level `level`.
    pub(super) fn at(level: u32) -> Self {
        Self {
            level: level.max(AUTOMATIC_LEVEL),
            refuses_older_releases: false,
        }
    }
}

/// The cluster and broker that own the directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DirectoryIdentity {
    /// The cluster id.
    pub cluster_id: Uuid,
    /// The broker id.
    pub broker_id: i32,
}

/// Damage to the directory identity file.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum StampDamage {
    /// The length is wrong.
    #[error("expected {STAMP_LEN} bytes, found {0}")]
    Length(usize),
    /// The magic bytes are wrong.
    #[error("wrong magic bytes")]
    Magic,
    /// The directory version is not supported.
    #[error("directory version {0} is not supported (the latest is {VERSION}); upgrade sq")]
    Version(u16),
    /// The checksum does not match.
    #[error("the checksum does not match")]
    Checksum,
}

impl DirectoryIdentity {
    pub(super) fn encode(&self, version: Version) -> Bytes {
        let mut file = BytesMut::with_capacity(STAMP_LEN);
        file.put_slice(MAGIC);
        if version.refuses_older_releases {
            file.put_u16(version_at(version.level.max(RELEASED_LEVEL)));
            file.put_u16(version_at(version.level));
        } else {
            file.put_u16(version_at(version.level));
            file.put_u16(0);
        }
        file.put_u128(self.cluster_id.as_u128());
        file.put_i32(self.broker_id);
        let crc = crc32fast::hash(&file);
        file.put_u32(crc);
        file.freeze()
    }

    pub(super) fn decode(file: &[u8]) -> Result<(Self, Version), StampDamage> {
        if file.len() != STAMP_LEN {
            return Err(StampDamage::Length(file.len()));
        }
        let Some((content, crc)) = file.split_last_chunk::<CRC_LEN>() else {
            return Err(StampDamage::Length(file.len()));
        };
        let mut rest = content;
        let mut magic = [0; 4];
        rest.copy_to_slice(&mut magic);
        if &magic != MAGIC {
            return Err(StampDamage::Magic);
        }
        let version = rest.get_u16();
        if !(1..=VERSION).contains(&version) {
            return Err(StampDamage::Version(version));
        }
        if crc32fast::hash(content) != u32::from_be_bytes(*crc) {
            return Err(StampDamage::Checksum);
        }
        let own = Some(rest.get_u16()).filter(|own| (1..=version).contains(own));
        let version = Version {
            refuses_older_releases: own.is_some(),
            ..Version::at(own.unwrap_or(version).saturating_sub(VERSIONS_AHEAD).into())
        };
        let identity = Self {
            cluster_id: Uuid::from_u128(rest.get_u128()),
            broker_id: rest.get_i32(),
        };
        Ok((identity, version))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn stamp() -> DirectoryIdentity {
        DirectoryIdentity {
            cluster_id: Uuid::from_u128(0x1234_5678_9abc_def0_0fed_cba9_8765_4321),
            broker_id: 7,
        }
    }

    #[test]
    fn an_identity_round_trips() {
        let version = Version::at(FEATURE_LEVEL);
        let bytes = stamp().encode(version);
        assert_eq!(bytes.len(), STAMP_LEN);
        assert_eq!(DirectoryIdentity::decode(&bytes), Ok((stamp(), version)));
    }

    #[test]
    fn an_identity_with_a_flipped_bit_or_wrong_length_is_refused() {
        let bytes = stamp().encode(Version::at(FEATURE_LEVEL));
        for bit in 0..bytes.len() * 8 {
            let mut bad = bytes.to_vec();
            bad[bit / 8] ^= 1 << (bit % 8);
            assert!(DirectoryIdentity::decode(&bad).is_err(), "bit {bit}");
        }
        for len in (0..bytes.len()).chain([STAMP_LEN + 1]) {
            let mut bad = bytes.to_vec();
            bad.resize(len, 0);
            assert_eq!(
                DirectoryIdentity::decode(&bad),
                Err(StampDamage::Length(len))
            );
        }
    }
}
