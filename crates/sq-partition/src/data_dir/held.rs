//! Moves a standalone topic's directory to `@held-{id}` after its deletion, and back after an undo.
//!
//! The metadata changes first, and a move that a crash interrupts is repeated at the next start.
//!
//! Invariants:
//! - A held topic's former name is used again only after `@held-{id}` exists.
//! - Segment headers have the name of their directory, except in `@held-{id}`, where they have the former one.

use std::collections::BTreeSet;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use bytes::Bytes;
use futures_util::future::join_all;
use sq_macros::boxed;
use sq_meta::{MetaState, TopicId};
use sq_sim::FileSystem;
use sq_storage::TopicName;
use sq_storage::wal::segment::{SEGMENT_HEADER_LEN, SegmentHeader, SegmentName, prepared_id};

use super::{DataDir, layout};

const CONCURRENT_FILES: usize = 32;

impl DataDir {
    /// Finishes the moves that `state` calls for, before any partition opens. Returns those that failed.
    #[boxed]
    pub async fn move_all_held(&self, state: &MetaState) -> io::Result<Vec<(TopicId, io::Error)>> {
        let entries = self.fs.list_dir(&self.path).await?.into_iter();
        let names: BTreeSet<_> = entries.filter_map(|e| e.name.into_string().ok()).collect();
        let has_held_dir = |id: TopicId| names.contains(id.held_name().as_str());
        let mut moves: Vec<_> = state.topics().collect();
        moves.retain(|topic| topic.name.is_held() != has_held_dir(topic.id));
        let mut failed = Vec::new();
        // A held topic must leave its directory before another returns to it.
        moves.sort_by_key(|topic| !topic.name.is_held());
        for topic in moves {
            let outcome = self.move_held(state, topic, None).await;
            failed.extend(outcome.err().map(|error| (topic.id, error)));
        }
        Ok(failed)
    }

    /// Durably gives a closed topic the directory of its present name. `in_headers` is the name
    /// that its segment headers have, if that is known. Safe to repeat.
    #[boxed]
    pub async fn move_held(
        &self,
        state: &MetaState,
        topic: &sq_meta::Topic,
        in_headers: Option<&TopicName>,
    ) -> io::Result<()> {
        let held = self.topic_path(&topic.id.held_name());
        match (state.former_name(&topic.name), self.is_there(&held).await?) {
            (Some(former), false) => {
                // An operator may have removed the directory after the name was used again.
                let moved = match state.topic_named(former) {
                    Some(_) => Err(ErrorKind::NotFound.into()),
                    None => self.fs.rename(&self.topic_path(former), &held).await,
                };
                match moved {
                    Err(error) if error.kind() == ErrorKind::NotFound => {
                        self.fs.create_dir_all(&held).await?;
                    }
                    moved => moved?,
                }
            }
            (None, true) => {
                if in_headers != Some(&topic.name) {
                    self.rename_in_headers(&held, &topic.name).await?;
                }
                if self.has_topic_dir(&topic.name).await? {
                    let path = self.quarantine(Path::new(topic.name.as_str())).await?;
                    tracing::warn!(name = %topic.name, path = %path.display(),
                        "quarantined a directory that belongs to no topic");
                }
                self.fs.rename(&held, &self.topic_path(&topic.name)).await?;
            }
            (Some(_), true) | (None, false) => {}
        }
        self.fs.sync_dir(&self.path).await
    }

    /// Durably moves a closed topic that is not held to its held name. [`move_held`](Self::move_held) moves it on.
    #[boxed]
    pub async fn vacate(&self, name: &TopicName, id: TopicId) -> io::Result<()> {
        let held = self.topic_path(&id.held_name());
        match self.fs.rename(&self.topic_path(name), &held).await {
            // None of its partitions has opened. Without a directory here, it could take that of the other topic.
            Err(error) if error.kind() == ErrorKind::NotFound => {
                self.fs.create_dir_all(&held).await?;
            }
            moved => moved?,
        }
        self.fs.sync_dir(&self.path).await
    }

    #[boxed]
    pub async fn has_topic_dir(&self, name: &TopicName) -> io::Result<bool> {
        self.is_there(&self.topic_path(name)).await
    }

    /// The size of the files in a deleted topic's directory, with one more for each entry.
    #[boxed]
    pub async fn weigh(&self, topic: &Path) -> io::Result<u64> {
        let files = self.partition_files(topic).await?;
        Ok(files.iter().map(|(_, _, bytes)| bytes + 1).sum())
    }

    async fn is_there(&self, path: &Path) -> io::Result<bool> {
        match self.fs.list_dir(path).await {
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(false),
            found => found.map(|_| true),
        }
    }

    /// The partition, path and size of each file of a topic.
    async fn partition_files(&self, topic: &Path) -> io::Result<Vec<(u32, PathBuf, u64)>> {
        let mut files = Vec::new();
        for entry in layout::list(&*self.fs, topic).await? {
            let (number, dir) = (layout::partition_number(&entry), topic.join(&entry.name));
            if let Some(number) = number {
                let all = layout::list(&*self.fs, &dir).await?.into_iter();
                files.extend(all.map(|file| (number, dir.join(file.name), file.len)));
            }
        }
        Ok(files)
    }

    async fn rename_in_headers(&self, topic: &Path, name: &TopicName) -> io::Result<()> {
        let mut paths: Vec<_> = self.partition_files(topic).await?;
        paths.retain(|(_, path, _)| {
            let name = path.file_name().unwrap_or_default();
            SegmentName::parse(name).is_some() || prepared_id(name).is_some()
        });
        for some in paths.chunks(CONCURRENT_FILES) {
            let mut renames = Vec::new();
            for (_, path, _) in some {
                renames.push(self.rename_in_header(path, name));
            }
            join_all(renames)
                .await
                .into_iter()
                .collect::<io::Result<()>>()?;
        }
        Ok(())
    }

    /// A header lies within one sector, so a crash leaves the old or the new one.
    async fn rename_in_header(&self, path: &Path, name: &TopicName) -> io::Result<()> {
        let file = self.fs.open(path).await?;
        let old = file.read_at(0, SEGMENT_HEADER_LEN).await?;
        // Recovery reports a damaged header.
        let Ok(found) = SegmentHeader::decode(&old) else {
            return Ok(());
        };
        let wanted = SegmentHeader {
            is_recycled: found.is_recycled,
            ..SegmentHeader::new(name, found.partition)
        };
        if wanted != found {
            file.write_at(0, &[Bytes::copy_from_slice(&wanted.encode())])
                .await?;
        }
        // Also without a write, which a process that crashed may have left unsynced.
        let synced = file.sync_data().await;
        if synced.is_err() {
            // The page may now count as clean. With the old header in it, the retry writes it again.
            let _ = file.write_at(0, &[old]).await;
        }
        synced
    }
}
