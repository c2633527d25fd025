//! End offset records: evidence of how far a log reached, kept outside its directory.
//!
//! ```text
//! @offsets/{topic id}/{partition}:  end offset (u64) | topic name | CRC-32 of both (u32)
//! ```
//! Integers are big-endian. A record names only durable offsets, so an old or missing one is
//! safe. It is therefore not synced, and a damaged one is ignored.

use std::collections::BTreeSet;
use std::io;
use std::path::{Path, PathBuf};

use bytes::Bytes;
use sq_macros::boxed;
use sq_meta::{PartitionId, TopicId};
use sq_sim::FileSystem;
use sq_storage::TopicName;
use sq_util::atomic_file;

use super::layout;

pub(super) const DIR: &str = "@offsets";
const MAX_LEN: usize = 512;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct EndOffsetRecord {
    pub(crate) topic: TopicName,
    /// Every lower offset was acknowledged and durable.
    pub(crate) end_offset: u64,
}

pub(super) fn topic_dir(data_dir: &Path, topic: TopicId) -> PathBuf {
    data_dir.join(DIR).join(topic.to_string())
}

pub(crate) fn path(data_dir: &Path, id: PartitionId) -> PathBuf {
    topic_dir(data_dir, id.topic).join(id.partition.to_string())
}

/// Returns the directory and end offset of every partition that has a record.
#[boxed]
pub async fn read_all(fs: &dyn FileSystem, data_dir: &Path) -> io::Result<Vec<(PathBuf, u64)>> {
    let (root, mut all) = (data_dir.join(DIR), Vec::new());
    for topic in layout::list(fs, &root).await? {
        let dir = root.join(topic.name);
        for file in layout::list(fs, &dir).await? {
            let path = dir.join(&file.name);
            if path.extension().is_none()
                && let Some(found) = EndOffsetRecord::read(fs, &path).await?
            {
                all.push((
                    data_dir.join(found.topic.as_str()).join(file.name),
                    found.end_offset,
                ));
            }
        }
    }
    Ok(all)
}

/// Returns the name of every topic that has a record.
pub(super) async fn topic_names(
    fs: &dyn FileSystem,
    data_dir: &Path,
) -> io::Result<BTreeSet<TopicName>> {
    let all = read_all(fs, data_dir).await?;
    let name = |dir: &Path| TopicName::new(dir.parent()?.file_name()?.to_str()?).ok();
    Ok(all.iter().filter_map(|(dir, _)| name(dir)).collect())
}

impl EndOffsetRecord {
    pub(crate) async fn read(fs: &dyn FileSystem, path: &Path) -> io::Result<Option<Self>> {
        match fs.open_read_only(path).await {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            file => Ok(Self::decode(&file?.read_at(0, MAX_LEN).await?)),
        }
    }

    /// Replaces the file instead of overwriting it, since a backup may share it.
    pub(crate) async fn write(&self, fs: &dyn FileSystem, path: &Path) -> io::Result<()> {
        let temporary = path.with_extension("tmp");
        let file = if let Ok(file) = fs.create_new(&temporary).await {
            file
        } else {
            fs.create_dir_all(path.parent().unwrap_or(path)).await?;
            atomic_file::remove_if_there(fs, &temporary).await?;
            fs.create_new(&temporary).await?
        };
        file.write_at(0, &[self.encode()]).await?;
        fs.rename(&temporary, path).await
    }

    fn encode(&self) -> Bytes {
        let mut bytes = [
            &self.end_offset.to_be_bytes(),
            self.topic.as_str().as_bytes(),
        ]
        .concat();
        bytes.extend(crc32fast::hash(&bytes).to_be_bytes());
        bytes.into()
    }

    fn decode(bytes: &[u8]) -> Option<Self> {
        let (content, crc) = bytes.split_last_chunk()?;
        let (offset, topic) = content.split_first_chunk()?;
        let topic = TopicName::stored(str::from_utf8(topic).ok()?).ok()?;
        let end_offset = u64::from_be_bytes(*offset);
        (crc32fast::hash(content) == u32::from_be_bytes(*crc)).then_some(Self { topic, end_offset })
    }
}

/// Entry point of the `end_offset_record` fuzz target.
///
/// # Panics
/// If a decoded record does not encode to the same bytes.
#[cfg(any(test, fuzzing))]
pub fn fuzz_end_offset_record(bytes: &[u8]) {
    let with_checksum = [bytes, &crc32fast::hash(bytes).to_be_bytes()].concat();
    for input in [bytes, &with_checksum] {
        if let Some(record) = EndOffsetRecord::decode(input) {
            assert_eq!(record.encode(), input);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_record_round_trips_and_any_damage_is_detected() {
        let record = EndOffsetRecord {
            topic: TopicName::new("orders").unwrap(),
            end_offset: 1 << 40,
        };
        let bytes = record.encode();
        assert_eq!(EndOffsetRecord::decode(&bytes), Some(record));
        for bit in 0..bytes.len() * 8 {
            let mut damaged = bytes.to_vec();
            damaged[bit / 8] ^= 1 << (bit % 8);
            assert_eq!(EndOffsetRecord::decode(&damaged), None);
            assert_eq!(EndOffsetRecord::decode(&bytes[..bit / 8]), None);
            fuzz_end_offset_record(&damaged[..bytes.len() - 4]);
        }
    }
}
