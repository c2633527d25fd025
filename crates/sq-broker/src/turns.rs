//! Lets costly work wait in a queue of its own, so that little of it is ahead of other tasks.

use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::task::Poll;

use tokio::sync::Semaphore;

/// How many costly responses are built before the other ready tasks have run.
pub(crate) const LISTING_TURNS: usize = 4;
/// About the metadata of 400 partitions.
const COSTLY_BYTES: usize = 16 << 10;

/// Keeps a burst of listings from delaying appends and replication.
#[derive(Clone, Debug)]
pub(crate) struct ListingTurns(Arc<Semaphore>);

impl Default for ListingTurns {
    fn default() -> Self {
        Self(Arc::new(Semaphore::new(LISTING_TURNS)))
    }
}

impl ListingTurns {
    /// The cost is known only afterwards, so a costly response delays the next ones, and not itself.
    pub(crate) async fn build<T>(
        self,
        response: Pin<&mut impl Future<Output = T>>,
        bytes: fn(&T) -> usize,
    ) -> T {
        let (response, turn) = in_turns(|| Arc::clone(&self.0).acquire_owned(), response).await;
        if bytes(&response) > COSTLY_BYTES {
            sq_sim::task::spawn(async move {
                tokio::task::yield_now().await;
                drop(turn);
            });
        }
        response
    }
}

/// Polls `work` only with a turn, and holds none while it waits. Returns its output and the last turn.
pub(crate) async fn in_turns<T, Take: Future>(
    take_turn: impl Fn() -> Take,
    mut work: Pin<&mut impl Future<Output = T>>,
) -> (T, Take::Output) {
    loop {
        let mut turn = Some(take_turn().await);
        let step = poll_fn(|context| match turn.take() {
            Some(turn) => work.as_mut().poll(context).map(|done| Some((done, turn))),
            // The work was woken, and needs another turn.
            None => Poll::Ready(None),
        });
        if let Some(finished) = step.await {
            return finished;
        }
    }
}
