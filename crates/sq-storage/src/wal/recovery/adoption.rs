//! Classifies prepared files found during recovery as used, empty or unexplained.

use std::collections::HashSet;
use std::ffi::OsString;
use std::path::{Path, PathBuf};

use sq_sim::FileSystem;

use crate::error::{Error, Result};
use crate::frame::{FRAME_HEADER_LEN, FrameHeader};
use crate::wal::format::scan::{Window, first_frame};
use crate::wal::manifest::{MANIFEST_NAME, ManifestContent};
use crate::wal::recovery::{Candidate, LogLocation};
use crate::wal::segment::{SEGMENT_HEADER_LEN, SegmentName, prepared_id};

/// A partition's prepared files, classified.
#[derive(Default)]
pub(crate) struct PreparedFiles {
    /// Files with frames, which were switched to but not renamed. In base offset order, and not scanned yet.
    pub(crate) switched: Vec<Candidate>,
    /// Files with only zeros or stale recycled data after the header.
    pub(crate) empty: Vec<PathBuf>,
    /// Files with data but no valid frame.
    pub(crate) unexplained: Vec<PathBuf>,
}

/// A prepared file's first readable frame.
struct Switched {
    id: u64,
    path: PathBuf,
    first: FrameHeader,
    /// Whether it is the first frame in the file.
    is_whole: bool,
    /// The base offset in the header of the file's first frame, if that frame is damaged.
    stated: Option<u64>,
}

enum Content {
    Frames(Switched),
    Zeros,
    Unexplained,
}

impl Content {
    /// Whether a transient bit flip could explain this result.
    fn is_doubtful(&self) -> bool {
        match self {
            Self::Frames(found) => !found.is_whole,
            Self::Zeros => false,
            Self::Unexplained => true,
        }
    }

    /// Picks the more complete result of two reads.
    fn or_rather(self, again: Self) -> Self {
        match (&self, &again) {
            (Self::Frames(first), Self::Frames(second))
                if first.first.base_offset <= second.first.base_offset =>
            {
                self
            }
            (Self::Frames(_), Self::Zeros | Self::Unexplained) => self,
            _ => again,
        }
    }
}

/// Classifies every prepared file, given the `others` found so far. `most` bounds the size of a first write.
pub(crate) async fn look<F: FileSystem>(
    fs: &F,
    place: &LogLocation,
    most: u64,
    names: &[(OsString, u64)],
    found: &ManifestContent,
    others: &[Candidate],
) -> Result<PreparedFiles> {
    let ends = others.iter().filter_map(Candidate::readable_end);
    let start = found.log_start.map(|start| start.offset);
    let mut ends: HashSet<_> = ends.chain(start).collect();
    // A log that was never purged starts at 0, but a damaged manifest cannot rule out a purge.
    let tells = found.is_intact() || !names.iter().any(|(name, _)| name == MANIFEST_NAME);
    let begins = start.or(tells.then_some(0));
    let mut bases: Vec<_> = others
        .iter()
        .filter_map(|other| Some((other.ordinal()?, other.name.base_offset)))
        .collect();
    let mut files = PreparedFiles::default();
    let mut switched = Vec::new();
    for (name, _) in names {
        let Some(id) = prepared_id(name) else {
            continue;
        };
        let path = place.dir.join(name);
        let mut content = read(fs, &path, id, most).await?;
        if content.is_doubtful() {
            // Either read may suffer a transient bit flip.
            content = content.or_rather(read(fs, &path, id, most).await?);
        }
        match content {
            Content::Frames(found) => switched.push(found),
            Content::Zeros => files.empty.push(path),
            Content::Unexplained => files.unexplained.push(path),
        }
    }
    switched.sort_by_key(|s| (s.first.base_offset, s.first.ordinal));
    let known = switched.iter().filter(|s| s.is_whole);
    bases.extend(known.map(|s| (s.first.ordinal, s.first.base_offset)));
    let mut taken: HashSet<_> = names
        .iter()
        .filter_map(|(name, _)| SegmentName::parse(name))
        .chain(found.removed.iter().map(|e| e.name))
        // Include the names of missing segments.
        .chain(found.entries.iter().map(|e| e.name))
        .collect();
    for Switched {
        id,
        path,
        first,
        is_whole,
        stated,
    } in switched
    {
        // Trust an unverified base offset only if it continues another segment.
        let base_offset = stated.filter(|b| ends.contains(b));
        let base_offset = base_offset.unwrap_or(first.base_offset);
        // With no earlier segment, it begins at the log start.
        let is_alone = !is_whole && others.is_empty() && files.switched.is_empty();
        let base_offset = begins
            .filter(|start| is_alone && *start < base_offset)
            .unwrap_or(base_offset);
        // A torn write may suggest too high a base. A segment never starts after a newer one.
        let later = bases.iter().filter(|(of, _)| *of > first.ordinal);
        let later = later.map(|(_, base)| *base).min();
        let base_offset = later.map_or(base_offset, |base| base_offset.min(base));
        let plain = SegmentName {
            base_offset,
            id: None,
        };
        let name = SegmentName {
            base_offset,
            id: taken.contains(&plain).then_some(id),
        };
        taken.insert(name);
        ends.insert(first.end_offset());
        files.switched.push(Candidate {
            name,
            path: place.dir.join(name.file_name()),
            prepared: Some((id, path)),
            entry: None,
            unfit: None,
            ends_early: None,
            has_point: false,
            proven_end: 0,
            is_overlong: false,
            scan: None,
        });
    }
    Ok(files)
}

async fn read<F: FileSystem>(fs: &F, path: &Path, id: u64, most: u64) -> Result<Content> {
    let file = fs.open(path).await.map_err(Error::io("open", path))?;
    let failed = || Error::io("read", path);
    let limit = file.len().await.map_err(failed())?;
    let start = SEGMENT_HEADER_LEN as u64;
    let found = first_frame(&*file, id, most).await;
    let (found, has_data) = found.map_err(failed())?;
    let Some((position, first)) = found else {
        return Ok(if has_data {
            Content::Unexplained
        } else {
            Content::Zeros
        });
    };
    let mut stated = None;
    if position > start {
        let mut window = Window::new(&*file, limit);
        let head = window.at(start, FRAME_HEADER_LEN).await.map_err(failed())?;
        let header = FrameHeader::decode(&head).ok().map(|(header, _)| header);
        stated = header
            .filter(|h| h.segment_id == id && h.base_offset <= first.base_offset)
            .map(|h| h.base_offset);
    }
    Ok(Content::Frames(Switched {
        id,
        path: path.to_owned(),
        first,
        is_whole: position == start,
        stated,
    }))
}

/// Renames a prepared file that became a segment, and returns whether it did. The caller syncs the directory.
pub(crate) async fn rename<F: FileSystem>(fs: &F, candidate: &Candidate) -> Result<bool> {
    let Some((_, from)) = &candidate.prepared else {
        return Ok(false);
    };
    let renamed = fs.rename(from, &candidate.path).await;
    renamed.map_err(Error::io("rename", from))?;
    Ok(true)
}
