//! The floor for many partitions: one synced journal, and data files that are synced at journal
//! checkpoints.

use std::os::fd::OwnedFd;
use std::path::Path;
use std::time::Duration;

use anyhow::Result;

use super::{RECORD_BYTES, REQUEST_RECORDS};
use crate::batch::value;
use crate::floor::{self, Floor, write_all};
use crate::machine::allow_open_files;
use crate::stats::Latencies;

const WRITE_BYTES: usize = 64 << 10;

struct DataFile {
    file: OwnedFd,
    position: u64,
    pending: Vec<u8>,
}

impl DataFile {
    fn flush(&mut self) -> Result<()> {
        write_all(&self.file, &self.pending, self.position)?;
        self.position += self.pending.len() as u64;
        self.pending.clear();
        Ok(())
    }
}

/// Returns the records per second of a single-threaded loop, over whole journal checkpoint cycles.
pub(super) fn measure(parent: &Path, partitions: u32, duration: Duration) -> Result<f64> {
    allow_open_files()?;
    let dir = tempfile::tempdir_in(parent)?;
    let mut journal = Floor::create(dir.path())?;
    let create = |n: u32| {
        Ok(DataFile {
            file: floor::create(&dir.path().join(n.to_string()))?,
            position: 0,
            pending: Vec::new(),
        })
    };
    let mut files = (0..partitions).map(create).collect::<Result<Vec<_>>>()?;
    let request = value(RECORD_BYTES * REQUEST_RECORDS as usize);
    let share = request.len() / files.len();
    let requests = u32::try_from(floor::FILE_BYTES / request.len() as u64)?;
    let mut cycles = Latencies::new()?;
    cycles.record_for(duration, || {
        for _ in 0..requests {
            journal.append(&request)?;
            for (file, batch) in files.iter_mut().zip(request.chunks(share)) {
                file.pending.extend_from_slice(batch);
                if file.pending.len() >= WRITE_BYTES {
                    file.flush()?;
                }
            }
        }
        for file in &mut files {
            file.flush()?;
            rustix::fs::fdatasync(&file.file)?;
        }
        Ok(())
    })?;
    Ok(cycles.per_second() * f64::from(requests * REQUEST_RECORDS))
}
