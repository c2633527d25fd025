//! The latest leader epoch, stored in the file name `@epoch-{number}`.
//!
//! Each start takes two epochs. The second is for partitions that fail to open at first, since clients
//! expect a new epoch when a leader returns. A rename makes the update atomic. A missing file means
//! epoch 0, and a suffix after the number marks a newer format, which is rejected.
//!
//! Epochs also keep up with the wall clock, so that a restored backup reuses none. The file holds the
//! file system's ids of its directory and itself (16 bytes each), which reveal a copy.

use std::io;
use std::path::Path;

use bytes::Bytes;
use sq_sim::{DirEntry, FileSystem};
use sq_util::atomic_file;

const PREFIX: &str = "@epoch-";

/// Epochs keep up with the seconds since 2026-01-01 UTC.
const ORIGIN_SECONDS: u64 = 1_767_225_600;

/// A clock this far ahead (2089) is ignored, so that it cannot exhaust the epochs.
const MAX_SECONDS: i32 = 2_000_000_000;

/// Added for a copied directory, since quick restarts may have taken the original ahead of the clock.
const RESTORE_MARGIN: i32 = 120;

/// For the epochs that a cluster used after its last backup.
const BACKUP_MARGIN: i32 = 1 << 20;

/// Whether `name` is an epoch file of any version.
pub(super) fn is_one(name: &str) -> bool {
    name.starts_with(PREFIX)
}

fn encode(epoch: i32) -> String {
    format!("{PREFIX}{epoch}")
}

pub(super) fn decode(name: &str) -> Option<i32> {
    let epoch: i32 = name.strip_prefix(PREFIX)?.parse().ok()?;
    (epoch > 0 && name == encode(epoch)).then_some(epoch)
}

/// Reserves two epochs above all earlier ones and returns the first. They must not be exposed until
/// the directory is synced.
pub(super) async fn raise(
    fs: &dyn FileSystem,
    dir: &Path,
    entries: &[DirEntry],
    now_ms: Option<u64>,
) -> io::Result<i32> {
    let names = entries.iter().filter_map(|entry| entry.name.to_str());
    let mut last = 0;
    for name in names.filter(|name| is_one(name)) {
        let epoch = decode(name).filter(|epoch| *epoch <= i32::MAX - 2);
        let epoch = epoch.ok_or_else(|| {
            let what = format!("invalid or unsupported leader epoch file {name}");
            io::Error::new(io::ErrorKind::InvalidData, what)
        })?;
        last = last.max(epoch);
    }
    let current = dir.join(encode(last));
    let is_copy = is_copy(fs, dir, &current).await;
    let floor = last.max(now_ms.map_or(0, |now_ms| clock_floor(now_ms, is_copy)));
    let next = dir.join(encode(floor + 2));
    if last > 0 {
        fs.rename(&current, &next).await?;
    } else {
        fs.create_new(&next).await?;
    }
    if is_copy && let Some(fingerprint) = fingerprint(fs, dir, &next).await {
        // If this is lost, the next start only skips more epochs.
        let _ = async { fs.open(&next).await?.write_at(0, &[fingerprint]).await }.await;
    }
    Ok(floor + 1)
}

/// Replaces the `stored` epoch by one far above both `highest` and the clock.
pub(super) async fn skip(
    fs: &dyn FileSystem,
    dir: &Path,
    stored: i32,
    highest: u32,
    now_ms: u64,
) -> io::Result<()> {
    let floor = i32::try_from(highest)
        .ok()
        .map(|highest| highest.max(clock_floor(now_ms, false)));
    let next = floor
        .and_then(|floor| floor.checked_add(BACKUP_MARGIN))
        .filter(|next| *next < MAX_SECONDS);
    let next = next.ok_or_else(|| io::Error::other("the leader epochs are used up"))?;
    fs.rename(&dir.join(encode(stored)), &dir.join(encode(next)))
        .await
}

/// The highest epoch that another copy of the directory may have used by now.
fn clock_floor(now_ms: u64, is_copy: bool) -> i32 {
    let seconds = i32::try_from((now_ms / 1000).saturating_sub(ORIGIN_SECONDS));
    let seconds = seconds.ok().filter(|seconds| *seconds < MAX_SECONDS);
    seconds.unwrap_or(0) + if is_copy { RESTORE_MARGIN } else { 0 }
}

/// Whether the directory may have been copied since the epoch file was written.
async fn is_copy(fs: &dyn FileSystem, dir: &Path, file: &Path) -> bool {
    let Some(actual) = fingerprint(fs, dir, file).await else {
        return fs.path_info(file).await.is_err();
    };
    let stored = atomic_file::read_whole(fs, file, actual.len()).await;
    stored.ok().flatten() != Some(actual)
}

async fn fingerprint(fs: &dyn FileSystem, dir: &Path, file: &Path) -> Option<Bytes> {
    let ids = [
        fs.path_info(dir).await.ok()?.id?,
        fs.path_info(file).await.ok()?.id?,
    ];
    Some(ids.into_iter().flat_map(u128::to_be_bytes).collect())
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn malformed_epoch_file_names_are_rejected() {
        for name in [
            "@epoch",
            "@epoch-",
            "@epoch-0",
            "@epoch--1",
            "@epoch-+1",
            "@epoch-01",
            "@epoch-1-2",
            "@epoch-2147483648",
            "epoch-1",
        ] {
            assert_eq!(decode(name), None, "{name}");
        }
    }

    proptest! {
        #[test]
        fn an_epoch_round_trips(epoch in 1..=i32::MAX) {
            prop_assert_eq!(decode(&encode(epoch)), Some(epoch));
            prop_assert!(is_one(&encode(epoch)));
        }
    }
}
