//! What the brokers use at one moment.

use std::collections::BTreeMap;
use std::fmt;

use sq_meta::codec::snapshot::encoded_len;

use super::brokers::Brokers;

/// Each figure is the mean of the brokers, all of which store every partition.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Usage {
    pub(super) day: usize,
    /// Allocated space, without the reserve and the journal.
    pub(super) disk_bytes: usize,
    pub(super) journal_bytes: usize,
    pub(super) files: usize,
    /// Also those of deleted files, whose space the other figures miss.
    pub(super) handles: usize,
    pub(super) metadata_bytes: usize,
    /// The heap, without the tail cache and the journal.
    pub(super) memory_bytes: usize,
    pub(super) cache_bytes: usize,
}

impl Usage {
    pub(super) fn measure(brokers: &Brokers, day: usize) -> Self {
        let mut total = Self::default();
        let mut excluded_bytes = 0;
        for (disk, broker) in brokers.disks.iter().zip(brokers.running()) {
            for path in disk.files() {
                let bytes = usize::try_from(disk.allocated_bytes(&path).unwrap()).unwrap();
                total.files += 1;
                if path.starts_with("/data/@journal") {
                    total.journal_bytes += bytes;
                } else if !path.ends_with("@reserve") {
                    total.disk_bytes += bytes;
                }
            }
            total.handles += disk.open_files();
            excluded_bytes += disk.forget_history();
            excluded_bytes += usize::try_from(broker.journal_stats().used_bytes).unwrap();
            total.cache_bytes += broker.topics.tail_cache().held_bytes();
            total.metadata_bytes += encoded_len(&broker.topics.metadata().state());
        }
        let heap_bytes = usize::try_from(crate::alloc::live()).unwrap();
        let count = brokers.disks.len();
        Self {
            day,
            disk_bytes: total.disk_bytes / count,
            journal_bytes: total.journal_bytes / count,
            files: total.files / count,
            handles: total.handles / count,
            metadata_bytes: total.metadata_bytes / count,
            memory_bytes: heap_bytes.saturating_sub(excluded_bytes + total.cache_bytes) / count,
            cache_bytes: total.cache_bytes / count,
        }
    }
}

/// The first broker's directories and topics, to explain a failure.
impl fmt::Display for Brokers {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut dirs = BTreeMap::<_, (u64, u64)>::new();
        for path in self.disks[0].files() {
            let name = path.iter().nth(2).unwrap().to_owned();
            let (files, bytes) = dirs.entry(name).or_default();
            *files += 1;
            *bytes += self.disks[0].allocated_bytes(&path).unwrap();
        }
        writeln!(f, "files and bytes: {dirs:?}")?;
        let state = self.running().next().unwrap().topics.metadata().state();
        write!(
            f,
            "epochs and sealed segments at revision {}:",
            state.revision()
        )?;
        for topic in state.topics() {
            let chains: Vec<_> = topic
                .partitions
                .iter()
                .map(|p| (p.epoch, p.sealed.len()))
                .collect();
            write!(f, " {} {chains:?}", topic.name)?;
        }
        Ok(())
    }
}
