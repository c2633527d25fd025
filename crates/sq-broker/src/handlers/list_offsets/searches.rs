//! Runs the queries of one request concurrently, within a bound and the fetch memory.

use std::future::poll_fn;
use std::task::Poll;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::future::BoxFuture;
use futures_util::stream::FuturesUnordered;
use sq_util::budget::MemoryPermit;

use crate::broker::Broker;

const MAX_CONCURRENT: usize = 32;
/// Searches do not queue for memory, where they would be ahead of fetches.
const MEMORY_CHECK_INTERVAL: Duration = Duration::from_millis(100);

/// What a request does when memory is short and none of its searches is running.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Patience {
    WaitsForMemory,
    /// For the one request of a connection whose turn it is.
    RunsOneAnyway,
}

/// Passes each result, with its position, to `deliver`.
pub(super) struct Searches<'a, T, D> {
    broker: &'a Broker,
    patience: Patience,
    running: FuturesUnordered<BoxFuture<'a, (usize, T)>>,
    deliver: D,
}

impl<'a, T: Send + 'a, D: FnMut(usize, T)> Searches<'a, T, D> {
    pub(super) fn new(broker: &'a Broker, patience: Patience, deliver: D) -> Self {
        Self {
            broker,
            patience,
            running: FuturesUnordered::new(),
            deliver,
        }
    }

    /// Waits until there is room for a search that holds up to `bytes`, and adds it.
    pub(super) async fn start(&mut self, at: usize, bytes: usize, mut search: BoxFuture<'a, T>) {
        // Most queries are ready at once.
        if bytes == 0
            && let Poll::Ready(result) = poll_fn(|cx| Poll::Ready(search.as_mut().poll(cx))).await
        {
            return (self.deliver)(at, result);
        }
        let held = loop {
            if let Some(held) = self.reserve(bytes) {
                break held;
            }
            match self.running.next().await {
                Some((at, result)) => (self.deliver)(at, result),
                None if self.patience == Patience::RunsOneAnyway => break MemoryPermit::nothing(),
                None => self.broker.clock.sleep(MEMORY_CHECK_INTERVAL).await,
            }
        };
        self.running.push(Box::pin(async move {
            let _held = held;
            (at, search.await)
        }));
    }

    /// Leaves half of the memory, below which fetches get smaller responses.
    fn reserve(&self, bytes: usize) -> Option<MemoryPermit> {
        let memory = &self.broker.fetch_memory;
        match bytes {
            _ if self.running.len() >= MAX_CONCURRENT => None,
            0 => Some(MemoryPermit::nothing()),
            _ => memory.try_take_leaving(bytes, memory.total_bytes() / 2),
        }
    }

    pub(super) async fn finish(mut self) {
        while let Some((at, result)) = self.running.next().await {
            (self.deliver)(at, result);
        }
    }
}
