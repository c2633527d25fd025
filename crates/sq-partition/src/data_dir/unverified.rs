//! The mark that a member's replicas may lack acknowledged records: an empty file whose name has a
//! random id. Releases before 0.1.4 would ignore it, so they refuse the directory while it exists.

use std::io;

use sq_macros::boxed;
use sq_sim::FileSystem;

use super::{DataDir, layout, with_reserve};

const PREFIX: &str = "@unverified-";

fn name(id: u64) -> String {
    format!("{PREFIX}{id:016x}")
}

impl DataDir {
    /// Durably sets the mark. A new id also covers the replicas that were verified under an earlier one.
    #[boxed]
    pub async fn set_unverified_mark(&self, id: u64) -> io::Result<()> {
        self.refuse_older_releases().await?;
        let new = name(id);
        if let Some(old) = self.unverified_ids().await?.pop() {
            self.fs
                .rename(&self.path.join(name(old)), &self.path.join(&new))
                .await?;
        }
        let create = || layout::create_marker(&*self.fs, &self.path, &new);
        with_reserve(&*self.fs, &self.path, create).await
    }

    /// The id of the mark, if it is set. Several files, as a restore may leave, make a new id.
    #[boxed]
    pub async fn unverified_mark(&self) -> io::Result<Option<u64>> {
        Ok(self
            .unverified_ids()
            .await?
            .into_iter()
            .reduce(u64::wrapping_add))
    }

    /// Durably removes the mark, or finishes an interrupted removal.
    #[boxed]
    pub async fn clear_unverified_mark(&self) -> io::Result<()> {
        for id in self.unverified_ids().await? {
            self.fs.remove_file(&self.path.join(name(id))).await?;
        }
        self.fs.sync_dir(&self.path).await?;
        self.allow_older_releases().await
    }

    async fn unverified_ids(&self) -> io::Result<Vec<u64>> {
        let entries = self.fs.list_dir(&self.path).await?;
        let ids = entries.iter().filter_map(|entry| {
            let text = entry.name.to_str()?;
            let id = u64::from_str_radix(text.strip_prefix(PREFIX)?, 16).ok()?;
            (name(id) == text).then_some(id)
        });
        Ok(ids.collect())
    }
}
