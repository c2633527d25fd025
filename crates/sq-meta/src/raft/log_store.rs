//! openraft's log storage on a journal and a vote file.

use std::fmt::Debug;
use std::io;
use std::ops::{Bound, RangeBounds};
use std::sync::Arc;

use openraft::storage::{IOFlushed, RaftLogStorage};
use openraft::{LogState, RaftLogReader};
use tokio::sync::Mutex;

use super::{Entry, Journal, LogId, Types, Vote, VoteFile, VoteFileError, fatal};

/// An append request takes no more entries once it has this size: heartbeats wait behind it.
const REQUEST_BYTES: usize = 32 << 10;

/// The log of a node. Cheap to clone: clones share it.
#[derive(Clone, Debug)]
pub(crate) struct LogStore {
    journal: Journal,
    vote: Arc<Mutex<VoteFile>>,
}

impl LogStore {
    pub(super) fn new(journal: Journal, vote: VoteFile) -> Self {
        Self {
            journal,
            vote: Arc::new(Mutex::new(vote)),
        }
    }

    /// Whether the node has a vote but an empty log.
    pub(crate) async fn has_only_a_vote(&self) -> bool {
        let voted = self.vote.lock().await.vote().is_some();
        voted && self.is_empty()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.journal.last_log_id().is_none() && self.journal.snapshot().is_none()
    }

    /// Makes the node's directory and the loaded vote durable. Required before writing entries or votes.
    ///
    /// # Errors
    /// [`VoteFileError::Io`].
    pub(super) async fn settle(&self) -> Result<(), VoteFileError> {
        let mut vote = self.vote.lock().await;
        match (vote.settle().await, self.journal.reserve()) {
            (Err(VoteFileError::Io { source, .. }), Some(reserve))
                if reserve.give_back_for(&source).await =>
            {
                vote.settle().await
            }
            (settled, _) => settled,
        }
    }

    /// The journal.
    pub(crate) fn journal(&self) -> &Journal {
        &self.journal
    }
}

impl RaftLogReader<Types> for LogStore {
    async fn read_vote(&mut self) -> io::Result<Option<Vote>> {
        Ok(self.vote.lock().await.vote())
    }

    async fn limited_get_log_entries(&mut self, start: u64, end: u64) -> io::Result<Vec<Entry>> {
        let mut encoded = ::bytes::BytesMut::new();
        let entries = self
            .journal
            .entries(start, Some(end))
            .into_iter()
            .take_while(|entry| {
                let has_room = encoded.len() < REQUEST_BYTES;
                super::bytes::put_entry(&mut encoded, entry);
                has_room
            });
        Ok(entries.collect())
    }

    async fn try_get_log_entries<R: RangeBounds<u64> + Clone + Debug + Send>(
        &mut self,
        range: R,
    ) -> io::Result<Vec<Entry>> {
        let from = match range.start_bound() {
            Bound::Included(index) => Some(*index),
            Bound::Excluded(index) => index.checked_add(1),
            Bound::Unbounded => Some(0),
        };
        let to = match range.end_bound() {
            Bound::Included(index) => index.checked_add(1),
            Bound::Excluded(index) => Some(*index),
            Bound::Unbounded => None,
        };
        Ok(from.map_or_else(Vec::new, |from| self.journal.entries(from, to)))
    }
}

impl RaftLogStorage<Types> for LogStore {
    type LogReader = Self;

    async fn get_log_state(&mut self) -> io::Result<LogState<Types>> {
        Ok(LogState {
            last_purged_log_id: self.journal.purged(),
            last_log_id: self.journal.last_log_id(),
        })
    }

    async fn get_log_reader(&mut self) -> Self {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &Vote) -> io::Result<()> {
        let saved = self.vote.lock().await.save(*vote).await;
        saved.map_err(fatal)
    }

    async fn save_committed(&mut self, committed: Option<LogId>) -> io::Result<()> {
        self.journal.set_committed(committed);
        Ok(())
    }

    async fn read_committed(&mut self) -> io::Result<Option<LogId>> {
        Ok(self.journal.committed())
    }

    async fn append<I>(&mut self, entries: I, callback: IOFlushed<Types>) -> io::Result<()>
    where
        I: IntoIterator<Item = Entry> + Send,
        I::IntoIter: Send,
    {
        let appended = self.journal.append(entries.into_iter().collect()).await;
        appended.map_err(fatal)?;
        callback.io_completed(Ok(()));
        Ok(())
    }

    async fn truncate_after(&mut self, last: Option<LogId>) -> io::Result<()> {
        let since = last.map_or(0, |id| id.index + 1);
        self.journal.truncate(since).await.map_err(fatal)
    }

    async fn purge(&mut self, upto: LogId) -> io::Result<()> {
        let purged = self.journal.purge(upto).await;
        purged.map_err(fatal)
    }
}
