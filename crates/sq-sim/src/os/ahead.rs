//! Read-ahead on helper threads.

use std::collections::VecDeque;
use std::io;
use std::ops::Range;
use std::sync::{Arc, mpsc};
use std::thread::JoinHandle;

use async_trait::async_trait;
use bytes::Bytes;

use super::Executor;
use super::file::OsFile;
use crate::fs::ReadAhead;

/// The maximum unconsumed chunks per thread.
const DEPTH: usize = 2;

/// Copying a chunk is slower than scanning it, so two threads read.
const LANES: usize = 2;

/// A shorter range is read faster than a thread starts.
const LEAST_LEN: u64 = 4 << 20;

type Piece = io::Result<Bytes>;

/// Starts reading a range; `None` if it is short or no thread can be spawned.
pub(super) fn start(
    file: Arc<OsFile>,
    executor: Executor,
    range: Range<u64>,
    piece_len: usize,
) -> Option<Box<dyn ReadAhead>> {
    if range.end.saturating_sub(range.start) < LEAST_LEN || piece_len == 0 {
        return None;
    }
    match executor {
        Executor::Inline => {
            let mut lanes = Vec::with_capacity(LANES);
            for lane in 0..LANES {
                let (sender, pieces) = mpsc::sync_channel(DEPTH);
                let (file, plan) = (Arc::clone(&file), Plan::new(&range, piece_len, lane, LANES));
                let work = move || read(&file, &plan, |piece| sender.send(piece).is_ok());
                let thread = std::thread::Builder::new().name("sq-read-ahead".to_owned());
                let thread = Some(thread.spawn(work).ok()?);
                let pieces = Some(pieces);
                lanes.push(Lane { pieces, thread });
            }
            Some(Box::new(OnThreads { lanes, next: 0 }))
        }
        Executor::BlockingPool => {
            let mut pool = OnPool {
                file,
                rest: range,
                piece_len,
                pieces: VecDeque::new(),
            };
            pool.advance();
            Some(Box::new(pool))
        }
    }
}

/// One thread's share of a range: every nth chunk.
struct Plan {
    start: u64,
    end: u64,
    piece_len: usize,
    step: u64,
}

impl Plan {
    fn new(range: &Range<u64>, piece_len: usize, lane: usize, lanes: usize) -> Self {
        let len = piece_len as u64;
        Self {
            start: range.start.saturating_add(len.saturating_mul(lane as u64)),
            end: range.end,
            piece_len,
            step: len.saturating_mul(lanes as u64),
        }
    }
}

/// Reads chunks until the range or file ends, a read fails or the consumer is gone.
fn read(file: &OsFile, plan: &Plan, mut give: impl FnMut(Piece) -> bool) {
    let mut start = plan.start;
    while start < plan.end {
        let left = usize::try_from(plan.end - start).unwrap_or(usize::MAX);
        let wanted = plan.piece_len.min(left);
        let piece = file.read(start, wanted);
        let is_last = piece.as_ref().map_or(true, |p| p.len() < wanted);
        start = start.saturating_add(plan.step);
        if !give(piece) || is_last {
            return;
        }
    }
}

/// Read-ahead on dedicated threads that alternate chunks. Waiting for a chunk blocks the calling thread, like other
/// inline operations.
#[derive(Debug)]
struct OnThreads {
    lanes: Vec<Lane>,
    /// The lane that has the next chunk.
    next: usize,
}

#[derive(Debug)]
struct Lane {
    pieces: Option<mpsc::Receiver<Piece>>,
    thread: Option<JoinHandle<()>>,
}

#[async_trait]
impl ReadAhead for OnThreads {
    async fn next(&mut self) -> Piece {
        let lane = self.lanes.get(self.next);
        self.next = (self.next + 1) % self.lanes.len().max(1);
        // The sender is dropped after the last chunk.
        let pieces = lane.and_then(|lane| lane.pieces.as_ref());
        let piece = pieces.and_then(|pieces| pieces.recv().ok());
        let piece = piece.unwrap_or(Ok(Bytes::new()));
        if piece.as_ref().map_or(true, Bytes::is_empty) {
            // No chunks follow the end or an error.
            self.lanes.clear();
        }
        piece
    }
}

impl Drop for Lane {
    fn drop(&mut self) {
        // The thread exits at its next send.
        self.pieces = None;
        if let Some(thread) = self.thread.take() {
            // The thread does not panic, and a panic could not be reported here.
            let _ = thread.join();
        }
    }
}

/// Read-ahead on tokio's blocking pool. Pool threads never wait for the consumer, which may itself need one.
#[derive(Debug)]
struct OnPool {
    file: Arc<OsFile>,
    /// The range not yet requested.
    rest: Range<u64>,
    piece_len: usize,
    /// Running or finished reads, with their expected lengths.
    pieces: VecDeque<(usize, tokio::task::JoinHandle<Piece>)>,
}

impl OnPool {
    /// Starts the next reads.
    fn advance(&mut self) {
        while self.pieces.len() < DEPTH && !self.rest.is_empty() {
            let start = self.rest.start;
            let left = usize::try_from(self.rest.end - start).unwrap_or(usize::MAX);
            let wanted = self.piece_len.min(left);
            self.rest.start = start.saturating_add(wanted as u64);
            let file = Arc::clone(&self.file);
            let piece = tokio::task::spawn_blocking(move || file.read(start, wanted));
            self.pieces.push_back((wanted, piece));
        }
    }
}

#[async_trait]
impl ReadAhead for OnPool {
    async fn next(&mut self) -> Piece {
        self.advance();
        let Some((wanted, piece)) = self.pieces.front_mut() else {
            return Ok(Bytes::new());
        };
        let (wanted, piece) = (*wanted, piece.await);
        self.pieces.pop_front();
        // The runtime may be shutting down.
        let piece = piece.unwrap_or_else(|error| Err(io::Error::other(error)));
        if piece.as_ref().map_or(true, |piece| piece.len() < wanted) {
            // No chunks follow the end or an error.
            self.pieces.clear();
            self.rest.start = self.rest.end;
        }
        piece
    }
}
