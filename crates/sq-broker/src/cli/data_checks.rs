//! What `sq serve` checks in its data directory for the mistakes of a backup or a recovery.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use sq_config::Settings;
use sq_partition::data_dir::DataDirError;
use sq_partition::data_dir::copies::{self, NESTED, OVERWRITTEN};
use sq_partition::data_dir::layout::{ACCEPT_LOSS_FILE, META_LOG_DIR};
use sq_sim::{Clock, FileSystem, OsFileSystem, task};
use sq_storage::journal::JOURNAL_DIR;

use crate::broker::StartError;
use crate::retrying_fs::retrying;

const MARKER_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Refuses a directory that has another one inside. Serving the old records would reuse offsets.
pub(super) async fn before_start(settings: &Settings) -> Result<(), StartError> {
    let (fs, dir) = (retrying(OsFileSystem::inline()), &settings.data_dir);
    if let Some(inner) = copies::nested(&fs, dir).await.first() {
        let problem = if copies::is_data_dir(&fs, dir).await {
            NESTED
        } else {
            "is a data directory, but its parent is not. Use it as --data-dir, or move its contents up"
        };
        let error = io::Error::other(format!("{} {problem}", inner.display()));
        let path = dir.to_owned();
        return Err(DataDirError::Io { path, error }.into());
    }
    for path in copies::quarantined(&fs, dir).await {
        tracing::warn!("{} {NESTED}", path.display());
    }
    for path in copies::overwritten(&fs, dir).await {
        tracing::warn!("{} {OVERWRITTEN}", path.display());
    }
    super::private::restrict(settings);
    Ok(())
}

/// Deletes an `accept-data-loss` that is created while the broker runs, as when a recipe is
/// repeated. It would otherwise wait, and give up a journal that is only unmounted at some later start.
pub(super) fn remove_late_markers(dir: &Path, clock: &Arc<dyn Clock>) {
    let dirs = [dir.join(JOURNAL_DIR), dir.join(META_LOG_DIR)];
    let removing = keep_removing(dirs, Arc::clone(clock));
    task::spawn(task::job(&**clock, "log_maintenance", removing));
}

async fn keep_removing(dirs: [PathBuf; 2], clock: Arc<dyn Clock>) {
    let fs = OsFileSystem::blocking_pool();
    loop {
        clock.sleep(MARKER_CHECK_INTERVAL).await;
        for dir in &dirs {
            let path = dir.join(ACCEPT_LOSS_FILE);
            if fs.open_read_only(&path).await.is_ok() && fs.remove_file(&path).await.is_ok() {
                let _ = fs.sync_dir(dir).await;
                tracing::warn!(
                    "deleted {}, because the broker is running; create it only when a start asks for it",
                    path.display()
                );
            }
        }
    }
}
