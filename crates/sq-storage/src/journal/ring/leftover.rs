//! Reads what a crash has left of the cache's ring.
//!
//! The ring is never synced, so any part of it may be missing. Writing the rest to the segment files is safe all the same:
//! the kernel could have written those bytes back, and left out the others.
//!
//! Rules:
//! - A run is whole only if shared memory names its last record, and the ring has that one and all that it needs.
//!   Checked by `only_evidence_from_shared_memory_clears_a_mark`.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};

use bytes::Bytes;
use sq_sim::FileSystem;

use super::format::Record;
use super::{CACHE_DIR, Run, evidence_path, remove_all};
use crate::frame::length_and_id;
use crate::journal::format;
use crate::journal::missing::{found, list};
use crate::journal::pending::Pending;
use crate::wal::CACHED_MARK;
use crate::wal::segment::prepared_name;
use crate::wal::write_cache::Mark;

#[derive(Debug, Default)]
pub(in crate::journal) struct Leftover {
    /// The writes to each file, by its name in the data directory.
    pub(in crate::journal) files: Vec<(String, Pending)>,
    /// Set if those are all that the files lack.
    pub(in crate::journal) whole_run: Option<Run>,
    evidence: Option<PathBuf>,
}

async fn read(fs: &dyn FileSystem, path: &Path, len: usize) -> io::Result<Bytes> {
    match found(fs.open_read_only(path).await)? {
        Some(file) => file.read_at(0, len).await,
        None => Ok(Bytes::new()),
    }
}

pub(in crate::journal) async fn read_mark(
    fs: &dyn FileSystem,
    dir: &Path,
) -> io::Result<Option<Mark>> {
    let bytes = read(fs, &dir.join(CACHED_MARK), Mark::LEN + 1).await?;
    Ok(Mark::decode(&bytes))
}

/// The records by number. A stale one that follows a file's present use is an earlier record, or invalid.
async fn read_records(fs: &dyn FileSystem, paths: &[PathBuf]) -> io::Result<BTreeMap<u64, Record>> {
    let mut records = BTreeMap::new();
    for path in paths {
        let mut bytes = read(fs, path, usize::MAX).await?;
        while let Some(record) = Record::decode(&mut bytes) {
            records.insert(record.header.number, record);
        }
    }
    Ok(records)
}

/// The writes by entry name. A write that continues no earlier one follows a synced write, or a lost record.
fn gather<'a>(records: impl Iterator<Item = &'a Record>) -> BTreeMap<&'a str, Pending> {
    let mut files = BTreeMap::new();
    for entry in records.flat_map(|record| format::decode(&record.payload).unwrap_or_default()) {
        let Some(write) = entry.write else { continue };
        let new = || Pending::new(write.position);
        let pending = files.entry(entry.name).or_insert_with(new);
        if pending.end() != write.position {
            *pending = new();
        }
        pending.push(write);
        // Synced records may follow.
        pending.drop_padding();
    }
    files
}

impl Leftover {
    /// `None` if there is no ring.
    pub(in crate::journal) async fn read(
        fs: &dyn FileSystem,
        data_dir: &Path,
    ) -> io::Result<Option<Self>> {
        let dir = data_dir.join(CACHE_DIR);
        let names = list(fs, &dir).await?.into_iter();
        let paths: Vec<_> = names.map(|entry| dir.join(entry.name)).collect();
        let records = read_records(fs, &paths).await.map_err(|error| {
            let remedy = "to start without the cached writes that were not synced, delete";
            io::Error::new(error.kind(), format!("{error}; {remedy} {}", dir.display()))
        })?;
        let Some(last) = records.values().next_back().map(|record| record.header) else {
            return Ok((!paths.is_empty()).then(Self::default));
        };
        let mut left = Self {
            evidence: evidence_path(fs, &dir, last.run).await,
            ..Self::default()
        };
        let needed = || records.range(last.start..).map(|(_, record)| record);
        let numbers = needed().map(|record| record.header.number);
        let mut is_whole =
            numbers.eq(last.start..=last.number) && left.reaches(fs, last.number).await;
        for (name, pending) in gather(needed()) {
            is_whole &= left.add(fs, data_dir, name, pending).await?;
        }
        left.whole_run = is_whole.then(|| Run {
            id: last.run,
            first: last.number + 1,
        });
        Ok(Some(left))
    }

    /// Whether no record after `number` was acknowledged.
    async fn reaches(&self, fs: &dyn FileSystem, number: u64) -> bool {
        let Some(path) = &self.evidence else {
            return false;
        };
        let bytes = read(fs, path, 8).await.unwrap_or_default();
        (*bytes)
            .try_into()
            .is_ok_and(|last| u64::from_be_bytes(last) <= number)
    }

    /// Finds the file of an entry name. Returns `false` if its log may exist and lack these writes.
    async fn add(
        &mut self,
        fs: &dyn FileSystem,
        data_dir: &Path,
        name: &str,
        pending: Pending,
    ) -> io::Result<bool> {
        let [file, id, dir] = name.rsplitn(3, '/').collect::<Vec<_>>()[..] else {
            return Ok(false);
        };
        let mark = read_mark(fs, &data_dir.join(dir)).await?;
        if mark.map(|mark| mark.id) != u64::from_str_radix(id, 16).ok() {
            // A missing directory may be on a disk that is not mounted.
            return Ok(found(fs.list_dir(&data_dir.join(dir)).await)?.is_some());
        }
        let first = pending.slice(pending.range()).into_iter().next();
        let segment = first.and_then(|frames| length_and_id(&frames));
        let prepared = segment.map(|(_, id)| prepared_name(id));
        for file in prepared.as_deref().into_iter().chain([file]) {
            let name = format!("{dir}/{file}");
            if let Some(target) = found(fs.open_read_only(&data_dir.join(&name)).await)? {
                // Only a truncation makes a file shorter than what was synced.
                if target.len().await? >= pending.range().start {
                    self.files.push((name, pending));
                }
                break;
            }
        }
        Ok(true)
    }

    /// Durably deletes the ring, whose entries would overwrite what recovery appends.
    pub(in crate::journal) async fn remove(
        self,
        fs: &dyn FileSystem,
        data_dir: &Path,
    ) -> io::Result<()> {
        let dir = data_dir.join(CACHE_DIR);
        remove_all(fs, &dir, self.evidence.as_deref()).await
    }
}
