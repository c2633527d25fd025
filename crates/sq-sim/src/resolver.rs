//! Resolves host names in the background, so that a slow or silent name server breaks no connection.
//!
//! 1. A **caller** starts a **lookup**, unless one is running for that name. The lookup has its own
//!    thread and outlives the caller's timeout, so a retry finds its result.
//! 2. If the name has resolved before, the caller waits only briefly, and then uses the last good
//!    addresses. With a healthy name server it therefore gets the current ones.
//! 3. While a connection attempt hangs, the caller keeps resolving, and also tries any new address.

#[cfg(test)]
mod tests;

use std::net::{IpAddr, SocketAddr, ToSocketAddrs};
use std::sync::{Arc, LazyLock};
use std::time::Duration;
use std::{fmt, io, thread};

use lru::LruCache;
use parking_lot::Mutex;
use tokio::sync::watch;

use crate::task::timeout;
use crate::{Clock, Instant, SystemClock};

/// A lookup that takes this long is logged. No caller that has an address waits longer.
const SLOW_LOOKUP: Duration = Duration::from_secs(1);
/// The wait of a caller whose addresses were looked up within [`RECENT`]. A failover includes it.
const SHORT_WAIT: Duration = Duration::from_millis(100);
const RECENT: Duration = Duration::from_secs(30);
/// The least time between two lookups of a name.
const MIN_INTERVAL: Duration = Duration::from_millis(100);
/// Addresses are dropped once their name has failed for this long, since another host may get them.
const MAX_FAILING: Duration = Duration::from_hours(24);
const WARNING_INTERVAL: Duration = Duration::from_mins(1);
const MAX_NAMES: usize = 4096;

static SYSTEM: LazyLock<Resolver> =
    LazyLock::new(|| Resolver::new(Arc::new(SystemClock), look_up_on_thread));

/// A cache of host names.
pub struct Resolver {
    clock: Arc<dyn Clock>,
    start: Box<dyn Fn(Lookup) + Send + Sync>,
    names: Mutex<LruCache<String, watch::Sender<Name>>>,
}

impl fmt::Debug for Resolver {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Resolver").finish_non_exhaustive()
    }
}

impl Resolver {
    /// How long to wait for a name's first address. The C library gives a silent server 5 seconds, and
    /// asks up to three.
    pub const FIRST_LOOKUP_TIMEOUT: Duration = Duration::from_secs(12);

    /// The process's resolver, which asks the C library.
    pub fn system() -> &'static Self {
        &SYSTEM
    }

    /// `start` must not block, and must see to it that the lookup is finished.
    pub fn new(clock: Arc<dyn Clock>, start: impl Fn(Lookup) + Send + Sync + 'static) -> Self {
        Self {
            clock,
            start: Box::new(start),
            names: Mutex::new(LruCache::unbounded()),
        }
    }

    /// The addresses of a host, with port 0. The caller applies a timeout.
    ///
    /// # Errors
    /// The lookup failed, and there is no earlier address.
    pub async fn resolve(&self, host: &str) -> io::Result<Vec<SocketAddr>> {
        if let Ok(ip) = host.parse::<IpAddr>() {
            return Ok(vec![SocketAddr::new(ip, 0)]);
        }
        let mut name = self.refresh(host);
        let limit = name.borrow().wait_limit(self.clock.now());
        let finished = async {
            let _ = name.wait_for(|name| name.running_since.is_none()).await;
        };
        match limit {
            None => finished.await,
            Some(Duration::ZERO) => drop(finished),
            Some(limit) => timeout(&*self.clock, limit, finished)
                .await
                .unwrap_or_default(),
        }
        let name = name.borrow();
        match &name.failure {
            Some(failure) if name.addresses.is_empty() => {
                Err(io::Error::new(failure.kind, failure.cause.clone()))
            }
            _ => Ok(name.addresses.clone()),
        }
    }

    /// Waits until `host:port` has an address, so that the lookup does not use up a connection's timeout.
    ///
    /// # Errors
    /// It has none within `limit`.
    pub async fn prepare(&self, address: &str, limit: Duration) -> io::Result<()> {
        let (host, _) = split(address)?;
        match timeout(&*self.clock, limit, self.resolve(host)).await {
            Some(resolved) => resolved.map(drop),
            None => Err(io::Error::new(
                io::ErrorKind::TimedOut,
                format!("the host name did not resolve within {limit:?}; check the name servers"),
            )),
        }
    }

    /// Why the last lookup for `host:port` failed, even if an earlier address is still in use.
    pub fn failure(&self, address: &str) -> Option<String> {
        let (host, _) = split(address).ok()?;
        let name = self.names.lock().peek(host)?.clone();
        let failure = name.borrow().failure.clone()?;
        Some(failure.cause)
    }

    /// Whether a lookup has promptly found no such host. A slow failure may be a silent name server.
    #[doc(hidden)]
    pub fn is_unknown_host(error: &io::Error) -> bool {
        // The standard library has no error kind for it.
        error.kind() != io::ErrorKind::TimedOut
            && error
                .to_string()
                .starts_with("failed to lookup address information")
    }

    /// Connects to `host:port` with `open`. The caller applies a timeout.
    ///
    /// # Errors
    /// The name has no address, or `open` failed.
    pub async fn connect<T, F: Future<Output = io::Result<T>>>(
        &self,
        address: &str,
        open: impl Fn(Vec<SocketAddr>) -> F,
    ) -> io::Result<T> {
        if let Ok(literal) = address.parse() {
            return open(vec![literal]).await;
        }
        let (host, port) = split(address)?;
        let open = |mut addresses: Vec<SocketAddr>| {
            for address in &mut addresses {
                address.set_port(port);
            }
            open(addresses)
        };
        let known = self.resolve(host).await?;
        // The address of a deleted pod or machine does not even refuse connections.
        let moved = async {
            loop {
                self.clock.sleep(2 * MIN_INTERVAL).await;
                let mut new = self.resolve(host).await.unwrap_or_default();
                new.retain(|address| !known.contains(address));
                if !new.is_empty()
                    && let Ok(opened) = open(new).await
                {
                    return opened;
                }
            }
        };
        tokio::select! {
            biased;
            opened = open(known.clone()) => opened,
            opened = moved => Ok(opened),
        }
    }

    /// Starts a lookup if one is due.
    fn refresh(&self, host: &str) -> watch::Receiver<Name> {
        let name = {
            let mut names = self.names.lock();
            if names.len() > MAX_NAMES {
                names.pop_lru();
            }
            names.get_or_insert_ref(host, Default::default).clone()
        };
        let changes = name.subscribe();
        if name.send_if_modified(|name| name.begin(self.clock.now())) {
            (self.start)(Lookup {
                host: host.to_owned(),
                name,
                clock: Arc::clone(&self.clock),
            });
        }
        changes
    }
}

fn split(address: &str) -> io::Result<(&str, u16)> {
    let parts = address.rsplit_once(':');
    parts
        .and_then(|(host, port)| Some((host.trim_matches(['[', ']']), port.parse().ok()?)))
        .ok_or_else(|| io::Error::new(io::ErrorKind::InvalidInput, "invalid socket address"))
}

/// Not on the runtime's blocking pool, where it would delay file I/O and the process's exit.
fn look_up_on_thread(lookup: Lookup) {
    let running = lookup.clone();
    let thread = thread::Builder::new().name("sq-resolve".to_owned());
    let started = thread.spawn(move || {
        let found = (running.host.as_str(), 0).to_socket_addrs();
        running.finish(found.map(Iterator::collect));
    });
    if let Err(error) = started {
        lookup.finish(Err(error));
    }
}

/// A running lookup.
#[derive(Clone, Debug)]
pub struct Lookup {
    /// The name to resolve.
    pub host: String,
    name: watch::Sender<Name>,
    clock: Arc<dyn Clock>,
}

impl Lookup {
    /// Stores the result, and wakes the callers.
    pub fn finish(self, found: io::Result<Vec<SocketAddr>>) {
        let mut warning = None;
        self.name
            .send_modify(|name| warning = name.finish(found, self.clock.now()));
        if let Some(cause) = warning {
            let name = self.name.borrow();
            let addresses: Vec<_> = name.addresses.iter().map(SocketAddr::ip).collect();
            drop(name);
            tracing::warn!(
                host = ?self.host, cause, ?addresses,
                "a name lookup was slow or failed; using the last known addresses. Check the name and the name servers"
            );
        }
    }
}

/// What is known about one name.
#[derive(Debug, Default)]
struct Name {
    /// From the last lookup that succeeded.
    addresses: Vec<SocketAddr>,
    failure: Option<Failure>,
    running_since: Option<Instant>,
    finished_at: Option<Instant>,
    warned_at: Option<Instant>,
}

/// Since when lookups have failed, and why the last one did.
#[derive(Clone, Debug)]
struct Failure {
    since: Instant,
    kind: io::ErrorKind,
    cause: String,
}

impl Name {
    /// Returns whether the caller must start a lookup.
    fn begin(&mut self, now: Instant) -> bool {
        let is_due = self.running_since.is_none()
            && self.finished_at.is_none_or(|at| now - at >= MIN_INTERVAL);
        if is_due {
            self.running_since = Some(now);
        }
        is_due
    }

    /// How much longer to wait for the lookup. `None` without an address to fall back on.
    fn wait_limit(&self, now: Instant) -> Option<Duration> {
        let is_recent = self.finished_at.is_some_and(|at| now - at < RECENT);
        let wait = if is_recent { SHORT_WAIT } else { SLOW_LOOKUP };
        let deadline = self.running_since.map_or(now, |since| since + wait);
        (!self.addresses.is_empty()).then(|| deadline.saturating_duration_since(now))
    }

    /// Returns the cause of a warning, if one is due.
    fn finish(&mut self, found: io::Result<Vec<SocketAddr>>, now: Instant) -> Option<String> {
        let took = now - self.running_since.take().unwrap_or(now);
        let is_slow = took >= SLOW_LOOKUP;
        self.finished_at = Some(now);
        let failing_since = self.failure.take().map_or(now, |failure| failure.since);
        let warning = match found {
            Ok(addresses) => {
                self.addresses = addresses;
                is_slow.then(|| format!("the lookup took {took:.1?}"))
            }
            Err(error) => {
                let (kind, cause) = if is_slow {
                    (
                        io::ErrorKind::TimedOut,
                        format!("the lookup failed after {took:.1?}: {error}"),
                    )
                } else {
                    (io::ErrorKind::Other, error.to_string())
                };
                if now - failing_since >= MAX_FAILING {
                    self.addresses.clear();
                }
                self.failure = Some(Failure {
                    since: failing_since,
                    kind,
                    cause: cause.clone(),
                });
                // Otherwise the caller gets the error, and reports it.
                (is_slow || !self.addresses.is_empty()).then_some(cause)
            }
        };
        let is_due = self.warned_at.is_none_or(|at| now - at >= WARNING_INTERVAL);
        let warning = warning.filter(|_| is_due)?;
        self.warned_at = Some(now);
        Some(warning)
    }
}
