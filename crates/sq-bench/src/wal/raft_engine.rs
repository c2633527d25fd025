//! raft-engine, `TiKV`'s Raft log. Each caller is its own Raft group, as in `TiKV`.

use std::path::Path;

use anyhow::Result;
use bytes::Bytes;
use parking_lot::Mutex;
use protobuf::descriptor::UninterpretedOption;
use raft_engine::{Config, Engine, LogBatch, MessageExt, ReadableSize};

use super::subject::{DurableLog, FILLED_BYTES};

/// The maximum number of callers.
const CALLERS: usize = 64;

/// The entry type: any message with an index and bytes will do.
struct Indexed;

impl MessageExt for Indexed {
    type Entry = UninterpretedOption;

    fn index(entry: &Self::Entry) -> u64 {
        entry.get_positive_int_value()
    }
}

pub(super) struct RaftEngine {
    engine: Engine,
    callers: Vec<Mutex<Caller>>,
}

/// A caller's reusable buffers.
#[derive(Default)]
struct Caller {
    batch: LogBatch,
    entries: Vec<UninterpretedOption>,
    next_index: u64,
}

impl RaftEngine {
    pub(super) fn open(dir: &Path) -> Result<Self> {
        Self::open_with(dir, Config::default())
    }

    /// Opens a log with zero-filled files.
    pub(super) fn filled(dir: &Path) -> Result<Self> {
        let config = Config {
            prefill_for_recycle: true,
            // raft-engine prefills 1.5 times this limit.
            prefill_limit: Some(ReadableSize(FILLED_BYTES / 3 * 2)),
            ..Config::default()
        };
        Self::open_with(dir, config)
    }

    fn open_with(dir: &Path, config: Config) -> Result<Self> {
        let engine = Engine::open(Config {
            dir: dir.to_string_lossy().into_owned(),
            // No subject compresses records.
            batch_compression_threshold: ReadableSize(0),
            ..config
        })?;
        let caller = |group| Caller {
            next_index: engine.last_index(group).map_or(1, |last| last + 1),
            ..Caller::default()
        };
        let callers = (1..=CALLERS as u64).map(|group| Mutex::new(caller(group)));
        Ok(Self {
            callers: callers.collect(),
            engine,
        })
    }
}

impl DurableLog for RaftEngine {
    fn append(&self, caller: usize, record: &[u8]) -> Result<()> {
        self.write(caller, &[record])
    }

    fn append_all(&self, caller: usize, records: &[Bytes]) -> Result<()> {
        self.write(caller, records)
    }
}

impl RaftEngine {
    fn write(&self, caller: usize, records: &[impl AsRef<[u8]>]) -> Result<()> {
        let at = caller % CALLERS;
        let Some(state) = self.callers.get(at) else {
            return Ok(());
        };
        let mut state = state.lock();
        let Caller {
            batch,
            entries,
            next_index,
        } = &mut *state;
        entries.resize_with(records.len(), UninterpretedOption::new);
        for (entry, record) in entries.iter_mut().zip(records) {
            let bytes = entry.mut_string_value();
            bytes.clear();
            bytes.extend_from_slice(record.as_ref());
            entry.set_positive_int_value(*next_index);
            *next_index += 1;
        }
        batch.add_entries::<Indexed>(at as u64 + 1, entries)?;
        self.engine.write(batch, true)?;
        Ok(())
    }
}
