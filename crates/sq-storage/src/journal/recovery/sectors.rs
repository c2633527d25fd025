//! Reads the journal's files around bad sectors. A failed read is repeated page by page. A page
//! that keeps failing is reported, or replaced by bytes that fail every checksum.

use std::collections::BTreeSet;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use async_trait::async_trait;
use bytes::Bytes;
use parking_lot::Mutex;
use sq_sim::{FileHandle, FileSystem, is_out_of_handles};

use super::failure::may_pass;

const PAGE_BYTES: u64 = 4096;
const READS_PER_PAGE: usize = 3;
/// Not zero, which a scan would take for the end of the log.
const FILLER: u8 = 0xff;

#[derive(Clone, Debug)]
pub(super) struct SectorReader {
    inner: Arc<dyn FileSystem>,
    skips_bad_pages: bool,
    /// Never read again, so that both passes of a replay see the same commits.
    bad_pages: Arc<Mutex<BTreeSet<(PathBuf, u64)>>>,
}

impl SectorReader {
    pub(super) fn new(inner: Arc<dyn FileSystem>, skips_bad_pages: bool) -> Self {
        Self {
            inner,
            skips_bad_pages,
            bad_pages: Arc::default(),
        }
    }

    /// The file and position of a page that has failed a read.
    pub(super) fn failed_page(&self) -> Option<(PathBuf, u64)> {
        let first = self.bad_pages.lock().first().cloned();
        first.filter(|_| !self.skips_bad_pages)
    }

    fn wrap(&self, path: &Path, inner: Box<dyn FileHandle>) -> Box<dyn FileHandle> {
        Box::new(File {
            fs: self.clone(),
            path: path.to_owned(),
            inner,
        })
    }
}

#[derive(Debug)]
struct File {
    fs: SectorReader,
    path: PathBuf,
    inner: Box<dyn FileHandle>,
}

fn is_device_error(error: &io::Error) -> bool {
    may_pass(error) && !is_out_of_handles(error) && error.kind() != io::ErrorKind::OutOfMemory
}

impl File {
    fn page(&self, position: u64) -> (PathBuf, u64) {
        (self.path.clone(), position - position % PAGE_BYTES)
    }

    fn skips_any(&self, offset: u64, len: usize) -> bool {
        let last = offset.saturating_add(len.saturating_sub(1) as u64);
        let pages = self.page(offset)..=self.page(last);
        self.fs.skips_bad_pages && self.fs.bad_pages.lock().range(pages).next().is_some()
    }

    async fn read_in_page(&self, offset: u64, len: usize) -> io::Result<Bytes> {
        let mut reads = 0;
        while !self.skips_any(offset, len) {
            let error = match self.inner.read_at(offset, len).await {
                Err(error) if is_device_error(&error) => error,
                read => return read,
            };
            reads += 1;
            if reads == READS_PER_PAGE {
                self.fs.bad_pages.lock().insert(self.page(offset));
                if !self.fs.skips_bad_pages {
                    return Err(error);
                }
            }
        }
        Ok(vec![FILLER; len].into())
    }
}

#[async_trait]
impl FileHandle for File {
    async fn read_at(&self, offset: u64, len: usize) -> io::Result<Bytes> {
        if !self.skips_any(offset, len) {
            match self.inner.read_at(offset, len).await {
                Err(error) if is_device_error(&error) => {}
                read => return read,
            }
        }
        let end = self.len().await?.min(offset.saturating_add(len as u64));
        let mut bytes = Vec::new();
        let mut next = offset;
        while next < end {
            let stop = end.min((next + 1).next_multiple_of(PAGE_BYTES));
            let len = usize::try_from(stop - next).map_err(io::Error::other)?;
            bytes.extend_from_slice(&self.read_in_page(next, len).await?);
            next = stop;
        }
        Ok(bytes.into())
    }

    sq_sim::forward! { inner:
        write_at, write_and_sync_at, sync_data, sync_all, allocate, zero_range, len, zeros_from,
        set_len
    }
}

#[async_trait]
impl FileSystem for SectorReader {
    async fn open(&self, path: &Path) -> io::Result<Box<dyn FileHandle>> {
        Ok(self.wrap(path, self.inner.open(path).await?))
    }

    async fn open_read_only(&self, path: &Path) -> io::Result<Box<dyn FileHandle>> {
        Ok(self.wrap(path, self.inner.open_read_only(path).await?))
    }

    sq_sim::forward! { inner:
        create_new, rename, remove_file, remove_dir, list_dir, create_dir_all, sync_dir,
        path_info, lock
    }
}
