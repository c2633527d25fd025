//! Which batches are written and synced by the thread that read them.
//!
//! To hand a batch to an append thread, and to go on when it has synced, takes as long as a fast disk's sync. But a
//! worker of the runtime that syncs serves nobody else meanwhile, and where it was the one that waited for the sockets,
//! nobody does. So it syncs only what comes alone: from a client that waits for each answer, at a time when no other
//! sends batches. A thread looks every few milliseconds whether a sync takes long, and has another worker wait for the
//! sockets then.

use std::io;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::SeqCst};
use std::sync::{Arc, Mutex, OnceLock, PoisonError};
use std::thread::{self, Thread};
use std::time::Duration;

use sq_sim::Instant;
use tokio::runtime::Handle;

/// Two clients that send batches within this time are not alone: some syncs of a fast disk.
const APART: Duration = Duration::from_micros(250);

/// How often it is looked whether a sync takes long.
const LOOK: Duration = Duration::from_millis(2);

/// After so many looks at which nothing was new there is none until there is something.
const IDLE_LOOKS: u32 = 50;

/// Decides where batches are written and synced.
#[derive(Debug, Default)]
pub struct InlineFlushPolicy(Option<Arc<Shared>>);

#[derive(Debug, Default)]
struct Shared {
    /// Who sent the last batch, and when.
    last: Mutex<Option<(SocketAddr, Instant)>>,
    /// How often leave was taken or given back: odd while somebody has it.
    turns: AtomicU64,
    /// The thread that looks, once it runs, and whether it has stopped until it is woken.
    watchdog: OnceLock<Thread>,
    rests: AtomicBool,
    is_over: AtomicBool,
}

/// Leave to write and sync in place, until it is dropped.
#[derive(Debug)]
pub struct InlineFlushPermit<'a>(&'a Shared);

impl InlineFlushPolicy {
    /// Nothing is written in place.
    pub fn never() -> Self {
        Self::default()
    }

    /// For the workers of `runtime`. Where there is only one, nothing is written in place.
    ///
    /// # Errors
    /// The system starts no more threads.
    pub fn start(runtime: &Handle) -> io::Result<Self> {
        if runtime.metrics().num_workers() < 2 {
            return Ok(Self::never());
        }
        let shared = Arc::<Shared>::default();
        let (runtime, watchdog) = (runtime.clone(), Arc::clone(&shared));
        thread::Builder::new()
            .name("sq-look".to_owned())
            .spawn(move || watchdog.look(&runtime))?;
        Ok(Self(Some(shared)))
    }

    /// Takes in that a batch of `client` came at `now`. Leave to write it in place, if it came alone; `waits` says
    /// whether the client waits for each answer before it sends more.
    pub fn leave(
        &self,
        client: SocketAddr,
        now: Instant,
        waits: bool,
    ) -> Option<InlineFlushPermit<'_>> {
        let shared = self.0.as_deref()?;
        let mut last = shared.last.lock().unwrap_or_else(PoisonError::into_inner);
        let is_alone = last
            .replace((client, now))
            .is_none_or(|(other, at)| other == client || now.saturating_duration_since(at) > APART);
        drop(last);
        (waits && is_alone).then(|| shared.leave()).flatten()
    }
}

impl Drop for InlineFlushPolicy {
    fn drop(&mut self) {
        if let Some(shared) = &self.0 {
            shared.is_over.store(true, SeqCst);
            shared.wake();
        }
    }
}

impl Shared {
    /// Leave, unless somebody has it: one worker at least is to be free.
    fn leave(&self) -> Option<InlineFlushPermit<'_>> {
        let turns = self.turns.load(SeqCst);
        let is_free = turns.is_multiple_of(2)
            && self
                .turns
                .compare_exchange(turns, turns + 1, SeqCst, SeqCst)
                .is_ok();
        if is_free && self.rests.load(SeqCst) {
            self.wake();
        }
        // Made only then: one that is dropped gives leave back.
        is_free.then(|| InlineFlushPermit(self))
    }

    fn wake(&self) {
        if let Some(watchdog) = self.watchdog.get() {
            watchdog.unpark();
        }
    }

    /// Has a worker that has nothing to do wait for the sockets, where another has had leave for two looks.
    fn look(&self, runtime: &Handle) {
        let _ = self.watchdog.set(thread::current());
        let (mut seen, mut looks) = (0, 0);
        while !self.is_over.load(SeqCst) {
            let turns = self.turns.load(SeqCst);
            looks = if turns == seen { looks + 1 } else { 0 };
            seen = turns;
            let is_under_way = !turns.is_multiple_of(2);
            if is_under_way && looks == 1 {
                // A worker that has done this waits for news, and for that of the sockets if nobody else does.
                drop(runtime.spawn(async {}));
            }
            if looks < IDLE_LOOKS {
                thread::park_timeout(LOOK);
                continue;
            }
            self.rests.store(true, SeqCst);
            // Whoever took leave before that did not wake anybody.
            if self.turns.load(SeqCst) == seen && !self.is_over.load(SeqCst) {
                thread::park();
            }
            self.rests.store(false, SeqCst);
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
    fn leave_is_for_one_that_waits_and_comes_alone() {
        let runtime = workers(2);
        let in_place = InlineFlushPolicy::start(runtime.handle()).unwrap();
        let clock = VirtualClock::new();
        let leave = |port, waits| in_place.leave(client(port), clock.now(), waits);
        assert!(leave(1, false).is_none());
        let first = leave(1, true);
        assert!(first.is_some());
        assert!(leave(1, true).is_none(), "another worker is to be free");
        drop(first);
        assert!(leave(1, true).is_some());
        assert!(leave(2, true).is_none());
        assert!(leave(1, true).is_none());
        clock.advance(2 * APART);
        assert!(leave(2, true).is_some());

        let one = InlineFlushPolicy::start(workers(1).handle()).unwrap();
        assert!(one.leave(client(1), clock.now(), true).is_none());
    }

    /// While the worker synced that had waited for the sockets, nobody did: a disk that hung took every client with it.
    #[test]
    fn while_a_sync_takes_long_another_worker_waits_for_the_sockets() {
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
                let _leave = in_place.leave(client(1), now, true).unwrap();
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
