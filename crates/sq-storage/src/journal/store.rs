//! The journal's files.
//!
//! | Name | Content |
//! |---|---|
//! | `@journal/log/0/` | An ordinary log with one frame per commit |
//! | `@journal/obsolete` | Exists while the log is created or deleted, which makes both atomic |
//! | `@journal-in-use` | Proves that this data directory has a log |
//! | `@journal-dir/token-{id}` | The path of a directory that replaces `@journal` |
//! | `@journal-dir/retired-token-{id}` | The log with that token could not be deleted, and is not needed |
//! | `token-{id}` in that directory | Proves that the two belong together, and are of the same age |

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use sq_sim::{FileSystem, create_dir_durably};

use super::config::{ACCEPT_LOSS, JOURNAL_DIR, JournalConfig};
use super::format::VERSION;
use super::fs::JournaledFileSystem;
use super::log::{LOG, Store, to_io};
use super::missing::{found, list};
use crate::reserve::is_out_of_space;

const OBSOLETE: &str = "obsolete";
pub(super) const MARKER: &str = "@journal-in-use";
pub(super) const LINK_DIR: &str = "@journal-dir";
pub(super) const TOKEN: &str = "token-";
const RETIRED: &str = "retired-";
/// More than the longest path.
const MAX_TEXT_BYTES: usize = 8192;

/// Whether the data directory's journal may hold records: its owner is running, or has crashed.
///
/// # Errors
/// An I/O error.
pub async fn is_in_use(fs: &dyn FileSystem, data_dir: &Path) -> io::Result<bool> {
    Ok(found(fs.open_read_only(&data_dir.join(MARKER)).await)?.is_some())
}

pub(super) const FOREIGN: &str = "@journal-in-use is missing, so the journal may belong to another copy of the data \
    directory; if so, remove this copy's @journal link, and otherwise create an empty @journal-in-use";

/// The state of the journal's files.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Found {
    Nothing,
    Obsolete,
    InUse,
    /// A log without the marker, as a backup sees through a linked `@journal`.
    Foreign,
}

impl Found {
    pub(super) async fn on(fs: &dyn FileSystem, config: &JournalConfig) -> io::Result<Self> {
        Self::at(fs, &config.data_dir, &config.dir()).await
    }

    pub(super) async fn at(fs: &dyn FileSystem, data_dir: &Path, dir: &Path) -> io::Result<Self> {
        let entries = list(fs, dir).await?;
        let has = |name: &str| entries.iter().any(|entry| entry.name == name);
        Ok(if has(OBSOLETE) {
            Self::Obsolete
        } else if is_in_use(fs, data_dir).await? {
            Self::InUse
        } else if !has(LOG) {
            Self::Nothing
        } else if retired_tokens(fs, data_dir)
            .await?
            .iter()
            .any(|token| has(token))
        {
            Self::Obsolete
        } else {
            Self::Foreign
        })
    }
}

pub(super) async fn accepts_loss(fs: &dyn FileSystem, config: &JournalConfig) -> io::Result<bool> {
    let entries = list(fs, &config.data_dir.join(JOURNAL_DIR)).await?;
    Ok(entries.iter().any(|entry| entry.name == ACCEPT_LOSS))
}

pub(super) async fn read_text(fs: &dyn FileSystem, path: &Path) -> io::Result<Option<String>> {
    let Some(file) = found(fs.open_read_only(path).await)? else {
        return Ok(None);
    };
    let bytes = file.read_at(0, MAX_TEXT_BYTES).await?;
    Ok(Some(String::from_utf8_lossy(&bytes).into()))
}

/// A data directory's reference to a journal directory.
pub(super) struct Link {
    pub(super) token: String,
    pub(super) dir: PathBuf,
}

impl Link {
    pub(super) async fn read(fs: &dyn FileSystem, data_dir: &Path) -> io::Result<Option<Self>> {
        let links = data_dir.join(LINK_DIR);
        let Some(token) = tokens(fs, &links).await?.pop() else {
            return Ok(None);
        };
        let dir = read_text(fs, &links.join(&token)).await?.map(PathBuf::from);
        Ok(dir.map(|dir| Self { token, dir }))
    }
}

pub(super) async fn tokens(fs: &dyn FileSystem, dir: &Path) -> io::Result<Vec<String>> {
    let entries = list(fs, dir).await?.into_iter();
    let names = entries.filter_map(|entry| entry.name.into_string().ok());
    Ok(names.filter(|name| name.starts_with(TOKEN)).collect())
}

/// A new log gets a new token before its first record, so none of these can stand for it.
async fn retired_tokens(fs: &dyn FileSystem, data_dir: &Path) -> io::Result<Vec<String>> {
    let entries = list(fs, &data_dir.join(LINK_DIR)).await?;
    let tokens = entries
        .iter()
        .filter_map(|entry| entry.name.to_str()?.strip_prefix(RETIRED));
    Ok(tokens.map(str::to_owned).collect())
}

pub(super) async fn add_token(
    fs: &dyn FileSystem,
    config: &JournalConfig,
    dir: &Path,
) -> io::Result<String> {
    let token = format!("{TOKEN}{:016x}", config.segment_ids.draw());
    set_flag(fs, dir, &token, true).await?;
    Ok(token)
}

pub(super) async fn remove_tokens(
    fs: &dyn FileSystem,
    dir: &Path,
    except: Option<&str>,
) -> io::Result<()> {
    for token in tokens(fs, dir).await? {
        if except != Some(&token) {
            fs.remove_file(&dir.join(token)).await?;
        }
    }
    fs.sync_dir(dir).await
}

/// The token that both directories have. Fails if the journal's disk was unmounted or wiped.
async fn shared_token(fs: &dyn FileSystem, config: &JournalConfig) -> io::Result<String> {
    let dir = config.dir();
    match tokens(fs, &config.data_dir.join(LINK_DIR)).await?.pop() {
        Some(token) if tokens(fs, &dir).await?.contains(&token) => Ok(token),
        _ => Err(io::Error::other(format!(
            "the journal in {} is missing",
            dir.display()
        ))),
    }
}

/// Replaces the token of a journal in its own directory, so that no earlier copy of either directory
/// matches the other. They share a token at every step.
pub(super) async fn renew_token(fs: &dyn FileSystem, config: &JournalConfig) -> io::Result<()> {
    let Some(dir) = &config.own_dir else {
        return Ok(());
    };
    let old = shared_token(fs, config).await?;
    let new = add_token(fs, config, dir).await?;
    let links = config.data_dir.join(LINK_DIR);
    fs.rename(&links.join(old), &links.join(&new)).await?;
    fs.sync_dir(&links).await?;
    remove_tokens(fs, dir, Some(&new)).await
}

impl Store {
    pub(super) async fn create(
        fs: &Arc<JournaledFileSystem>,
        config: &JournalConfig,
    ) -> io::Result<Self> {
        let dir = config.dir();
        if config.own_dir.is_some() {
            shared_token(&**fs, config).await?;
        } else {
            create_dir_durably(&**fs, &dir).await?;
            if Found::on(&**fs, config).await? == Found::Foreign {
                return Err(io::Error::other(FOREIGN));
            }
        }
        if fs
            .disk_space(&dir)
            .await?
            .is_some_and(|(_, free)| free < 3 * config.max_bytes)
        {
            return Err(io::Error::other(
                "its disk has less free space than three times its maximum size; free some, or lower journal.max_bytes",
            ));
        }
        clear(&**fs, config).await?;
        let mut store = Self::open(fs, config, false).await.map_err(to_io)?;
        // With this commit, a log that ends at offset 0 has lost its files.
        store.append(vec![VERSION.into()]).await?;
        store.log.maintenance().run().await.map_err(to_io)?;
        set_flag(&**fs, &config.data_dir, MARKER, true).await?;
        let activated = async {
            set_flag(&**fs, &dir, OBSOLETE, false).await?;
            renew_token(&**fs, config).await
        };
        if let Err(error) = activated.await {
            // Otherwise the next start would insist on this empty log.
            store.log.abandon().await;
            remove(&**fs, config).await?;
            return Err(error);
        }
        Ok(store)
    }
}

/// Durably creates or deletes an empty file.
pub(super) async fn set_flag(
    fs: &dyn FileSystem,
    dir: &Path,
    name: &str,
    is_set: bool,
) -> io::Result<()> {
    let path = dir.join(name);
    if !is_set {
        found(fs.remove_file(&path).await)?;
    } else if let Err(error) = fs.create_new(&path).await
        && error.kind() != io::ErrorKind::AlreadyExists
    {
        return Err(error);
    }
    fs.sync_dir(dir).await
}

/// Marks the log as obsolete, then deletes it.
async fn clear(fs: &dyn FileSystem, config: &JournalConfig) -> io::Result<()> {
    let dir = config.dir();
    set_flag(fs, &dir, OBSOLETE, true).await?;
    let links = config.data_dir.join(LINK_DIR);
    for token in retired_tokens(fs, &config.data_dir).await? {
        set_flag(fs, &links, &format!("{RETIRED}{token}"), false).await?;
    }
    let files = dir.join(LOG).join("0");
    for entry in list(fs, &files).await? {
        found(fs.remove_file(&files.join(entry.name)).await)?;
    }
    for empty in [files, dir.join(LOG)] {
        // A directory's removal is durable only if that of its entries is.
        found(fs.sync_dir(&empty).await)?;
        found(fs.remove_dir(&empty).await)?;
    }
    fs.sync_dir(&dir).await
}

/// Atomically deletes a log whose entries are all synced to their files.
pub(super) async fn remove(fs: &dyn FileSystem, config: &JournalConfig) -> io::Result<()> {
    let Some(dir) = &config.own_dir else {
        fs.create_dir_all(&config.dir()).await?;
        return remove_log(fs, config).await;
    };
    let removed = async {
        shared_token(fs, config).await?;
        remove_log(fs, config).await?;
        renew_token(fs, config).await
    };
    if let Err(error) = removed.await {
        let links = config.data_dir.join(LINK_DIR);
        for token in tokens(fs, &links).await? {
            match set_flag(fs, &links, &format!("{RETIRED}{token}"), true).await {
                // Deletions wait for this removal, and only they can free space.
                Err(error) if is_out_of_space(&error) => {}
                recorded => recorded?,
            }
        }
        // Without the marker the log is never replayed, so the broker can outlive the journal's disk.
        set_flag(fs, &config.data_dir, MARKER, false).await?;
        tracing::error!(?dir, %error, "cannot delete the journal; its records are all in the data directory");
    }
    Ok(())
}

async fn remove_log(fs: &dyn FileSystem, config: &JournalConfig) -> io::Result<()> {
    clear(fs, config).await?;
    set_flag(fs, &config.data_dir, MARKER, false).await?;
    set_flag(fs, &config.dir(), OBSOLETE, false).await
}
