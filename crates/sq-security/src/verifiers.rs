//! Runs the costly checks of logins off the runtime's threads, a few at a time.
//!
//! Addresses take turns, and so do the user names of one address. A client that retries a wrong
//! password on thousands of connections therefore delays another login by only a few checks.

use std::net::IpAddr;
use std::sync::Arc;

use tokio::sync::Semaphore;

use super::lanes::Lanes;

/// Bounds the CPU time that unauthenticated clients can use.
const CONCURRENT_CHECKS: usize = 2;

/// An address, and the user name that it claims.
pub(super) type Claimant<'a> = (IpAddr, &'a str);

#[derive(Debug)]
pub(super) struct Verifiers {
    /// By password, so that clients with a user's old one do not queue ahead of those with the new one.
    pub(super) attempts: Lanes,
    names: Lanes,
    addresses: Lanes,
    running: Arc<Semaphore>,
}

impl Default for Verifiers {
    fn default() -> Self {
        Self {
            attempts: Lanes::new(CONCURRENT_CHECKS),
            names: Lanes::new(CONCURRENT_CHECKS),
            addresses: Lanes::new(CONCURRENT_CHECKS),
            running: Arc::new(Semaphore::new(CONCURRENT_CHECKS)),
        }
    }
}

impl Verifiers {
    /// `None` if the runtime is stopping.
    pub(super) async fn run<T: Send + 'static>(
        &self,
        (address, name): Claimant<'_>,
        check: impl FnOnce() -> T + Send + 'static,
    ) -> Option<T> {
        let _name = self.names.enter((address, name)).await;
        let _address = self.addresses.enter(address).await;
        let permit = Arc::clone(&self.running).acquire_owned().await.ok()?;
        let job = tokio::task::spawn_blocking(move || {
            // Held by the job, which outlives a client that disconnects.
            let _permit = permit;
            check()
        });
        job.await.ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_flood_is_ahead_of_another_client_by_only_a_few_checks() {
        for (other_address, varies_names) in [(1, false), (2, true)] {
            let verifiers = Arc::new(Verifiers::default());
            // With one check at a time, they run in the order of the queue.
            verifiers.running.forget_permits(CONCURRENT_CHECKS);
            let flood = (0..100).map(|n| (1, (n * u8::from(varies_names)).to_string()));
            let order = Arc::new(parking_lot::Mutex::new(Vec::new()));
            let mut tasks = tokio::task::JoinSet::new();
            for (address, name) in flood.chain([(other_address, "good".to_owned())]) {
                let (verifiers, order) = (Arc::clone(&verifiers), Arc::clone(&order));
                tasks.spawn(async move {
                    let is_good = name == "good";
                    let claimant = ([10, 0, 0, address].into(), &*name);
                    let check = move || order.lock().push(is_good);
                    verifiers.run(claimant, check).await
                });
                sq_sim::rounds::yield_now().await;
            }
            verifiers.running.add_permits(1);
            tasks.join_all().await;
            let place = order.lock().iter().position(|is_good| *is_good);
            assert_eq!(place, Some(CONCURRENT_CHECKS));
        }
    }
}
