//! Writes the journal's contents to the segment files.

use std::collections::VecDeque;
use std::io;
use std::path::Path;
use std::sync::Arc;

use sq_sim::{FileHandle, FileSystem};
use tokio::sync::oneshot;

use super::contents::{Contents, Progress};
use super::failure::{Loss, Refusal, may_pass};
use crate::journal::config::JournalConfig;
use crate::journal::missing::found;
use crate::journal::pending::Pending;
use crate::log::Executor;

/// The files that a task writes before it syncs them, so that they share a commit of the file system.
const GROUP_FILES: usize = 16;
const MAX_TASKS: usize = 8;
/// How often one file is written again, before the whole replay has to be.
const REWRITES: usize = 3;

/// Files by their names in the journal.
type Group = Vec<(String, Pending)>;

pub(super) fn missing(path: &Path) -> String {
    format!(
        "it holds records of {}, which is missing or truncated",
        path.display()
    )
}

pub(super) struct Applier {
    pub(super) fs: Arc<dyn FileSystem>,
    pub(super) config: JournalConfig,
    pub(super) executor: Executor,
    pub(super) accepts_loss: bool,
    /// Set while the operator's file exists, because an interrupted replay may have hidden the damage.
    pub(super) may_lack_commits: bool,
}

impl Applier {
    /// Works in rounds of half the journal's size. The journal may have been written with a larger one.
    pub(super) async fn apply(
        self: Arc<Self>,
        mut contents: Contents,
        mut progress: Progress,
    ) -> io::Result<()> {
        let files = contents.files.values();
        let total = files.map(|writes| writes.end - writes.pending.end()).sum();
        let mut written = 0;
        loop {
            let has_more = contents.load(self.config.max_bytes / 2).await?;
            if let Some(damage) = contents.damage.take() {
                self.report(&damage, self.accepts_loss)?;
            }
            if !has_more {
                return Ok(());
            }
            let mut round = Vec::new();
            for (name, writes) in &mut contents.files {
                let pending = &mut writes.pending;
                if self.may_lack_commits {
                    // The file's release may be among the lost commits, and newer records may follow these.
                    pending.drop_padding();
                }
                if !pending.unsynced().is_empty() {
                    round.push((name.clone(), pending.clone()));
                    pending.mark_synced(pending.end());
                }
            }
            let on_written = |bytes| {
                written += bytes;
                progress.report("write", written, total);
            };
            self.write_round(round, on_written).await?;
        }
    }

    /// Returns only when every task has ended, so that no write outlives a failed replay.
    pub(super) async fn write_round(
        self: &Arc<Self>,
        round: Group,
        mut on_written: impl FnMut(u64),
    ) -> io::Result<()> {
        let (mut files, mut running, mut result) = (round.into_iter(), VecDeque::new(), Ok(()));
        loop {
            while result.is_ok() && running.len() < MAX_TASKS && files.len() > 0 {
                let group = files.by_ref().take(GROUP_FILES).collect();
                let (applier, (mut done, outcome)) = (Arc::clone(self), oneshot::channel());
                let task = Box::pin(async move {
                    tokio::select! {
                        biased;
                        () = done.closed() => {}
                        written = applier.write_group(group) => drop(done.send(written)),
                    }
                });
                match &self.executor {
                    Executor::Inline => task.await,
                    executor => executor.spawn(&*self.config.clock, task),
                }
                running.push_back(outcome);
            }
            let Some(oldest) = running.pop_front() else {
                return result;
            };
            let stopped = |_| Err(io::Error::other("a task of the journal's replay stopped"));
            result = result.and(oldest.await.unwrap_or_else(stopped).map(&mut on_written));
        }
    }

    /// Writes all files, then syncs them. Returns the number of bytes.
    async fn write_group(&self, group: Group) -> io::Result<u64> {
        let (mut written, mut bytes) = (Vec::new(), 0);
        for (name, pending) in group {
            bytes += pending.end() - pending.unsynced().start;
            if let Some(file) = self.open(&name, pending.range().start).await? {
                let result = pending.write_unsynced(&*file).await;
                written.push((file, pending, result));
            }
        }
        for (file, pending, result) in written {
            sync_or_rewrite(&*file, &pending, result).await?;
        }
        Ok(bytes)
    }

    /// Opens a file that should reach `position`. `None` if it is skipped.
    async fn open(&self, name: &str, position: u64) -> io::Result<Option<Box<dyn FileHandle>>> {
        let path = self.config.data_dir.join(name);
        let file = found(self.fs.open(&path).await)?;
        let len = match &file {
            Some(file) => Some(file.len().await?),
            None => None,
        };
        if len < Some(position) {
            let has_copies = self.config.is_replicated(name.as_ref());
            self.report(&missing(&path), self.accepts_loss || has_copies)?;
        }
        // A truncated file gets its entries too. They show recovery how far it reached.
        Ok(file)
    }

    fn report(&self, problem: &str, is_accepted: bool) -> io::Result<()> {
        if is_accepted {
            tracing::error!(
                problem,
                "skipping part of the journal; acknowledged records are lost from this disk"
            );
            return Ok(());
        }
        let message = format!(
            "cannot replay the journal: {problem}; restore the file, or create {} to start without the affected records",
            self.config.accept_loss_path().display()
        );
        Err(Refusal {
            message,
            loss: Loss::Damage,
            may_pass: false,
        }
        .into())
    }
}

/// Syncs a file. After a failed write or sync, every unsynced byte is written again.
async fn sync_or_rewrite(
    file: &dyn FileHandle,
    pending: &Pending,
    mut result: io::Result<()>,
) -> io::Result<()> {
    let mut rewrites = 0;
    loop {
        if result.is_ok() {
            result = file.sync_data().await;
        }
        match result {
            Err(error) if rewrites < REWRITES && may_pass(&error) => {
                tracing::warn!(%error, "a write of the journal's replay failed; will retry");
            }
            result => return result,
        }
        rewrites += 1;
        result = pending.write_unsynced(file).await;
    }
}
