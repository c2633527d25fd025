//! The bytes of a modelled disk. They are in memory, so that the machine's own disk does not show in the figures.

use std::ops::Range;

use anyhow::{Context as _, Result, ensure};
use memmap2::{MmapMut, MmapOptions};

use crate::machine::{Pid, available_mib};

const PAGE_BYTES: usize = 4_096;
/// The memory that is left to the rest of the machine.
const RESERVE_MIB: f64 = 1_024.0;
const CHECK_INTERVAL_BYTES: usize = 16 << 20;

pub(super) struct Contents {
    bytes: MmapMut,
    most_mib: Option<u32>,
    unchecked_bytes: usize,
}

impl Contents {
    pub(super) fn new(size_bytes: u64, most_mib: Option<u32>) -> Result<Self> {
        let mut options = MmapOptions::new();
        let bytes = options
            .len(size_bytes.try_into()?)
            .no_reserve_swap()
            .map_anon();
        let bytes = bytes.context("cannot map the disk's memory")?;
        // Each small file would take a huge page. An error means that the kernel has none.
        let _ = bytes.advise(memmap2::Advice::NoHugePage);
        Ok(Self {
            bytes,
            most_mib,
            unchecked_bytes: 0,
        })
    }

    pub(super) fn read(&self, offset: u64, length: usize) -> Option<&[u8]> {
        self.bytes.get(range(offset, length)?)
    }

    pub(super) fn write(&mut self, offset: u64, data: &[u8]) -> Result<()> {
        self.unchecked_bytes += data.len();
        if self.unchecked_bytes >= CHECK_INTERVAL_BYTES {
            check_memory(
                Pid::this().memory()?.now_mib,
                self.most_mib,
                available_mib()?,
            )?;
            self.unchecked_bytes = 0;
        }
        let target = range(offset, data.len()).and_then(|range| self.bytes.get_mut(range));
        let target = target.context("a write passed the end of the disk")?;
        for (old, new) in target.chunks_mut(PAGE_BYTES).zip(data.chunks(PAGE_BYTES)) {
            // A page that has only held zeros takes no memory.
            if new != [0; PAGE_BYTES] || old != new {
                old.copy_from_slice(new);
            }
        }
        Ok(())
    }
}

fn range(offset: u64, length: usize) -> Option<Range<usize>> {
    let start = usize::try_from(offset).ok()?;
    Some(start..start.checked_add(length)?)
}

fn check_memory(used_mib: f64, most_mib: Option<u32>, available_mib: f64) -> Result<()> {
    ensure!(
        most_mib.is_none_or(|most| used_mib <= f64::from(most)),
        "it holds {used_mib:.0} MiB in memory; raise --disk-memory-mib, or run fewer or shorter jobs"
    );
    ensure!(
        available_mib >= RESERVE_MIB,
        "it holds {used_mib:.0} MiB in memory, and the machine has only {available_mib:.0} MiB left; run fewer or shorter jobs"
    );
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::{CHECK_INTERVAL_BYTES, Contents, check_memory};

    #[test]
    fn zeros_overwrite_data_and_the_end_is_checked() {
        let mut disk = Contents::new(16_384, None).unwrap();
        disk.write(512, &[7; 8_192]).unwrap();
        disk.write(1_024, &[0; 4_096]).unwrap();
        let expected = [
            &[0; 512][..],
            &[7; 512],
            &[0; 4_096],
            &[7; 3_584],
            &[0; 512],
        ]
        .concat();
        assert_eq!(disk.read(0, expected.len()).unwrap(), expected);
        assert!(disk.write(16_383, &[1; 2]).is_err());
        assert_eq!(disk.read(u64::MAX, 2), None);
    }

    #[test]
    fn writes_stop_at_the_memory_limit_or_the_reserve() {
        assert!(check_memory(100.0, Some(100), 1_024.0).is_ok());
        assert!(check_memory(100.0, None, 1_023.0).is_err());
        let mut disk = Contents::new(1 << 25, Some(1)).unwrap();
        let error = disk.write(0, &vec![1; CHECK_INTERVAL_BYTES]).unwrap_err();
        assert!(error.to_string().contains("--disk-memory-mib"), "{error}");
        assert_eq!(disk.read(0, 1).unwrap(), [0]);
    }
}
