//! Decides when a network thread writes and syncs a batch itself.
//!
//! The round trip to an append thread costs as much as a sync on a fast disk, but a syncing worker
//! serves no sockets. So only a lone, non-pipelining producer is flushed inline, and a watchdog
//! thread wakes another worker to poll the sockets when a sync is slow.

use std::io;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::SeqCst};
use std::sync::{Arc, OnceLock};
use std::thread::{self, Thread};
use std::time::Duration;

use parking_lot::Mutex;
use sq_sim::Instant;
use tokio::runtime::Handle;

/// Producers that send within this time of each other count as concurrent.
const CONCURRENT_WITHIN: Duration = Duration::from_micros(250);

/// The watchdog's polling interval.
const POLL_INTERVAL: Duration = Duration::from_millis(2);

/// The watchdog parks after this many polls without activity.
const IDLE_POLLS: u32 = 50;

/// Decides where batches are written and synced.
#[derive(Debug, Default)]
pub struct InlineFlushPolicy(InlineFlushHandle);

/// A policy's permits, for a task that cannot borrow the policy.
#[derive(Clone, Debug, Default)]
pub struct InlineFlushHandle(Option<Arc<Shared>>);

#[derive(Debug, Default)]
struct Shared {
    /// Who sent the last batch, and when.
    last: Mutex<Option<(SocketAddr, Instant)>>,
    /// Counts permit acquisitions and releases: odd while the permit is held.
    turns: AtomicU64,
    watchdog: OnceLock<Thread>,
    is_parked: AtomicBool,
    is_stopped: AtomicBool,
}

/// Permission to flush inline, released on drop.
#[derive(Debug)]
pub struct InlineFlushPermit<'a>(&'a Shared);

impl InlineFlushPolicy {
    /// Disables inline flushes.
    pub fn never() -> Self {
        Self::default()
    }

    /// Starts the watchdog. Inline flushes stay disabled if `runtime` has a single worker.
    ///
    /// # Errors
    /// The thread cannot be spawned.
    pub fn start(runtime: &Handle) -> io::Result<Self> {
        if runtime.metrics().num_workers() < 2 {
            return Ok(Self::never());
        }
        let shared = Arc::<Shared>::default();
        let (runtime, watchdog) = (runtime.clone(), Arc::clone(&shared));
        thread::Builder::new()
            .name("sq-watchdog".to_owned())
            .spawn(move || watchdog.watch(&runtime))?;
        Ok(Self(InlineFlushHandle(Some(shared))))
    }

    /// Records a batch from `client`. Grants a permit if no other producer is active and the client
    /// `waits` for each response.
    pub fn try_acquire(
        &self,
        client: SocketAddr,
        now: Instant,
        waits: bool,
    ) -> Option<InlineFlushPermit<'_>> {
        self.0.try_acquire(client, now, waits)
    }

    pub fn handle(&self) -> InlineFlushHandle {
        self.0.clone()
    }
}

impl InlineFlushHandle {
    /// See [`InlineFlushPolicy::try_acquire`].
    pub fn try_acquire(
        &self,
        client: SocketAddr,
        now: Instant,
        waits: bool,
    ) -> Option<InlineFlushPermit<'_>> {
        let shared = self.0.as_deref()?;
        let mut last = shared.last.lock();
        let is_alone = last.replace((client, now)).is_none_or(|(other, at)| {
            other == client || now.saturating_duration_since(at) > CONCURRENT_WITHIN
        });
        drop(last);
        (waits && is_alone).then(|| shared.try_acquire()).flatten()
    }
}

impl Drop for InlineFlushPolicy {
    fn drop(&mut self) {
        if let InlineFlushHandle(Some(shared)) = &self.0 {
            shared.is_stopped.store(true, SeqCst);
            shared.wake();
        }
    }
}

impl Shared {
    /// There is one permit, so that at least one worker stays free.
    fn try_acquire(&self) -> Option<InlineFlushPermit<'_>> {
        let turns = self.turns.load(SeqCst);
        let is_free = turns.is_multiple_of(2)
            && self
                .turns
                .compare_exchange(turns, turns + 1, SeqCst, SeqCst)
                .is_ok();
        if is_free && self.is_parked.load(SeqCst) {
            self.wake();
        }
        // Created lazily, because dropping a permit releases it.
        is_free.then(|| InlineFlushPermit(self))
    }

    fn wake(&self) {
        if let Some(watchdog) = self.watchdog.get() {
            watchdog.unpark();
        }
    }

    /// Wakes an idle worker when the permit has been held for two polls.
    fn watch(&self, runtime: &Handle) {
        let _ = self.watchdog.set(thread::current());
        let (mut seen, mut looks) = (0, 0);
        while !self.is_stopped.load(SeqCst) {
            let turns = self.turns.load(SeqCst);
            looks = if turns == seen { looks + 1 } else { 0 };
            seen = turns;
            let is_under_way = !turns.is_multiple_of(2);
            if is_under_way && looks == 1 {
                // After running this empty task, the worker parks and polls the sockets if no other does.
                drop(runtime.spawn(sq_sim::task::boxed(async {})));
            }
            if looks < IDLE_POLLS {
                thread::park_timeout(POLL_INTERVAL);
                continue;
            }
            self.is_parked.store(true, SeqCst);
            // A permit taken before the flag was set did not unpark this thread.
            if self.turns.load(SeqCst) == seen && !self.is_stopped.load(SeqCst) {
                thread::park();
            }
            self.is_parked.store(false, SeqCst);
            looks = 0;
        }
    }
}

impl Drop for InlineFlushPermit<'_> {
    fn drop(&mut self) {
        self.0.turns.fetch_add(1, SeqCst);
    }
}

#[cfg(test)]
mod tests {
    use std::io::{Read, Write};
    use std::net::{TcpListener, TcpStream};
    use std::sync::mpsc;

    use sq_sim::{Clock, VirtualClock};
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::runtime::{Builder, Runtime};

    use super::*;

    fn workers(count: usize) -> Runtime {
        let mut runtime = Builder::new_multi_thread();
        runtime.worker_threads(count).enable_io().build().unwrap()
    }

    fn client(port: u16) -> SocketAddr {
        ([127, 0, 0, 1], port).into()
    }

    #[test]
    fn a_permit_needs_a_lone_waiting_client_and_a_spare_worker() {
        let runtime = workers(2);
        let in_place = InlineFlushPolicy::start(runtime.handle()).unwrap();
        let clock = VirtualClock::new();
        let leave = |port, waits| in_place.try_acquire(client(port), clock.now(), waits);
        assert!(leave(1, false).is_none());
        let first = leave(1, true);
        assert!(first.is_some());
        assert!(leave(1, true).is_none(), "another worker is to be free");
        drop(first);
        assert!(leave(1, true).is_some());
        assert!(leave(2, true).is_none());
        assert!(leave(1, true).is_none());
        clock.advance(2 * CONCURRENT_WITHIN);
        assert!(leave(2, true).is_some());

        let one = InlineFlushPolicy::start(workers(1).handle()).unwrap();
        assert!(one.try_acquire(client(1), clock.now(), true).is_none());
    }

    /// Regression: when the worker polling the sockets flushed inline, no other took over, so a
    /// hung disk stalled every client.
    #[test]
    fn a_slow_inline_flush_does_not_block_other_connections() {
        let runtime = workers(2);
        let in_place = Arc::new(InlineFlushPolicy::start(runtime.handle()).unwrap());
        let clock = VirtualClock::new();
        let connect = || {
            let listener = TcpListener::bind("127.0.0.1:0").unwrap();
            let client = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
            let (server, _) = listener.accept().unwrap();
            server.set_nonblocking(true).unwrap();
            let _runtime = runtime.enter();
            (client, tokio::net::TcpStream::from_std(server).unwrap())
        };
        for _ in 0..20 {
            let (mut syncs, mut first) = connect();
            let (mut other, mut second) = connect();
            let (began, is_syncing) = mpsc::channel();
            let (go_on, hangs) = mpsc::channel::<()>();
            let (in_place, now) = (Arc::clone(&in_place), clock.now());
            let syncing = runtime.spawn(async move {
                first.read_u8().await.unwrap();
                let _leave = in_place.try_acquire(client(1), now, true).unwrap();
                began.send(()).unwrap();
                hangs.recv().unwrap();
            });
            runtime.spawn(async move {
                let byte = second.read_u8().await.unwrap();
                second.write_u8(byte).await.unwrap();
            });
            syncs.write_all(b"a").unwrap();
            is_syncing.recv().unwrap();
            other.write_all(b"b").unwrap();
            other
                .set_read_timeout(Some(Duration::from_secs(20)))
                .unwrap();
            let answered = other.read(&mut [0]);
            go_on.send(()).unwrap();
            assert_eq!(answered.unwrap(), 1);
            runtime.block_on(syncing).unwrap();
        }
    }
}
