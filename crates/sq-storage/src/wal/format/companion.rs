//! Optional files beside a segment: its index, state snapshot and recovery point.

use std::ffi::OsStr;
use std::io;
use std::path::{Path, PathBuf};

use bytes::Bytes;
use sq_sim::FileSystem;

use super::index::Index;
use super::recovery_point::RecoveryPointFile;
use super::snapshot::{self, StateSnapshot};
use crate::wal::segment::SegmentName;

/// A file that belongs to a segment and is deleted with it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Companion {
    /// Frame positions.
    Index,
    /// Application state at the segment's end or recovery point.
    StateSnapshot,
    /// The position where recovery starts scanning.
    RecoveryPoint,
}

impl Companion {
    pub(crate) const ALL: [Self; 3] = [Self::Index, Self::StateSnapshot, Self::RecoveryPoint];

    pub(crate) fn extension(self) -> &'static str {
        match self {
            Self::Index => "index",
            Self::StateSnapshot => "sidecar",
            Self::RecoveryPoint => "point",
        }
    }

    fn temporary_extension(self) -> &'static str {
        match self {
            Self::Index => "index-tmp",
            Self::StateSnapshot => "sidecar-tmp",
            Self::RecoveryPoint => "point-tmp",
        }
    }

    /// The largest file size accepted, in bytes. No valid file exceeds it.
    fn max_len(self) -> usize {
        match self {
            Self::Index | Self::RecoveryPoint => 1 << 20,
            Self::StateSnapshot => snapshot::MAX_FILE_LEN,
        }
    }

    pub(crate) fn path(self, dir: &Path, name: &SegmentName) -> PathBuf {
        dir.join(format!("{}.{}", stem(name), self.extension()))
    }

    /// Parses a companion's final or temporary file name.
    pub(crate) fn parse(name: &OsStr) -> Option<(Self, SegmentName)> {
        let (stem, extension) = name.to_str()?.rsplit_once('.')?;
        let is_ours = |c: &Self| [c.extension(), c.temporary_extension()].contains(&extension);
        let companion = Self::ALL.into_iter().find(is_ours)?;
        let of = SegmentName::parse(OsStr::new(&format!("{stem}.wal")))?;
        Some((companion, of))
    }

    /// Whether the name is that of a temporary file.
    pub(crate) fn is_unfinished(name: &OsStr) -> bool {
        let found = Self::parse(name);
        let extension = Path::new(name).extension();
        found.is_some_and(|(c, _)| extension == Some(OsStr::new(c.temporary_extension())))
    }

    /// Returns `None` if the file is missing, unreadable or too large.
    pub(crate) async fn read<F: FileSystem>(
        self,
        fs: &F,
        dir: &Path,
        name: &SegmentName,
    ) -> Option<Bytes> {
        self.read_at(fs, &self.path(dir, name)).await
    }

    /// The segment id and the end offset that the file covers; `None` if it is missing or invalid.
    pub(crate) async fn read_end<F: FileSystem>(
        self,
        fs: &F,
        dir: &Path,
        name: &SegmentName,
    ) -> Option<(u64, u64)> {
        let file = self.read(fs, dir, name).await?;
        let subject = match self {
            Self::Index => Index::subject_of(&file).filter(|of| Index::decode(&file, of).is_some()),
            Self::RecoveryPoint => RecoveryPointFile::subject_of(&file, name.base_offset),
            Self::StateSnapshot => {
                return StateSnapshot::decode(&file).map(|(id, state)| (id, state.end_offset));
            }
        };
        subject.map(|of| (of.id, of.extent.end_offset))
    }

    /// Like [`read`](Self::read), by path. Allocates no more than the file's length.
    pub(crate) async fn read_at<F: FileSystem>(self, fs: &F, path: &Path) -> Option<Bytes> {
        let file = fs.open_read_only(path).await.ok()?;
        let len = usize::try_from(file.len().await.ok()?).ok()?;
        if len > self.max_len() {
            return None;
        }
        file.read_at(0, len).await.ok()
    }

    /// Replaces the file atomically. Without `sync`, a power loss may corrupt it, which its checksum detects.
    pub(crate) async fn write<F: FileSystem>(
        self,
        fs: &F,
        dir: &Path,
        name: &SegmentName,
        content: Bytes,
        sync: bool,
    ) -> io::Result<()> {
        let temporary = dir.join(format!("{}.{}", stem(name), self.temporary_extension()));
        let file = match fs.create_new(&temporary).await {
            Err(e) if e.kind() == io::ErrorKind::AlreadyExists => {
                // Left by a cancelled attempt. Unlink it, so that a late write cannot reach the new file.
                fs.remove_file(&temporary).await?;
                fs.create_new(&temporary).await?
            }
            created => created?,
        };
        let written = async {
            file.write_at(0, &[content]).await?;
            if sync {
                file.sync_data().await?;
            }
            fs.rename(&temporary, &self.path(dir, name)).await
        };
        let written = written.await;
        if written.is_err() {
            // Best effort: recovery removes leftovers.
            let _ = fs.remove_file(&temporary).await;
        }
        written
    }
}

fn stem(name: &SegmentName) -> String {
    let mut file_name = name.file_name();
    file_name.truncate(file_name.len() - ".wal".len());
    file_name
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn companion_file_name_parses_to_its_segment() {
        for (id, companion) in [None, Some(0xfeed)]
            .into_iter()
            .flat_map(|id| Companion::ALL.map(|companion| (id, companion)))
        {
            let base_offset = 57;
            let name = SegmentName { base_offset, id };
            let path = companion.path(Path::new("/data"), &name);
            let file_name = path.file_name().unwrap();
            assert_eq!(Companion::parse(file_name), Some((companion, name)));
            let mut unfinished = file_name.to_owned();
            unfinished.push("-tmp");
            assert_eq!(Companion::parse(&unfinished), Some((companion, name)));
            assert!(Companion::is_unfinished(&unfinished) && !Companion::is_unfinished(file_name));
            assert_eq!(Companion::parse(OsStr::new(&name.file_name())), None);
        }
        assert_eq!(Companion::parse(OsStr::new("57.index")), None);
    }
}
