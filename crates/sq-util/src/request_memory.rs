//! The node-wide memory budget for requests, in three pools.
//!
//! - The common pool holds request bytes until execution. Large requests are charged as their bytes
//!   arrive, and leave a share to small ones.
//! - The reserve pool grants a large request its full size at once when the common pool is full.
//!   Otherwise partly read requests could deadlock.
//! - The element pool holds decoded elements until the response is sent.
//!
//! A large response keeps the memory of its request until it is written. Listings have pools of their own,
//! and so have the elements of fetches, which wait for records.

use std::time::Duration;

use sq_sim::Clock;

use crate::budget::{Budget, MemoryPermit};
use crate::listing_memory::ListingMemory;

/// Requests up to this size fit the connection's buffer and are charged only once complete.
pub const SMALL_BYTES: usize = 64 * 1024;

/// The element pool's share of the memory, as a divisor.
const SHARE_OF_ELEMENTS: usize = 4;

/// The size of each pool for listings, as a divisor. They come on top of the total.
const SHARE_OF_LISTINGS: usize = 4;

/// The share reserved for small requests, as a divisor.
const SHARE_OF_SMALL: usize = 8;

/// How often a request waiting for the reserve pool retries the common pool.
const RETRY: Duration = Duration::from_millis(100);

/// How many small requests, and how many large ones, wait for memory with their first part read.
const READ_AHEAD_REQUESTS: usize = 64;

/// The node's memory for requests.
#[derive(Debug)]
pub struct RequestMemory {
    common: Budget,
    /// For large requests when the common pool is full.
    reserve: Budget,
    elements: Budget,
    fetch_elements: Budget,
    listings: ListingMemory,
    small_turns: Budget,
    large_turns: Budget,
}

impl RequestMemory {
    /// `total` bytes, for requests of up to `largest` bytes.
    pub fn new(total: usize, largest: usize) -> Self {
        let elements = total / SHARE_OF_ELEMENTS;
        let reserve = largest.min(total / 2);
        Self {
            common: Budget::new(total - elements - reserve).part_of(total),
            reserve: Budget::new(reserve),
            elements: Budget::new(elements),
            fetch_elements: Budget::new(elements),
            listings: ListingMemory::new(total / SHARE_OF_LISTINGS),
            small_turns: Budget::new(READ_AHEAD_REQUESTS),
            large_turns: Budget::new(READ_AHEAD_REQUESTS),
        }
    }

    /// The same memory for one user.
    #[must_use]
    pub fn of(&self, user: &str) -> Self {
        Self {
            common: self.common.of(user),
            reserve: self.reserve.clone(),
            elements: self.elements.of(user),
            fetch_elements: self.fetch_elements.of(user),
            listings: self.listings.of(user),
            small_turns: self.small_turns.of(user),
            large_turns: self.large_turns.of(user),
        }
    }

    pub const fn listings(&self) -> &ListingMemory {
        &self.listings
    }

    /// Waits until a request's first part may be read, which no pool counts yet. The holder must not
    /// wait for its client.
    pub async fn turn(&self, length: usize) -> MemoryPermit {
        let turns = if length <= SMALL_BYTES {
            &self.small_turns
        } else {
            &self.large_turns
        };
        turns.take(1).await
    }

    /// Grows `held` to cover the first `bytes` of a request of `length` bytes, waiting if needed.
    pub async fn grow(
        &self,
        clock: &dyn Clock,
        held: &mut MemoryPermit,
        bytes: usize,
        length: usize,
    ) {
        let missing = bytes.saturating_sub(held.bytes());
        // In the reserve pool it has taken all it needs, or all there is.
        if missing == 0 || held.is_of(&self.reserve) {
            return;
        }
        if length <= SMALL_BYTES {
            *held = self.common.take(length).await;
            return;
        }
        let rest = self.common.total_bytes() / SHARE_OF_SMALL;
        let mut reserve = std::pin::pin!(self.reserve.take(length));
        loop {
            if let Some(more) = self.common.try_take_leaving(missing, rest) {
                held.merge(more);
                return;
            }
            tokio::select! {
                biased;
                all = &mut reserve => {
                    *held = all;
                    return;
                }
                () = clock.sleep(RETRY) => {}
            }
        }
    }

    /// Takes memory for decoded elements. The holder must take no further request memory.
    pub async fn take_for_elements(&self, bytes: usize) -> MemoryPermit {
        match bytes {
            0 => MemoryPermit::nothing(),
            _ => self.elements.take(bytes).await,
        }
    }

    /// Like [`take_for_elements`](Self::take_for_elements), so that idle consumers hold up no other request.
    /// The holder may still take the bytes of a small request.
    pub async fn take_for_fetch_elements(&self, bytes: usize) -> MemoryPermit {
        match bytes {
            0 => MemoryPermit::nothing(),
            _ => self.fetch_elements.take(bytes).await,
        }
    }

    /// Whether any pool has waiters.
    pub fn is_wanted(&self) -> bool {
        self.parts().iter().any(|part| part.is_wanted()) || self.fetch_elements.is_wanted()
    }

    const fn parts(&self) -> [&Budget; 3] {
        [&self.common, &self.reserve, &self.elements]
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use sq_sim::VirtualClock;

    use super::*;
    use crate::testing::block_on;

    const MIB: usize = 1 << 20;

    #[test]
    fn partly_read_requests_do_not_deadlock_on_memory() {
        // They would deadlock if each waited for the memory that the others hold.
        block_on(async {
            let memory = Arc::new(RequestMemory::new(16 * MIB, 4 * MIB));
            let total: usize = memory.parts().iter().map(|part| part.total_bytes()).sum();
            assert_eq!(total, 16 * MIB);
            let mut arriving = tokio::task::JoinSet::new();
            for _ in 0..50 {
                let memory = Arc::clone(&memory);
                let clock = VirtualClock::new();
                arriving.spawn(async move {
                    let mut held = MemoryPermit::nothing();
                    for arrived in 1..=4 {
                        memory.grow(&clock, &mut held, arrived * MIB, 4 * MIB).await;
                        assert!(held.bytes() >= arrived * MIB);
                        tokio::task::yield_now().await;
                    }
                });
            }
            for _ in 0..10_000 {
                tokio::task::yield_now().await;
                while let Some(arrived) = arriving.try_join_next() {
                    arrived.unwrap();
                }
            }
            assert!(arriving.is_empty(), "the requests deadlock");
            let free: usize = memory.parts().iter().map(|part| part.free_bytes()).sum();
            assert_eq!(free, total);
            assert!(!memory.is_wanted());
        });
    }

    #[test]
    fn an_ordinary_large_request_waits_for_no_other_user() {
        block_on(async {
            // The pool of a broker with 512 MiB.
            let (memory, clock) = (RequestMemory::new(22 * MIB, 100 * MIB), VirtualClock::new());
            let [slow, other] = ["slow", "other"].map(|user| memory.of(user));
            let _held = [&slow.common, &slow.reserve].map(|part| part.try_take(usize::MAX));
            let mut held = MemoryPermit::nothing();
            for arrived in [MIB / 4, MIB] {
                let growing = other.grow(&clock, &mut held, arrived, MIB);
                assert!(sq_sim::poll_n_then_drop(growing, 1).await.is_some());
            }
            assert_eq!(held.bytes(), MIB);
        });
    }

    #[test]
    fn a_small_request_waits_for_no_large_one() {
        block_on(async {
            let clock = VirtualClock::new();
            let memory = RequestMemory::new(16 * MIB, 4 * MIB);
            let mut large = Vec::new();
            loop {
                let mut held = MemoryPermit::nothing();
                tokio::select! {
                    biased;
                    () = memory.grow(&clock, &mut held, MIB, 4 * MIB) => {}
                    () = std::future::ready(()) => break,
                }
                large.push(held);
            }
            assert!(large.len() > 4);
            let mut small = MemoryPermit::nothing();
            let grown =
                sq_sim::poll_n_then_drop(memory.grow(&clock, &mut small, 1_000, 1_000), 1).await;
            assert!(grown.is_some(), "the small request waits");
            assert_eq!(small.bytes(), 1_000);
        });
    }
}
