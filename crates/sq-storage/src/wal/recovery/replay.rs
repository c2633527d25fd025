//! Replays snapshots and frames to a recovery visitor.
//!
//! Frames are passed on optimistically during the scan. If the final chain differs or a snapshot is
//! missing, the visitor is reset and the log is replayed.

use std::ffi::OsString;
use std::io;
use std::path::{Path, PathBuf};

use sq_sim::FileSystem;

use super::chain::{Chain, Link};
use crate::error::{Error, Result};
use crate::frame::FrameHeader;
use crate::wal::format::companion::Companion;
use crate::wal::format::index::Subject;
use crate::wal::format::scan::{Seen, Walk, Window};
use crate::wal::format::snapshot::{self, RecoveryVisitor, StateSnapshot};
use crate::wal::format::stored_frame::StoredFrame;
use crate::wal::manifest::{ManifestContent, ManifestEntry};
use crate::wal::recovery::{Candidate, LogLocation, Resumed};
use crate::wal::segment::{SEGMENT_HEADER_LEN, SegmentName};

/// A visitor and its progress.
pub(crate) struct Replay<'v> {
    visitor: &'v mut dyn RecoveryVisitor,
    /// The manifest as recovery found it.
    found: &'v ManifestContent,
    shown: Shown,
}

enum Shown {
    Nothing,
    /// The frames so far form one log.
    Live(Live),
    /// The frames so far cannot be the end of the log.
    Disorder,
}

/// Where the visitor started.
enum Began {
    /// At the log's first segment.
    AtStart,
    /// After this segment, whose snapshot was restored.
    Behind(u64),
    /// Within this segment, at the end offset of its recovery point's snapshot.
    Within(u64, u64),
}

/// The visitor's progress, in scan order.
struct Live {
    began: Began,
    /// The first offset that it asked for.
    from: u64,
    /// The files whose frames it saw.
    files: Vec<PathBuf>,
    /// The name and id of the last segment scanned, once a frame has supplied the id.
    last: Option<(SegmentName, u64)>,
    /// The offset after the last frame scanned.
    end: u64,
    /// The snapshot to write for the second-to-last segment, if it lacks one.
    missing: Option<Missing>,
}

/// A snapshot to write.
struct Missing {
    name: SegmentName,
    id: u64,
    sidecar: StateSnapshot,
}

impl<'v> Replay<'v> {
    pub(crate) fn new(visitor: &'v mut dyn RecoveryVisitor, found: &'v ManifestContent) -> Self {
        Self {
            visitor,
            found,
            shown: Shown::Nothing,
        }
    }

    /// Called before a segment is scanned. Returns its recovery point if the visitor can resume there. Otherwise the
    /// visitor needs all of the segment's frames.
    pub(crate) async fn before<F: FileSystem>(
        &mut self,
        fs: &F,
        place: &LogLocation,
        candidate: &Candidate,
        resumed: Option<Resumed>,
    ) -> Option<Resumed> {
        if let Some(resumed) = resumed
            && self.resume(fs, place, candidate, &resumed).await
        {
            return Some(resumed);
        }
        self.begin(fs, place, candidate).await;
        None
    }

    /// Restores the visitor from a recovery point's snapshot, if possible.
    async fn resume<F: FileSystem>(
        &mut self,
        fs: &F,
        place: &LogLocation,
        candidate: &Candidate,
        resumed: &Resumed,
    ) -> bool {
        let Subject { id, extent, .. } = resumed.point.subject;
        // State with a gap after its snapshot is worse than no state.
        let least = extent.end_offset.max(self.found.start_offset());
        let sidecar = snapshot::read_from(fs, &place.dir, &candidate.name, id, least).await;
        let Some(sidecar) = sidecar else { return false };
        let from = self.visitor.begin(Some(&sidecar));
        let Some(from) = from.filter(|from| *from >= extent.end_offset) else {
            // `begin` discarded the frames seen so far.
            if !matches!(self.shown, Shown::Nothing) {
                self.shown = Shown::Disorder;
            }
            return false;
        };
        self.shown = Shown::Live(Live {
            files: vec![candidate.path.clone()],
            last: Some((candidate.name, id)),
            ..Live::new(
                Began::Within(id, sidecar.end_offset),
                from,
                extent.end_offset,
            )
        });
        true
    }

    async fn begin<F: FileSystem>(&mut self, fs: &F, place: &LogLocation, candidate: &Candidate) {
        let base = candidate.name.base_offset;
        let shown = std::mem::replace(&mut self.shown, Shown::Disorder);
        let before = match &shown {
            Shown::Nothing => newest_sealed(self.found),
            Shown::Live(live) => live.last.map(|(name, id)| (name, id, live.end)),
            Shown::Disorder => return,
        };
        let begins = match before {
            None => Some((Began::AtStart, kept(fs, place, self.found, base).await)),
            Some((name, id, end)) if end == base => {
                let sidecar = snapshot::read(fs, &place.dir, &name, id, end).await;
                sidecar.map(|sidecar| (Began::Behind(id), Some(sidecar)))
            }
            Some(_) => None,
        };
        let live = match (begins, shown) {
            (Some((began, sidecar)), _) => {
                let from = self.visitor.begin(sidecar.as_ref());
                from.map(|from| Live::new(began, from, base))
            }
            (None, Shown::Live(live)) if live.end == base => Some(self.at_an_end(live)),
            (None, _) => None,
        };
        if let Some(mut live) = live {
            live.files.push(candidate.path.clone());
            live.last = None;
            self.shown = Shown::Live(live);
        }
    }

    /// Asks the visitor for the snapshot that the last scanned segment lacks.
    fn at_an_end(&mut self, mut live: Live) -> Live {
        live.missing = live.last.and_then(|(name, id)| {
            let content = self.visitor.sidecar(live.end)?;
            let end_offset = live.end;
            let sidecar = StateSnapshot {
                end_offset,
                content,
            };
            Some(Missing { name, id, sidecar })
        });
        live
    }

    /// Passes on a frame scanned from the segment `name`.
    pub(crate) fn see(&mut self, name: SegmentName, seen: &Seen<'_>) {
        let log_start = self.found.start_offset();
        let Shown::Live(live) = &mut self.shown else {
            return;
        };
        live.last = Some((name, seen.header.segment_id));
        live.end = seen.header.end_offset();
        if is_wanted(seen.header, live.from, log_start) {
            let frame = StoredFrame::new(seen.header, seen.body().into());
            self.visitor.frame(&frame);
        }
    }

    /// Ensures that the visitor has seen exactly the final chain.
    ///
    /// # Errors
    /// [`Error::Io`] if a segment cannot be read.
    pub(crate) async fn finish<F: FileSystem>(
        mut self,
        fs: &F,
        place: &LogLocation,
        chain: &Chain,
        names: &[(OsString, u64)],
    ) -> Result<()> {
        let ended = chain.links.last().filter(|link| !link.is_open());
        let newest = match ended {
            Some(link) => read_sidecar(fs, place, link, names).await,
            None => None,
        };
        let shown = std::mem::replace(&mut self.shown, Shown::Nothing);
        let mut missing = match shown {
            Shown::Live(live) if newest.is_none() && live.is_all_of(chain) => live.missing,
            _ => self.start_over(fs, place, chain, names).await?,
        };
        if let Some(link) = ended.filter(|_| newest.is_none()) {
            missing = self.sidecar_of(link);
        }
        if let Some(Missing { name, id, sidecar }) = missing {
            let written = snapshot::write(fs, &place.dir, &name, id, &sidecar).await;
            if let Err(error) = written {
                tracing::warn!(%error, "failed to write the state snapshot");
            }
        }
        Ok(())
    }

    /// Restores the newest usable snapshot and replays the segments after it.
    async fn start_over<F: FileSystem>(
        &mut self,
        fs: &F,
        place: &LogLocation,
        chain: &Chain,
        names: &[(OsString, u64)],
    ) -> Result<Option<Missing>> {
        let mut behind = 0;
        let mut from = None;
        for (n, link) in chain.links.iter().enumerate().rev() {
            if let Some(sidecar) = read_sidecar(fs, place, link, names).await {
                from = self.visitor.begin(Some(&sidecar));
                behind = n + 1;
            }
            if from.is_some() {
                break;
            }
        }
        if from.is_none() {
            behind = 0;
            let first = chain.links.first();
            let first = first.map_or(self.found.start_offset(), |l| l.candidate.name.base_offset);
            if let Some(sidecar) = kept(fs, place, self.found, first).await {
                from = self.visitor.begin(Some(&sidecar));
            }
            from = from.or_else(|| self.visitor.begin(None));
        }
        let Some(from) = from else { return Ok(None) };
        let mut missing = None;
        let links = chain.links.get(behind..).unwrap_or_default();
        for (n, link) in links.iter().enumerate() {
            self.show(fs, link, from).await?;
            if n + 2 == links.len() {
                missing = self.sidecar_of(link);
            }
        }
        Ok(missing)
    }

    /// Replays a segment's valid frames.
    async fn show<F: FileSystem>(&mut self, fs: &F, link: &Link, from: u64) -> Result<()> {
        let candidate = &link.candidate;
        let (path, end) = (&candidate.path, link.extent.end_offset);
        let log_start = self.found.start_offset();
        if end <= from.max(log_start) {
            return Ok(());
        }
        let opened;
        let file = match &candidate.scan {
            Some(scan) => scan.file(),
            None => match fs.open_read_only(path).await {
                // The report already lists the missing segment.
                Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok(()),
                file => {
                    opened = file.map_err(Error::io("open", path))?;
                    &*opened
                }
            },
        };
        let window = Window::new(file, link.extent.bytes);
        let start = SEGMENT_HEADER_LEN as u64;
        let base = candidate.name.base_offset;
        let mut walk = Walk::from(window, start, candidate.id(), base);
        let failed = || Error::io("read", path);
        while walk.position < link.extent.bytes {
            match walk.next().await.map_err(failed())? {
                Ok((_, frame)) if frame.header.end_offset() > end => break,
                Ok((_, frame)) => {
                    if is_wanted(&frame.header, from, log_start) {
                        self.visitor.frame(&frame.into());
                    }
                }
                Err(_) => {
                    if !walk.skip().await.map_err(failed())? {
                        break;
                    }
                }
            }
        }
        Ok(())
    }

    fn sidecar_of(&mut self, link: &Link) -> Option<Missing> {
        let id = link.candidate.id()?;
        let end_offset = link.extent.end_offset;
        let content = self.visitor.sidecar(end_offset)?;
        let sidecar = StateSnapshot {
            end_offset,
            content,
        };
        Some(Missing {
            name: link.candidate.name,
            id,
            sidecar,
        })
    }
}

impl Live {
    fn new(began: Began, from: u64, base: u64) -> Self {
        Self {
            began,
            from,
            files: Vec::new(),
            last: None,
            end: base,
            missing: None,
        }
    }

    /// Whether the visitor saw exactly the frames that the chain holds after the snapshot.
    fn is_all_of(&self, chain: &Chain) -> bool {
        let links = &chain.links;
        let place = |id| links.iter().position(|l| l.candidate.id() == Some(id));
        let first = match self.began {
            Began::AtStart => Some(0),
            Began::Behind(id) => place(id).map(|n| n + 1),
            // The records that the snapshot covers must still exist.
            Began::Within(id, end) => place(id).filter(|n| {
                let link = links.get(*n);
                link.is_some_and(|link| link.extent.end_offset >= end)
            }),
        };
        let Some(links) = first.and_then(|first| links.get(first..)) else {
            return false;
        };
        links.len() == self.files.len()
            && links.iter().zip(&self.files).all(|(link, file)| {
                let is_it = link.candidate.path == *file;
                is_it
                    && link
                        .candidate
                        .scan
                        .as_ref()
                        .is_some_and(|s| s.all_count(link.extent))
            })
    }
}

fn is_wanted(header: &FrameHeader, from: u64, log_start: u64) -> bool {
    header.record_count > 0 && header.base_offset >= from && header.end_offset() > log_start
}

/// The name, id and end offset of the newest segment that the manifest lists as sealed.
fn newest_sealed(found: &ManifestContent) -> Option<(SegmentName, u64, u64)> {
    let counts = |e: &&ManifestEntry| !e.is_empty() && !found.is_void(e);
    let sealed = found.entries.iter().filter(counts);
    let sealed = sealed.filter_map(|e| e.seal.map(|s| (e.name, e.id, s.end_offset)));
    sealed.max_by_key(|(.., end)| *end)
}

/// The last purged segment's snapshot, if it ends at `first` and the log starts there. State with a gap after its
/// snapshot is worse than no state.
async fn kept<F: FileSystem>(
    fs: &F,
    place: &LogLocation,
    found: &ManifestContent,
    first: u64,
) -> Option<StateSnapshot> {
    if found.log_start?.offset != first {
        return None;
    }
    if let Some((entry, end)) = found.last_purged().filter(|(_, end)| *end == first) {
        // Deletion may not have renamed it yet.
        let sidecar = snapshot::read(fs, &place.dir, &entry.name, entry.id, end).await;
        if sidecar.is_some() {
            return sidecar;
        }
    }
    snapshot::read_at_start(fs, &place.dir, first).await
}

/// A segment's final snapshot, if it has a valid one.
async fn read_sidecar<F: FileSystem>(
    fs: &F,
    place: &LogLocation,
    link: &Link,
    names: &[(OsString, u64)],
) -> Option<StateSnapshot> {
    let (candidate, dir) = (&link.candidate, Path::new(""));
    let path = Companion::StateSnapshot.path(dir, &candidate.name);
    // `names` is sorted.
    let found = names.binary_search_by(|(name, _)| name.as_os_str().cmp(path.as_os_str()));
    let id = candidate.id().filter(|_| found.is_ok())?;
    snapshot::read(fs, &place.dir, &candidate.name, id, link.extent.end_offset).await
}
