//! The file that marks a data directory as a cluster member: `SQM1`, a protobuf [`Identity`], and
//! a big-endian CRC-32 of both. It is replaced atomically.

use std::io;
use std::path::Path;

use bytes::{BufMut, Bytes};
use prost::Message;
use sq_macros::boxed;
use sq_meta::BrokerId;
use sq_sim::FileSystem;

/// The name of the membership file in the data directory.
pub const MEMBER_FILE: &str = "@member";
const TEMPORARY_FILE: &str = "@member@tmp";
const MAGIC: &[u8] = b"SQM1";
const MAX_LEN: u64 = 4096;

#[derive(Clone, PartialEq, Message)]
pub(super) struct Identity {
    /// The directory's UUID. Stored before joining, so that a retried join gets the same id.
    #[prost(bytes, tag = "1")]
    pub(super) directory: Vec<u8>,
    /// Without `id`, a cluster that this directory has seen but not joined yet.
    #[prost(string, tag = "2")]
    pub(super) cluster_id: String,
    #[prost(uint32, optional, tag = "3")]
    pub(super) id: Option<u32>,
    /// Whether this directory bootstrapped the cluster.
    #[prost(bool, tag = "4")]
    pub(super) is_founder: bool,
    /// Set after the first registration. From then on an empty metadata log means data loss.
    #[prost(bool, tag = "5")]
    pub(super) has_registered: bool,
    /// The peer listener's last port.
    #[prost(uint32, tag = "6")]
    pub(super) port: u32,
    #[prost(bool, tag = "7")]
    pub(super) has_replica_store: bool,
}

/// Whether a data directory has bootstrapped or joined a cluster.
///
/// # Errors
/// The membership file is unreadable or corrupt.
pub async fn is_member(fs: &dyn FileSystem, data_dir: &Path) -> io::Result<bool> {
    Ok(member_id(fs, data_dir).await?.is_some())
}

/// The broker id of a data directory that has bootstrapped or joined a cluster.
///
/// # Errors
/// The membership file is unreadable or corrupt.
#[boxed]
pub async fn member_id(fs: &dyn FileSystem, data_dir: &Path) -> io::Result<Option<BrokerId>> {
    let identity = Identity::read(fs, data_dir).await?;
    Ok(identity.and_then(|identity| identity.id).map(BrokerId))
}

/// Whether [`record_replica_store`] was called, so that a missing replica store means data loss.
///
/// # Errors
/// The membership file is unreadable or corrupt.
#[boxed]
pub async fn has_replica_store(fs: &dyn FileSystem, data_dir: &Path) -> io::Result<bool> {
    Ok(Identity::read(fs, data_dir)
        .await?
        .is_some_and(|identity| identity.has_replica_store))
}

/// Durably records that a member has created its replica store. Call it before serving peers.
///
/// # Errors
/// The membership file cannot be read or written.
#[boxed]
pub async fn record_replica_store(fs: &dyn FileSystem, data_dir: &Path) -> io::Result<()> {
    let mut identity = Identity::read(fs, data_dir)
        .await?
        .ok_or(io::ErrorKind::NotFound)?;
    identity.has_replica_store = true;
    identity.store(fs, data_dir).await
}

impl Identity {
    pub(super) async fn read(fs: &dyn FileSystem, dir: &Path) -> io::Result<Option<Self>> {
        let path = dir.join(MEMBER_FILE);
        let file = match fs.open_read_only(&path).await {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            file => file?,
        };
        let len = usize::try_from(file.len().await?.min(MAX_LEN)).unwrap_or(0);
        let identity = Self::from_bytes(&file.read_at(0, len).await?);
        identity.map(Some).ok_or_else(|| {
            let message = format!(
                "{} is corrupt; restore it, or rejoin with an empty data directory",
                path.display()
            );
            io::Error::new(io::ErrorKind::InvalidData, message)
        })
    }

    /// Makes this the durable content of the file. Needs no free space if it is unchanged.
    pub(super) async fn store(&self, fs: &dyn FileSystem, dir: &Path) -> io::Result<()> {
        if Self::read(fs, dir).await?.as_ref() != Some(self) {
            let temporary = dir.join(TEMPORARY_FILE);
            match fs.remove_file(&temporary).await {
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                removed => removed?,
            }
            let file = fs.create_new(&temporary).await?;
            file.write_and_sync_at(0, &[self.to_bytes()]).await?;
            fs.rename(&temporary, &dir.join(MEMBER_FILE)).await?;
        }
        fs.sync_dir(dir).await
    }

    fn to_bytes(&self) -> Bytes {
        let mut out = [MAGIC, &self.encode_to_vec()].concat();
        out.put_u32(crc32fast::hash(&out));
        out.into()
    }

    fn from_bytes(bytes: &[u8]) -> Option<Self> {
        let (content, crc) = bytes.split_last_chunk()?;
        let identity = Self::decode(content.strip_prefix(MAGIC)?).ok()?;
        (u32::from_be_bytes(*crc) == crc32fast::hash(content)).then_some(identity)
    }
}

#[cfg(test)]
mod tests {
    use super::Identity;

    #[test]
    fn round_trips_and_detects_truncation_and_bit_flips() {
        let identity = Identity {
            directory: vec![7; 16],
            cluster_id: "cluster".to_owned(),
            id: Some(0),
            ..Identity::default()
        };
        let bytes = identity.to_bytes();
        assert_eq!(Identity::from_bytes(&bytes), Some(identity));
        for bit in 0..bytes.len() * 8 {
            let mut flipped = bytes.to_vec();
            flipped[bit / 8] ^= 1 << (bit % 8);
            assert_eq!(Identity::from_bytes(&flipped), None);
            assert_eq!(Identity::from_bytes(&bytes[..bit / 8]), None);
        }
    }
}
