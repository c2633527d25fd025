//! Memory for requests, which the connections of a node share.
//!
//! It has three parts:
//! - the common one, for the bytes of requests, until they are executed. Large requests take of it as they
//!   arrive, and not for what they announce, and leave some to small ones;
//! - the last one, for large requests that find no more room there. They hold some and need more, and would
//!   wait for each other; so this one gives all that a request will ever need, to one after the other;
//! - that for elements, until a request is answered.

use std::time::Duration;

use sq_sim::Clock;

use crate::util::budget::{Budget, MemoryPermit};

/// Requests up to this size take no memory before they have arrived, in bytes: a connection has a
/// buffer of about as many.
pub const SMALL_BYTES: usize = 64 * 1024;

/// The share of the memory that the elements of requests have: one part in so many.
const SHARE_OF_ELEMENTS: usize = 4;

/// What large requests leave to small ones: one part in so many.
const SHARE_OF_SMALL: usize = 8;

/// How often who waits for the last part looks for room in the common one.
const RETRY: Duration = Duration::from_millis(100);

/// The node's memory for requests.
#[derive(Debug)]
pub struct RequestMemory {
    common: Budget,
    /// For large requests that find no room in the common part.
    last: Budget,
    elements: Budget,
}

impl RequestMemory {
    /// `total` bytes, for requests of up to `largest` bytes.
    pub fn new(total: usize, largest: usize) -> Self {
        let elements = total / SHARE_OF_ELEMENTS;
        let last = largest.min(total / 2);
        Self {
            common: Budget::new(total - elements - last),
            last: Budget::new(last),
            elements: Budget::new(elements),
        }
    }

    /// Has a request of `length` bytes hold memory for the first `bytes` of them, waiting until there is
    /// some.
    pub async fn grow(
        &self,
        clock: &dyn Clock,
        held: &mut MemoryPermit,
        bytes: usize,
        length: usize,
    ) {
        let missing = bytes.saturating_sub(held.bytes());
        // In the last part it has taken all it needs, or all there is.
        if missing == 0 || held.is_of(&self.last) {
            return;
        }
        if length <= SMALL_BYTES {
            *held = self.common.take(length).await;
            return;
        }
        let rest = self.common.total_bytes() / SHARE_OF_SMALL;
        let mut last = std::pin::pin!(self.last.take(length));
        loop {
            if let Some(more) = self.common.try_take_leaving(missing, rest) {
                held.merge(more);
                return;
            }
            tokio::select! {
                biased;
                all = &mut last => {
                    *held = all;
                    return;
                }
                () = clock.sleep(RETRY) => {}
            }
        }
    }

    /// Takes memory for the elements of a request that has arrived. Who holds it takes no more of the node's.
    pub async fn take_for_elements(&self, bytes: usize) -> MemoryPermit {
        match bytes {
            0 => MemoryPermit::nothing(),
            _ => self.elements.take(bytes).await,
        }
    }

    /// Whether somebody waits for a part of it.
    pub fn is_wanted(&self) -> bool {
        self.parts().iter().any(|part| part.is_wanted())
    }

    const fn parts(&self) -> [&Budget; 3] {
        [&self.common, &self.last, &self.elements]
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
    fn requests_that_hold_a_part_each_get_the_rest_one_after_the_other() {
        // Were they to wait for what the others hold, none would ever arrive.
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
            while let Some(arrived) = arriving.join_next().await {
                arrived.unwrap();
            }
            let free: usize = memory.parts().iter().map(|part| part.free_bytes()).sum();
            assert_eq!(free, total);
            assert!(!memory.is_wanted());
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
            memory.grow(&clock, &mut small, 1_000, 1_000).await;
            assert_eq!(small.bytes(), 1_000);
        });
    }
}
