//! A volatile write cache. The contents always hold the newest bytes, and the cache knows how to undo them.

use std::collections::BTreeSet;

use anyhow::{Context as _, Result};
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use serde::{Deserialize, Serialize};

use super::contents::Contents;

const SECTOR_BYTES: usize = 512;
/// A write that starts below this is never torn, because ext4 does not mount with a torn superblock.
const SUPERBLOCK_END: u64 = 4_096;

/// What a power cut does to the writes that were not flushed.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(super) struct Loss {
    seed: u64,
    /// The chance that a written sector has reached the medium.
    keep_percent: u8,
}

#[derive(Default)]
pub(super) struct WriteCache {
    /// The offset of each write since the last flush, and the bytes that it replaced.
    undo: Vec<(u64, Vec<u8>)>,
    /// How many of them preceded the power cut. The rest only let the kernel unmount the disk.
    cut_at: Option<usize>,
}

impl WriteCache {
    pub(super) fn write(
        &mut self,
        contents: &mut Contents,
        offset: u64,
        data: &[u8],
    ) -> Result<()> {
        let old = contents
            .read(offset, data.len())
            .context("a write passed the end of the disk")?
            .to_vec();
        contents.write(offset, data)?;
        self.undo.push((offset, old));
        Ok(())
    }

    pub(super) fn flush(&mut self) {
        if self.cut_at.is_none() {
            self.undo.clear();
        }
    }

    pub(super) fn cut_power(&mut self) {
        self.cut_at = Some(self.undo.len());
    }

    /// Gives each sector its flushed bytes, or those of a later write before the cut. Returns the bytes lost.
    pub(super) fn restore_power(&mut self, contents: &mut Contents, loss: Loss) -> Result<u64> {
        let cut_at = self.cut_at.take().context("the power was not cut")?;
        for (offset, old) in self.undo.drain(cut_at..).rev() {
            contents.write(offset, &old)?;
        }
        let mut rng = StdRng::seed_from_u64(loss.seed);
        let mut survives = || rng.random_range(0..100_u8) < loss.keep_percent;
        let mut kept = BTreeSet::new();
        let mut lost_bytes = 0;
        for (offset, old) in self.undo.drain(..).rev() {
            let whole = (offset < SUPERBLOCK_END).then(&mut survives);
            for (sector, bytes) in (offset..)
                .step_by(SECTOR_BYTES)
                .zip(old.chunks(SECTOR_BYTES))
            {
                if whole.unwrap_or_else(&mut survives) {
                    kept.insert(sector);
                } else if !kept.contains(&sector) {
                    contents.write(sector, bytes)?;
                    lost_bytes += bytes.len() as u64;
                }
            }
        }
        Ok(lost_bytes)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const BYTES: usize = 64 * SECTOR_BYTES;

    /// Flushes ones, writes twos and threes, and flushes fours after the cut. Returns each sector's byte, and the loss.
    fn cut(offset: u64, seed: u64, keep_percent: u8) -> (Vec<u8>, u64) {
        let mut contents = Contents::new(1 << 20, None).unwrap();
        let mut cache = WriteCache::default();
        for byte in 1..=4 {
            cache
                .write(&mut contents, offset, &vec![byte; BYTES])
                .unwrap();
            match byte {
                1 | 4 => cache.flush(),
                3 => cache.cut_power(),
                _ => {}
            }
        }
        let lost_bytes = cache
            .restore_power(&mut contents, Loss { seed, keep_percent })
            .unwrap();
        let sectors = contents.read(offset, BYTES).unwrap().chunks(SECTOR_BYTES);
        assert!(
            sectors
                .clone()
                .all(|sector| sector == [sector[0]; SECTOR_BYTES])
        );
        (sectors.map(|sector| sector[0]).collect(), lost_bytes)
    }

    #[test]
    fn flushed_writes_survive_and_those_after_the_cut_do_not() {
        assert_eq!(cut(8_192, 1, 0), (vec![1; 64], 2 * BYTES as u64));
        assert_eq!(cut(8_192, 1, 100), (vec![3; 64], 0));
    }

    #[test]
    fn a_seed_chooses_the_version_of_each_sector() {
        assert_eq!(
            BTreeSet::from_iter(cut(8_192, 1, 50).0),
            BTreeSet::from([1, 2, 3])
        );
        assert_eq!(cut(8_192, 1, 50), cut(8_192, 1, 50));
        assert_ne!(cut(8_192, 1, 50), cut(8_192, 2, 50));
    }

    #[test]
    fn the_superblock_is_not_torn() {
        for seed in 0..10 {
            assert_eq!(BTreeSet::from_iter(cut(0, seed, 50).0).len(), 1);
        }
    }
}
