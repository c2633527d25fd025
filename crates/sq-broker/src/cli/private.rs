//! Closes the directories that earlier releases, or a copy, left open to other users.
//!
//! The data directory itself keeps its mode, because it may be a mount point or hold other programs' files.

use std::io;
use std::path::Path;

use rustix::fs::{AtFlags, Dir, FileType, Mode, OFlags};
use sq_config::Settings;

use super::owner::is_brokers;

pub(super) fn restrict(settings: &Settings) {
    let journal = settings.journal.dir.iter().map(|dir| (dir, false));
    for (dir, is_data_dir) in journal.chain([(&settings.data_dir, true)]) {
        match restrict_entries(dir, is_data_dir) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => {
                tracing::warn!(?dir, %error, "cannot close this directory to other users; give its files to the broker's user");
            }
            _ => {}
        }
    }
}

/// Goes on after a failure, and returns the last. It follows links, which may lead to other disks.
fn restrict_entries(dir: &Path, is_data_dir: bool) -> io::Result<()> {
    let dir = rustix::fs::open(dir, OFlags::DIRECTORY | OFlags::CLOEXEC, Mode::empty())?;
    let (shared, mut result) = (Mode::RWXG | Mode::RWXO, Ok(()));
    for entry in Dir::read_from(&dir)? {
        let entry = entry?;
        let name = entry.file_name();
        let Ok(found) = rustix::fs::statat(&dir, name, AtFlags::empty()) else {
            continue;
        };
        let (mode, kind) = (
            Mode::from_raw_mode(found.st_mode),
            FileType::from_raw_mode(found.st_mode),
        );
        if mode.intersects(shared)
            && name != c".."
            && name != c"."
            && (!is_data_dir || is_brokers(&dir, name, kind))
        {
            result = rustix::fs::chmodat(&dir, name, mode - shared, AtFlags::empty()).and(result);
        }
    }
    Ok(result?)
}
