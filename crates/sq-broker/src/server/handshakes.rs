//! Keeps a burst of TLS handshakes from delaying heartbeats and requests.
//!
//! A handshake needs a turn for each step of its computation, and holds none while it waits for its
//! client. So only a few steps are ever ahead of other work in the runtime's queue.

use std::future::poll_fn;
use std::pin::pin;
use std::task::Poll;

use tokio::sync::Semaphore;

/// A step takes up to about a millisecond, with an RSA key.
const TURNS: usize = 16;

#[derive(Debug)]
pub(super) struct Handshakes(Semaphore);

impl Default for Handshakes {
    fn default() -> Self {
        Self(Semaphore::new(TURNS))
    }
}

impl Handshakes {
    /// Waits for the steps that are in line now.
    pub(super) async fn wait(&self) {
        drop(self.0.acquire().await);
    }

    pub(super) async fn run<T>(&self, handshake: impl Future<Output = T>) -> T {
        let mut handshake = pin!(handshake);
        loop {
            let mut turn = Some(self.0.acquire().await);
            tokio::task::yield_now().await;
            let step = poll_fn(|context| match turn.take() {
                Some(_turn) => handshake.as_mut().poll(context).map(Some),
                // The handshake was woken, and needs another turn.
                None => Poll::Ready(None),
            });
            if let Some(output) = step.await {
                return output;
            }
        }
    }
}

#[tokio::test]
async fn handshakes_take_turns() {
    use std::sync::Arc;

    let (handshakes, steps) = (Arc::new(Handshakes::default()), Arc::new(Semaphore::new(0)));
    let (clients, mut tasks) = (Arc::new(Semaphore::new(0)), tokio::task::JoinSet::new());
    for _ in 0..1_000 {
        let (handshakes, steps, clients) = (handshakes.clone(), steps.clone(), clients.clone());
        tasks.spawn(async move {
            let handshake = async {
                steps.add_permits(1);
                clients.acquire().await.is_ok()
            };
            handshakes.run(handshake).await
        });
    }
    let counted = steps.clone();
    let heartbeat = tokio::spawn(async move { counted.available_permits() });
    assert!(heartbeat.await.unwrap() <= TURNS);
    // Clients that are silent hold no turn.
    drop(steps.acquire_many(1_000).await);
    clients.add_permits(1);
    assert_eq!(tasks.join_all().await, [true; 1_000]);
}
