//! okaywal, whose files are recycled once they were checkpointed.

use std::io;
use std::path::Path;

use anyhow::Result;
use bytes::Bytes;
use okaywal::{
    Configuration, Entry, EntryId, LogManager, ReadChunkResult, SegmentReader, WriteAheadLog,
};

use super::subject::{DurableLog, FILLED_BYTES};

/// The checkpoint threshold and preallocated size: enough that no checkpoint falls within a run.
const FILE_BYTES: u32 = 2 << 30;

#[derive(Debug)]
pub(super) struct Okaywal(WriteAheadLog);

impl Okaywal {
    pub(super) fn open(dir: &Path) -> Result<Self> {
        Self::open_with(Configuration::default_for(dir))
    }

    /// Opens a log with a zero-filled file.
    pub(super) fn filled(dir: &Path) -> Result<Self> {
        let bytes = u32::try_from(FILLED_BYTES)?;
        Self::open_with(Configuration::default_for(dir).preallocate_bytes(bytes))
    }

    fn open_with(config: Configuration) -> Result<Self> {
        let config = config.checkpoint_after_bytes(FILE_BYTES.into());
        Ok(Self(config.open(Reader::default())?))
    }
}

impl DurableLog for Okaywal {
    fn append(&self, _caller: usize, record: &[u8]) -> Result<()> {
        let mut entry = self.0.begin_entry()?;
        entry.write_chunk(record)?;
        entry.commit()?;
        Ok(())
    }

    fn append_all(&self, _caller: usize, records: &[Bytes]) -> Result<()> {
        let mut entry = self.0.begin_entry()?;
        for record in records {
            entry.write_chunk(record)?;
        }
        entry.commit()?;
        Ok(())
    }
}

/// Reads what is recovered, and checks it.
#[derive(Debug, Default)]
struct Reader {
    bytes: usize,
}

impl LogManager for Reader {
    fn recover(&mut self, entry: &mut Entry<'_>) -> io::Result<()> {
        while let ReadChunkResult::Chunk(mut chunk) = entry.read_chunk()? {
            self.bytes += chunk.read_all()?.len();
            if !chunk.check_crc()? {
                return Err(io::ErrorKind::InvalidData.into());
            }
        }
        Ok(())
    }

    fn checkpoint_to(
        &mut self,
        _last: EntryId,
        _entries: &mut SegmentReader,
        _wal: &WriteAheadLog,
    ) -> io::Result<()> {
        Ok(())
    }
}
