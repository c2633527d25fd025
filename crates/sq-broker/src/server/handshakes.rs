//! Keeps a burst of TLS handshakes from delaying heartbeats and requests.
//!
//! 1. A handshake is admitted once its client has sent something, and its time limit starts then.
//!    Otherwise all would advance together, and time out together. Addresses take turns at admission.
//! 2. It needs a turn for each step of its computation, and holds none while it waits for its client.
//!    So only a few steps are ever ahead of other work in the runtime's queue.

use std::net::IpAddr;
use std::pin::pin;
use std::time::Duration;

use sq_security::lanes::Lanes;
use sq_sim::Clock;
use sq_sim::task::timeout;
use tokio::sync::Semaphore;

use crate::turns::in_turns;

const ADMITTED: usize = 256;
/// After this long, a handshake with a slow client goes on without keeping another out.
const ADMITTED_FOR: Duration = Duration::from_millis(500);
/// A step takes up to about a millisecond, with an RSA key.
const TURNS: usize = 16;

#[derive(Debug)]
pub(super) struct Handshakes {
    addresses: Lanes,
    admitted: Semaphore,
    turns: Semaphore,
}

impl Default for Handshakes {
    fn default() -> Self {
        Self {
            addresses: Lanes::new(ADMITTED),
            admitted: Semaphore::new(ADMITTED),
            turns: Semaphore::new(TURNS),
        }
    }
}

impl Handshakes {
    pub(super) async fn run<T>(
        &self,
        clock: &dyn Clock,
        address: IpAddr,
        handshake: impl Future<Output = T>,
    ) -> T {
        let lane = self.addresses.enter(address).await;
        let admitted = self.admitted.acquire().await;
        // Nothing more is admitted while the broker is behind.
        drop(self.turns.acquire().await);
        let mut running = Box::pin(self.in_turns(handshake));
        if let Some(output) = timeout(clock, ADMITTED_FOR, &mut running).await {
            return output;
        }
        drop((admitted, lane));
        running.await
    }

    async fn in_turns<T>(&self, handshake: impl Future<Output = T>) -> T {
        let take_turn = || async {
            let turn = self.turns.acquire().await;
            sq_sim::rounds::yield_now().await;
            turn
        };
        in_turns(take_turn, pin!(handshake)).await.0
    }
}

#[tokio::test(start_paused = true)]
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
            handshakes
                .run(&sq_sim::SystemClock, [10, 0, 0, 1].into(), handshake)
                .await
        });
    }
    let counted = steps.clone();
    let heartbeat = tokio::spawn(async move { counted.available_permits() });
    assert!(heartbeat.await.unwrap() <= TURNS);
    sq_sim::SystemClock.sleep(ADMITTED_FOR / 2).await;
    assert_eq!(steps.available_permits(), ADMITTED);
    // Slow clients keep nobody out.
    drop(steps.acquire_many(1_000).await);
    clients.add_permits(1);
    assert_eq!(tasks.join_all().await, [true; 1_000]);
}

#[tokio::test(start_paused = true)]
async fn a_flood_does_not_delay_another_address() {
    let (handshakes, clock) = (
        std::sync::Arc::new(Handshakes::default()),
        &sq_sim::SystemClock,
    );
    let mut flood = tokio::task::JoinSet::new();
    for _ in 0..10 * ADMITTED {
        let (handshakes, stalled) = (handshakes.clone(), std::future::pending::<()>());
        flood.spawn(async move { handshakes.run(clock, [10, 0, 0, 1].into(), stalled).await });
    }
    clock.sleep(ADMITTED_FOR / 2).await;
    let other = handshakes.run(clock, [10, 0, 0, 2].into(), async {});
    assert_eq!(timeout(clock, ADMITTED_FOR, other).await, Some(()));
}
