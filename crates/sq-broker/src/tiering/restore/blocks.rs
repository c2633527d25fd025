//! Reads the intact blocks of an object, and notes the offsets of the others.

use std::collections::VecDeque;
use std::ops::Range;

use sq_meta::TierObject;
use sq_remote::{Bucket, Error};
use sq_replication::Entry;

use super::READS;

/// Offsets that cannot be read, and what is wrong with their object.
pub(super) type Lost = Vec<(Range<u64>, String)>;

pub(super) struct Blocks<'a> {
    bucket: &'a (dyn Bucket + 'static),
    key: &'a str,
    object: &'a TierObject,
    unread: VecDeque<Range<u64>>,
    pub(super) lost: Lost,
}

impl<'a> Blocks<'a> {
    /// This and [`next`](Self::next) fail only if a request does.
    pub(super) async fn open(
        bucket: &'a (dyn Bucket + 'static),
        key: &'a str,
        object: &'a TierObject,
    ) -> Result<Self, Error> {
        let mut blocks = Self {
            bucket,
            key,
            object,
            unread: VecDeque::new(),
            lost: Lost::new(),
        };
        let mut read = bucket.block_offsets(key, object).await;
        for _ in 1..READS {
            if is_damaged(&read) {
                read = bucket.block_offsets(key, object).await;
            }
        }
        match read {
            Ok(offsets) => blocks.unread = offsets.into(),
            Err(error) => blocks.lose(object.base..object.end, error)?,
        }
        Ok(blocks)
    }

    /// Passes the blocks that end at or before `offset`.
    pub(super) fn skip_to(&mut self, offset: u64) {
        self.unread.retain(|block| block.end > offset);
    }

    /// The entries of the next intact block.
    pub(super) async fn next(&mut self) -> Result<Option<Vec<Entry>>, Error> {
        let (bucket, key, object) = (self.bucket, self.key, self.object);
        while let Some(offsets) = self.unread.pop_front() {
            let mut read = bucket.read_block(key, object, offsets.start).await;
            for _ in 1..READS {
                if is_damaged(&read) {
                    read = bucket.read_block(key, object, offsets.start).await;
                }
            }
            match read {
                Ok(entries) => return Ok(Some(entries)),
                Err(error) => self.lose(offsets, error)?,
            }
        }
        Ok(None)
    }

    /// Like [`next`](Self::next) for an object of records, where an empty entry stands for lost ones.
    pub(super) async fn next_records(&mut self) -> Result<Option<Vec<Entry>>, Error> {
        let mut entries = self.next().await?;
        let all = entries.iter_mut();
        for lost in all.flat_map(|all| all.extract_if(.., |entry| entry.payload.is_empty())) {
            let reason = "lacks records that were unreadable during its upload".to_owned();
            self.lost.push((lost.offset..lost.end(), reason));
        }
        Ok(entries)
    }

    fn lose(&mut self, offsets: Range<u64>, error: Error) -> Result<(), Error> {
        let reason = match error {
            Error::Missing(_) => "is missing".to_owned(),
            Error::Damaged { reason, .. } => format!("is damaged: {reason}"),
            Error::Failed(_) | Error::Kept { .. } => return Err(error),
        };
        match self.lost.last_mut() {
            Some((last, _)) if last.end == offsets.start => last.end = offsets.end,
            _ => self.lost.push((offsets, reason)),
        }
        Ok(())
    }
}

fn is_damaged<T>(read: &Result<T, Error>) -> bool {
    matches!(read, Err(Error::Damaged { .. }))
}
