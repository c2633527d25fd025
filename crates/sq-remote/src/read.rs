//! Reads of objects, one block at a time and through the cache.
//!
//! An object of one block takes one request. Others take one for the index and one for each block.
//! A consumer whose block was evicted reads the rest of it in [windows](crate::outline).

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use bytes::Bytes;
use futures_util::FutureExt;
use sq_macros::boxed;
use sq_meta::{PartitionId, TierObject};
use sq_replication::Entry;
use sq_sim::Instant;

use crate::bucket::Error;
use crate::cache::{Download, Key};
use crate::keys::ObjectKey;
use crate::object::{Block, Damage, decode_index, index_bytes};
use crate::outline::Outline;
use crate::remote::{Remote, lookup_kib};

/// How many blocks are downloaded ahead of a consumer.
const READ_AHEAD_BLOCKS: usize = 3;
/// A smaller read is a lookup, and starts no read-ahead.
const MIN_SEQUENTIAL_BYTES: usize = 16 << 10;
/// A check repeats a failed download if it has run for this long, and for as long as it has run.
const RETRY_TIMES: Range<Duration> = Duration::from_secs(10)..Duration::from_mins(5);
const RETRY_BACKOFF: Duration = Duration::from_secs(2);

/// What one request downloads.
#[derive(Clone)]
struct Piece {
    partition: PartitionId,
    object: TierObject,
    /// `None` for the index, which comes with the block if that is the only one.
    block: Option<Block>,
}

impl Piece {
    fn index(partition: PartitionId, object: &TierObject) -> Self {
        Self {
            partition,
            object: object.clone(),
            block: None,
        }
    }

    /// The piece of the same object that holds `block`.
    fn with(&self, block: &Block) -> Self {
        Self {
            block: (self.object.blocks > 1).then(|| block.clone()),
            ..self.clone()
        }
    }

    /// The piece that holds only `window`.
    fn window(&self, window: &Block) -> Self {
        Self {
            block: Some(window.clone()),
            ..self.clone()
        }
    }

    fn range(&self) -> Range<u64> {
        match &self.block {
            Some(block) => block.bytes.clone(),
            None if self.object.blocks == 1 => 0..self.object.bytes,
            None => index_bytes(&self.object),
        }
    }

    fn key(&self) -> Key {
        (self.object.id, self.range().start, self.range().end)
    }

    fn len(&self) -> usize {
        length(&self.range())
    }

    fn verify(&self, bytes: &Bytes) -> Result<(), Damage> {
        if bytes.len() != self.len() {
            return Err("it is truncated");
        }
        match &self.block {
            Some(block) => block.verify(bytes),
            None => match &decode_index(&self.object, bytes)?[..] {
                [only] => only.verify(&bytes.slice(..length(&only.bytes))),
                _ => Ok(()),
            },
        }
    }
}

fn length(range: &Range<u64>) -> usize {
    usize::try_from(range.end - range.start).unwrap_or(usize::MAX)
}

impl Remote {
    /// Reads up to `max_bytes` from the first of `objects`, but at least the entry that holds `offset`.
    pub async fn read(
        self: &Arc<Self>,
        partition: PartitionId,
        objects: &[TierObject],
        offset: u64,
        max_bytes: usize,
    ) -> Result<Vec<Entry>, Error> {
        let Some((object, later)) = objects.split_first() else {
            return Ok(Vec::new());
        };
        let index = Piece::index(partition, object);
        let windows = self.windows(&index, offset);
        let (piece, block, next) = if let Some(window) = self.choose_window(&index, &windows) {
            (index.window(window), window.clone(), None)
        } else {
            let blocks = self.blocks(&index).await?.into_iter();
            let mut rest = blocks.skip_while(|block| block.offsets.end <= offset);
            let Some(block) = rest.next() else {
                return Ok(Vec::new());
            };
            let next: Vec<_> = rest.take(READ_AHEAD_BLOCKS).collect();
            (index.with(&block), block, Some(next))
        };
        let content = self.content(&piece, &block).await?;
        if let Some(next) = next
            && max_bytes >= MIN_SEQUENTIAL_BYTES
            && self.cache.is_newly_used(piece.key())
            && self.share_bytes() >= piece.len()
        {
            self.read_ahead(&index, &next, later);
        }
        let (mut entries, mut bytes) = (Vec::new(), 0);
        for entry in block
            .entries(content.clone())
            .skip_while(|entry| entry.end() <= offset)
        {
            bytes += entry.payload.len();
            if bytes > max_bytes && !entries.is_empty() {
                if windows.is_empty() && self.cache.is_crowded() {
                    let outline = Outline::new(&block, &content, self.clock.now());
                    self.outlines.lock().insert(object.id, outline);
                }
                return Ok(detach(entries));
            }
            entries.push(entry);
        }
        self.cache.finish(piece.key());
        self.outlines.lock().finish(object.id, block.offsets.end);
        Ok(detach(entries))
    }

    fn windows(&self, index: &Piece, offset: u64) -> Vec<Block> {
        let now = self.clock.now();
        self.outlines.lock().windows(index.object.id, offset, now)
    }

    /// What one consumer may hold, so that half of the cache is left for new blocks.
    fn share_bytes(&self) -> usize {
        let consumers = self.outlines.lock().count(self.clock.now());
        let share = (self.settings.cache_bytes / 2).checked_div(consumers);
        share.unwrap_or(usize::MAX)
    }

    /// The window that is cached, or else the largest within a consumer's share. `None` for the whole block.
    fn choose_window<'a>(&self, index: &Piece, windows: &'a [Block]) -> Option<&'a Block> {
        let whole = windows.first()?;
        if self.cache.contains(index.with(whole).key()) {
            return None;
        }
        let is_cached = |window: &&Block| self.cache.contains(index.window(window).key());
        let chosen = windows.iter().find(is_cached).or_else(|| {
            let share = self.share_bytes();
            let fitting = windows.iter().find(|window| length(&window.bytes) <= share);
            fitting.or(windows.last())
        });
        chosen.filter(|window| *window != whole)
    }

    /// Whether a read at `offset` needs no request.
    pub fn is_cached(&self, partition: PartitionId, object: &TierObject, offset: u64) -> bool {
        let index = Piece::index(partition, object);
        if let Some(window) = self.choose_window(&index, &self.windows(&index, offset)) {
            return self.cache.peek(index.window(window).key()).is_some();
        }
        let mut blocks = self.cached_blocks(&index).into_iter().flatten();
        let block = blocks.find(|block| block.offsets.end > offset);
        block.is_some_and(|block| self.cache.peek(index.with(&block).key()).is_some())
    }

    /// The first entry within `offsets` whose timestamp is at least `timestamp_ms`.
    pub async fn find_by_timestamp(
        self: &Arc<Self>,
        partition: PartitionId,
        object: &TierObject,
        offsets: &Range<u64>,
        timestamp_ms: i64,
    ) -> Result<Option<Entry>, Error> {
        let kib = u32::try_from(object.bytes.min(self.block_bytes as u64) >> 10);
        let kib = kib.unwrap_or(u32::MAX).min(lookup_kib(&self.settings));
        let _room = self.lookups.acquire_many(kib).await;
        let index = Piece::index(partition, object);
        for block in self.blocks(&index).await? {
            if block.max_timestamp_ms >= timestamp_ms && overlaps(&block.offsets, offsets) {
                let mut entries = self.scan(&index, &block, offsets).await?;
                if let Some(found) = entries.find(|entry| entry.max_timestamp_ms >= timestamp_ms) {
                    return Ok(detach(vec![found]).pop());
                }
            }
        }
        Ok(None)
    }

    /// The end of the block that holds `offset`, or of the object if its index is missing or damaged.
    #[boxed]
    pub async fn block_end(
        &self,
        partition: PartitionId,
        object: &TierObject,
        offset: u64,
    ) -> Result<u64, Error> {
        let key = self.keys.object(ObjectKey::of(partition, object));
        let blocks = match self.get(&key, Some(index_bytes(object))).await {
            Ok(bytes) => decode_index(object, &bytes).unwrap_or_default(),
            Err(Error::Missing(_) | Error::Damaged { .. }) => Vec::new(),
            Err(error) => return Err(error),
        };
        let mut ends = blocks.iter().map(|block| block.offsets.end);
        Ok(ends.find(|end| *end > offset).unwrap_or(object.end))
    }

    /// The entries of a block within `offsets`, for a lookup.
    async fn scan(
        self: &Arc<Self>,
        index: &Piece,
        block: &Block,
        offsets: &Range<u64>,
    ) -> Result<impl Iterator<Item = Entry> + use<>, Error> {
        let (piece, offsets) = (index.with(block), offsets.clone());
        let entries = block.entries(self.content(&piece, block).await?);
        self.cache.finish(piece.key());
        Ok(entries.filter(move |entry| overlaps(&(entry.offset..entry.end()), &offsets)))
    }

    async fn blocks(self: &Arc<Self>, index: &Piece) -> Result<Vec<Block>, Error> {
        let bytes = self.load(index).await?;
        decode_index(&index.object, &bytes)
            .map_err(|damage| Error::damaged(&self.key_of(index), damage))
    }

    fn cached_blocks(&self, index: &Piece) -> Option<Vec<Block>> {
        decode_index(&index.object, &self.cache.peek(index.key())?).ok()
    }

    async fn content(self: &Arc<Self>, piece: &Piece, block: &Block) -> Result<Bytes, Error> {
        let mut bytes = self.load(piece).await?;
        bytes.truncate(length(&block.bytes));
        Ok(bytes)
    }

    async fn load(self: &Arc<Self>, piece: &Piece) -> Result<Bytes, Error> {
        let download = || self.download(piece.clone());
        self.cache.get(piece.key(), piece.len(), download).await
    }

    /// Starts on the `next` blocks of an object, and then on the `later` objects.
    fn read_ahead(self: &Arc<Self>, index: &Piece, next: &[Block], later: &[TierObject]) {
        let later = later.iter().flat_map(|object| {
            let index = Piece::index(index.partition, object);
            match self.cached_blocks(&index) {
                Some(blocks) => blocks.iter().map(|block| index.with(block)).collect(),
                None => vec![index],
            }
        });
        let pieces = next.iter().map(|block| index.with(block)).chain(later);
        for piece in pieces.take(READ_AHEAD_BLOCKS) {
            self.cache
                .prefetch(piece.key(), piece.len(), || self.download(piece));
        }
    }

    fn key_of(&self, piece: &Piece) -> String {
        self.keys
            .object(ObjectKey::of(piece.partition, &piece.object))
    }

    fn download(self: &Arc<Self>, piece: Piece) -> Download {
        let remote = Arc::clone(self);
        async move { remote.get_verified(&piece).await }.boxed()
    }

    async fn get_verified(&self, piece: &Piece) -> Result<Bytes, Error> {
        let key = self.key_of(piece);
        let verified = self.get(&key, Some(piece.range())).await.and_then(|bytes| {
            let verified = piece.verify(&bytes).map(|()| bytes);
            verified.map_err(|damage| Error::damaged(&key, damage))
        });
        if let Err(error @ (Error::Damaged { .. } | Error::Missing(_))) = &verified {
            self.counters.damaged.fetch_add(1, Relaxed);
            let object = (piece.partition, piece.object.id);
            self.suspects.lock().insert(object, error.to_string());
        }
        verified
    }

    /// Outlasts a short failure of the bucket, so that a check that `began` long ago need not start again.
    async fn get_with_retries(&self, piece: &Piece, began: Instant) -> Result<Bytes, Error> {
        let spent = self.clock.now().saturating_duration_since(began);
        let mut deadline = None;
        loop {
            let (outcome, now) = (self.get_verified(piece).await, self.clock.now());
            if !matches!(outcome, Err(Error::Failed(_)))
                || spent < RETRY_TIMES.start
                || now >= *deadline.get_or_insert(now + spent.min(RETRY_TIMES.end))
            {
                return outcome;
            }
            self.clock.sleep(RETRY_BACKOFF).await;
        }
    }

    /// Downloads and checks the index and the blocks that overlap `offsets`, bypassing the cache, and
    /// awaits `pause` with the size of each.
    pub async fn verify<P: Future<Output = ()>>(
        &self,
        partition: PartitionId,
        object: &TierObject,
        offsets: &Range<u64>,
        pause: impl Fn(usize) -> P,
    ) -> Result<ReadBack, Error> {
        let (index, mut lost) = (Piece::index(partition, object), None);
        let tail = self.get_verified(&index).await?;
        let began = self.clock.now();
        let blocks = decode_index(object, &tail)
            .map_err(|damage| Error::damaged(&self.key_of(&index), damage))?;
        let mut only = (object.blocks == 1).then_some(tail);
        for block in blocks.iter().filter(|b| overlaps(&b.offsets, offsets)) {
            let mut content = match only.take() {
                Some(whole) => whole,
                None => self.get_with_retries(&index.with(block), began).await?,
            };
            content.truncate(length(&block.bytes));
            let is_lost = |entry: &Entry| {
                entry.payload.is_empty() && overlaps(&(entry.offset..entry.end()), offsets)
            };
            let first = block.entries(content).find(is_lost).map(|e| e.offset);
            lost = lost.or(first.map(|first| first.max(offsets.start)));
            pause(length(&block.bytes)).await;
        }
        Ok(ReadBack {
            partition,
            object: object.clone(),
            offsets: offsets.clone(),
            lost,
        })
    }
}

/// Proof that the bucket has just returned some records intact. Only [`Remote::verify`] makes one.
#[derive(Debug)]
pub struct ReadBack {
    partition: PartitionId,
    object: TierObject,
    offsets: Range<u64>,
    /// The first of the offsets that the object records as lost before its upload.
    pub lost: Option<u64>,
}

impl ReadBack {
    pub fn proves(
        &self,
        partition: PartitionId,
        object: &TierObject,
        offsets: &Range<u64>,
    ) -> bool {
        self.partition == partition && self.object == *object && self.offsets == *offsets
    }
}

fn overlaps(a: &Range<u64>, b: &Range<u64>) -> bool {
    a.start < b.end && b.start < a.end
}

/// Copies the payloads, so that a response does not keep an evicted block in memory.
fn detach(mut entries: Vec<Entry>) -> Vec<Entry> {
    let payloads: Vec<_> = entries.iter().map(|entry| &entry.payload[..]).collect();
    let mut all = Bytes::from(payloads.concat());
    for entry in &mut entries {
        entry.payload = all.split_to(entry.payload.len());
    }
    entries
}
