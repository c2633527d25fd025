//! The format of a manifest: the metadata at one moment, which lists the objects.
//!
//! ```text
//!   0  magic "SQBM"         4
//!   4  version = 1          2
//!   6  time                 8   Unix milliseconds
//!  14  leader epoch         4   of the writer's data directory
//!  18  CRC-32               4   of the 18 bytes before
//!  22  metadata snapshot        with a checksum of its own
//! ```

use std::sync::Arc;

use bytes::{Buf, BufMut, Bytes};
use sq_meta::MetaState;
use sq_meta::codec::{Damage, snapshot};

const MAGIC: &[u8; 4] = b"SQBM";
const VERSION: u16 = 1;
const HEADER_LEN: usize = 18;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Manifest {
    pub time_ms: u64,
    /// A standalone broker's epochs are not in its metadata.
    pub leader_epoch: u32,
    pub state: Arc<MetaState>,
}

impl Manifest {
    pub fn encode(&self) -> Bytes {
        let mut out = MAGIC.to_vec();
        out.put_u16(VERSION);
        out.put_u64(self.time_ms);
        out.put_u32(self.leader_epoch);
        out.put_u32(crc32fast::hash(&out));
        out.put_slice(&snapshot::encode(&self.state));
        out.into()
    }

    pub fn decode(bytes: &[u8]) -> Result<Self, Damage> {
        let (header, mut rest) = bytes.split_at_checked(HEADER_LEN).ok_or(Damage::TooShort)?;
        let mut fields = header.strip_prefix(MAGIC).ok_or(Damage::Magic)?;
        let stored = rest.try_get_u32().map_err(|_| Damage::TooShort)?;
        let computed = crc32fast::hash(header);
        if stored != computed {
            return Err(Damage::Checksum { stored, computed });
        }
        match fields.get_u16() {
            VERSION => Ok(Self {
                time_ms: fields.get_u64(),
                leader_epoch: fields.get_u32(),
                state: Arc::new(snapshot::decode(rest)?),
            }),
            version => Err(Damage::Version(version)),
        }
    }
}
