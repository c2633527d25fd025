//! Pairs a **data directory** with a **journal directory** on another disk. At each start:
//!
//! 1. [`find`] the journal that the data directory last used, and lock it. It must have the data
//!    directory's token, and name it as its owner.
//! 2. The caller replays it.
//! 3. If the setting has changed, [`leave`] that directory and [`claim`] the new one.
//!
//! Invariant: the data directory refers to a journal directory only while that one durably has its
//! token. A journal that fails a check is never changed.

use std::io;
use std::path::{Path, PathBuf};

use sq_sim::{FileLock, FileSystem, create_dir_durably};

use super::failure::{Loss, Refusal, may_pass};
use crate::journal::config::{JOURNAL_DIR, JournalConfig};
use crate::journal::log::LOG;
use crate::journal::missing::{found, list};
use crate::journal::store::{self, Found, LINK_DIR, Link};

const OWNER: &str = "owner";
const LOCK: &str = "@lock";
const TEMPORARY: &str = "new.tmp";

/// A locked journal directory.
pub(super) struct Directory {
    pub(super) path: PathBuf,
    pub(super) lock: Option<Box<dyn FileLock>>,
}

/// Why a directory does not hold this data directory's journal.
#[derive(Debug, thiserror::Error)]
pub(super) enum Mismatch {
    #[error("is missing")]
    Missing,
    #[error("belongs to another data directory, or to an older or newer copy of this one")]
    Foreign,
    #[error("belongs to the data directory that this one was copied or moved from")]
    Copied,
    #[error("has a log, but the data directory has no @journal-in-use")]
    Unmarked,
    #[error("is in use by another process")]
    Locked,
    #[error("cannot be opened: {0}")]
    Io(#[from] io::Error),
}

/// The two lines of the `owner` file.
struct Owner {
    id: String,
    path: String,
}

impl Owner {
    async fn of(fs: &dyn FileSystem, data_dir: &Path) -> io::Result<Self> {
        let id = fs.path_info(&data_dir.join(".")).await?.id;
        // Links and `..` must not make a directory look like a copy. A simulated disk has neither them nor ids.
        let resolved = id.and_then(|_| data_dir.canonicalize().ok());
        let path = absolute(resolved.as_deref().unwrap_or(data_dir))?;
        Ok(Self {
            id: format!("{:032x}", id.unwrap_or(0)),
            path: format!("\n{}\n", path.display()),
        })
    }

    fn text(&self) -> String {
        format!("{}{}", self.id, self.path)
    }
}

pub(super) fn absolute(path: &Path) -> io::Result<PathBuf> {
    let path = std::path::absolute(Path::new(".").join(path))?;
    Ok(path.components().collect())
}

async fn lock(fs: &dyn FileSystem, data_dir: &Path, dir: &Path) -> Result<Directory, Mismatch> {
    let id = fs.path_info(&dir.join(".")).await?.id;
    let linked = fs.path_info(&data_dir.join(JOURNAL_DIR).join(".")).await;
    // The broker already holds the lock of a linked `@journal`.
    let is_linked = id.is_some() && linked.is_ok_and(|linked| linked.id == id);
    let lock = match fs.lock(&dir.join(LOCK)).await {
        Err(error) if error.kind() != io::ErrorKind::WouldBlock => return Err(error.into()),
        Err(_) if !is_linked => return Err(Mismatch::Locked),
        lock => lock.ok(),
    };
    let path = dir.to_owned();
    Ok(Directory { path, lock })
}

async fn check_token(fs: &dyn FileSystem, link: &Link, dir: &Path) -> Result<(), Mismatch> {
    match store::tokens(fs, dir).await? {
        tokens if tokens.contains(&link.token) => Ok(()),
        tokens if tokens.is_empty() => Err(Mismatch::Missing),
        _ => Err(Mismatch::Foreign),
    }
}

/// Checks a journal that is only read. The reader may know the data directory by another path.
pub(super) async fn check(
    fs: &dyn FileSystem,
    data_dir: &Path,
    link: &Link,
) -> Result<(), Mismatch> {
    check_token(fs, link, &link.dir).await?;
    let own = Owner::of(fs, data_dir).await?;
    match store::read_text(fs, &link.dir.join(OWNER)).await? {
        Some(owner) if !owner.starts_with(&own.id) => Err(Mismatch::Copied),
        _ => Ok(()),
    }
}

async fn open(
    fs: &dyn FileSystem,
    data_dir: &Path,
    link: &Link,
    dir: &Path,
) -> Result<Directory, Mismatch> {
    // Locking creates a file, which must not end up in an empty mount point.
    check_token(fs, link, dir).await?;
    let directory = lock(fs, data_dir, dir).await?;
    check_token(fs, link, dir).await?;
    let state = Found::at(fs, data_dir, dir).await?;
    if state == Found::Foreign {
        return Err(Mismatch::Unmarked);
    }
    let own = Owner::of(fs, data_dir).await?;
    let owner = store::read_text(fs, &dir.join(OWNER)).await?;
    let is_owner = owner.is_none_or(|owner| match state {
        // A replay into a copy would take the records from the original.
        Found::InUse => owner == own.text(),
        _ => owner.starts_with(&own.id) || owner.ends_with(&own.path),
    });
    is_owner.then_some(directory).ok_or(Mismatch::Copied)
}

/// Returns the journal directory that was last used. `None` if there is none, or it is not needed.
pub(super) async fn find(
    fs: &dyn FileSystem,
    config: &JournalConfig,
    wanted: Option<&Path>,
    allowed: Loss,
) -> io::Result<Option<Directory>> {
    let data_dir = &config.data_dir;
    let Some(link) = Link::read(fs, data_dir).await? else {
        return Ok(None);
    };
    // The disk may have been mounted elsewhere.
    let dir = match wanted {
        Some(wanted) => match check_token(fs, &link, wanted).await {
            Ok(()) => wanted,
            // It may hold the journal, which must not be reported as missing.
            Err(Mismatch::Io(error)) if wanted != link.dir && may_pass(&error) => {
                return Err(error);
            }
            Err(_) => &link.dir,
        },
        None => &link.dir,
    };
    let mismatch = match open(fs, data_dir, &link, dir).await {
        Ok(directory) => return Ok(Some(directory)),
        Err(mismatch) => mismatch,
    };
    let has_records = store::is_in_use(fs, data_dir).await?;
    let loss = match mismatch {
        _ if !has_records => Loss::Nothing,
        Mismatch::Io(_) => Loss::Directory,
        _ => Loss::Damage,
    };
    if loss > allowed || wanted == Some(dir) && !store::accepts_loss(fs, config).await? {
        let advice = advice(config, dir, &mismatch, has_records);
        return Err(refusal(dir, &mismatch, &advice, loss));
    }
    if has_records {
        tracing::error!(?dir, %mismatch, "giving up the journal; acknowledged records may be lost from this disk");
    }
    forget(fs, data_dir).await?;
    Ok(None)
}

fn advice(config: &JournalConfig, dir: &Path, mismatch: &Mismatch, has_records: bool) -> String {
    let remedy = match mismatch {
        Mismatch::Copied => format!(
            "if the original will never use this journal again, delete {}",
            dir.join(OWNER).display()
        ),
        Mismatch::Unmarked => {
            return format!(
                "if that file was deleted by hand, create it again, empty. Otherwise the broker stopped using \
             this log after disk errors and needs no records from it, so delete {}",
                dir.join(LOG).display()
            );
        }
        Mismatch::Io(_) => {
            "check its disk and its permissions, and start the broker again. The rest of \
            this message applies only if that disk has failed for good"
                .into()
        }
        Mismatch::Locked => "each broker needs a journal of its own".into(),
        _ => "mount this broker's journal disk, or set journal.dir to where its journal is now"
            .into(),
    };
    if has_records {
        return format!(
            "{remedy}. The broker did not stop cleanly, so its journal may hold acknowledged records; \
             to start without them, create {} and give journal.dir an empty directory",
            config.accept_loss_path().display()
        );
    }
    format!(
        "{remedy}. This data directory needs no records from it; to start a new journal, \
         delete {} and give journal.dir an empty directory",
        config.data_dir.join(LINK_DIR).display()
    )
}

fn refusal(dir: &Path, mismatch: &Mismatch, advice: &str, loss: Loss) -> io::Error {
    let message = format!("the journal in {} {mismatch}; {advice}", dir.display());
    let may_pass = matches!(mismatch, Mismatch::Io(error) if may_pass(error));
    Refusal {
        message,
        loss,
        may_pass,
    }
    .into()
}

/// Makes the data directory refer to no journal directory.
async fn forget(fs: &dyn FileSystem, data_dir: &Path) -> io::Result<()> {
    store::set_flag(fs, data_dir, store::MARKER, false).await?;
    store::remove_tokens(fs, &data_dir.join(LINK_DIR), None).await
}

/// Frees a replayed journal's directory for any broker.
pub(super) async fn leave(fs: &dyn FileSystem, data_dir: &Path, old: Directory) -> io::Result<()> {
    fs.sync_dir(&old.path).await?;
    forget(fs, data_dir).await?;
    store::remove_tokens(fs, &old.path, None).await?;
    store::set_flag(fs, &old.path, OWNER, false).await
}

/// Locks an empty directory, or one that an interrupted start has claimed or left.
pub(super) async fn claim(
    fs: &dyn FileSystem,
    data_dir: &Path,
    dir: &Path,
) -> io::Result<Directory> {
    const ADVICE: &str = "give journal.dir an empty directory that only this broker uses";
    let refuse = |mismatch| refusal(dir, &mismatch, ADVICE, Loss::Nothing);
    let created = create_dir_durably(fs, dir).await;
    created.map_err(|error| refuse(error.into()))?;
    let directory = lock(fs, data_dir, dir).await.map_err(refuse)?;
    let owner = store::read_text(fs, &dir.join(OWNER)).await?;
    let own = Owner::of(fs, data_dir).await?.text();
    if owner.as_ref().is_some_and(|owner| *owner != own) {
        return Err(refuse(Mismatch::Foreign));
    }
    for entry in list(fs, dir).await? {
        let name = entry.name.to_string_lossy();
        let is_expected = [LOCK, OWNER, TEMPORARY, "lost+found"].contains(&&*name)
            || name.starts_with('.')
            || owner.is_some() && name.starts_with(store::TOKEN);
        if !is_expected {
            let message = format!("{} contains {name:?}; {ADVICE}", dir.display());
            return Err(io::Error::new(io::ErrorKind::InvalidData, message));
        }
    }
    Ok(directory)
}

/// Makes the two directories refer to each other. Needs no space if they already do.
pub(super) async fn record(
    fs: &dyn FileSystem,
    config: &JournalConfig,
    dir: &Path,
) -> io::Result<()> {
    let data_dir = &config.data_dir;
    let path = dir
        .to_str()
        .ok_or_else(|| io::Error::other("the full path of journal.dir is not UTF-8"))?;
    write(fs, dir, OWNER, Owner::of(fs, data_dir).await?.text()).await?;
    let token = match Link::read(fs, data_dir).await? {
        Some(link) => link.token,
        None => store::add_token(fs, config, dir).await?,
    };
    // Only a place for `accept-data-loss`. It may be a link to a disk that is gone.
    let _ = fs.create_dir_all(&data_dir.join(JOURNAL_DIR)).await;
    create_dir_durably(fs, &data_dir.join(LINK_DIR)).await?;
    write(fs, &data_dir.join(LINK_DIR), &token, path.into()).await?;
    store::remove_tokens(fs, dir, Some(&token)).await
}

/// Atomically and durably gives a file this content.
async fn write(fs: &dyn FileSystem, dir: &Path, name: &str, text: String) -> io::Result<()> {
    let (path, temporary) = (dir.join(name), dir.join(TEMPORARY));
    if store::read_text(fs, &path).await?.as_ref() != Some(&text) {
        found(fs.remove_file(&temporary).await)?;
        let file = fs.create_new(&temporary).await?;
        file.write_at(0, &[text.into()]).await?;
        file.sync_data().await?;
        fs.rename(&temporary, &path).await?;
    }
    fs.sync_dir(dir).await
}
