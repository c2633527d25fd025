//! Accepts client connections and drains them at shutdown.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use sq_config::{ClientAuth, HostPort, ListenerConfig, Settings};
use sq_security::tls::{Acceptor, Usage};
use sq_sim::{Clock, FileSystem};
use sq_util::log_throttle::LogThrottle;
use tokio::net::{TcpListener, TcpSocket, TcpStream, lookup_host};
use tokio::sync::watch;
use tokio::task::JoinSet;

use super::endpoint::Endpoint;
use super::pace::Pace;
use crate::broker::Broker;

/// The pause after a failed accept, usually for lack of file descriptors.
pub(super) const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

/// How long connections may write pending responses at shutdown.
const DRAIN: Duration = Duration::from_secs(10);

/// Connections that wait to be accepted. The kernel lowers it to `net.core.somaxconn`.
const BACKLOG: u32 = 65_535;

/// The bound client listeners.
#[derive(Debug)]
pub struct Server {
    listeners: Vec<(TcpListener, Arc<Endpoint>)>,
    address: SocketAddr,
}

impl Server {
    /// Binds a plaintext listener to `HOST:PORT`, preferring the host's IPv4 addresses.
    ///
    /// # Errors
    /// The name does not resolve or none of its addresses can be bound.
    pub async fn bind(address: &str) -> io::Result<Self> {
        let (listener, address) = bind(address).await?;
        let listeners = vec![(listener, Arc::default())];
        Ok(Self { listeners, address })
    }

    /// Loads the certificates, binds every listener, and replaces port 0 in `settings.listeners`.
    /// Also returns the first listener's advertised address, for [`Broker::start`].
    ///
    /// # Errors
    /// The address of the listener that failed, and the cause.
    pub async fn bind_all(
        settings: &mut Settings,
        fs: Arc<dyn FileSystem>,
        clock: Arc<dyn Clock>,
    ) -> Result<(Self, HostPort), (HostPort, io::Error)> {
        let mut listeners = Vec::new();
        let mut first_address = None;
        for config in settings.listeners.clone().iter() {
            let failed = |error| (config.listen.clone(), error);
            let mut endpoint = Endpoint {
                name: Some(config.name.as_str().into()),
                requires_sasl: config.protocol.uses_sasl(),
                principal_rules: settings.listeners.principal_rules_of(&config.name).clone(),
                ..Endpoint::default()
            };
            if config.protocol.uses_tls() {
                let files = &settings.listeners.tls_of(&config.name);
                let usage = Usage::listener(&config, &settings.listeners);
                let acceptor = Acceptor::start(files, usage, fs.clone(), clock.clone());
                endpoint.tls = Some(acceptor.await.map_err(failed)?);
            }
            let (listener, address) = bind(&config.listen.to_string()).await.map_err(failed)?;
            warn_if_exposed(address, Some(&config));
            settings.listeners.set_port(&config.name, address.port());
            first_address.get_or_insert(address);
            listeners.push((listener, Arc::new(endpoint)));
        }
        if let Some((address, first)) = first_address.zip(settings.listeners.iter().next()) {
            return Ok((Self { listeners, address }, first.advertised));
        }
        let listen = &settings.listen;
        let server = Self::bind(&listen.to_string()).await;
        let server = server.map_err(|error| (listen.clone(), error))?;
        warn_if_exposed(server.address, None);
        let advertised = settings.advertised(server.address.port());
        Ok((server, advertised))
    }

    /// The address of the first listener.
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// Serves until `stop` turns true, then drains connections and closes the broker. Returns the
    /// number of partitions with acknowledged records that could not be synced.
    pub async fn run(mut self, broker: Arc<Broker>, mut stop: watch::Receiver<bool>) -> usize {
        broker
            .security
            .add_acceptors(self.listeners.iter().filter_map(|(_, e)| e.tls.clone()));
        let mut connections = JoinSet::new();
        let (failures, pace) = (LogThrottle::default(), Arc::new(Pace::default()));
        loop {
            let (accepted, endpoint) = tokio::select! {
                biased;
                // An error means that the stop sender was dropped.
                _ = stop.wait_for(|stop| *stop) => break,
                Some(_) = connections.join_next(), if !connections.is_empty() => continue,
                accepted = self.accept() => accepted,
            };
            let (stream, peer) = match accepted {
                Ok(accepted) => accepted,
                Err(error) => {
                    if let Some(left_out) = failures.should_log(broker.clock.now()) {
                        tracing::warn!(%error, left_out, "cannot accept a connection");
                    }
                    broker.clock.sleep(ACCEPT_PAUSE).await;
                    continue;
                }
            };
            let layers = broker.topics.dynamic.layers();
            let stage = endpoint.first_stage();
            let Some(slot) = broker.quotas.open(peer.ip(), stage, &layers.effective) else {
                continue;
            };
            let clock = &*broker.clock;
            let (broker, mut stop, pace) = (broker.clone(), stop.clone(), pace.clone());
            let activity = slot.activity.clone();
            let serving = sq_sim::task::job(clock, "client_connection", async move {
                let waiting = async {
                    if !slot.delay.is_zero() {
                        broker.clock.sleep(slot.delay).await;
                    }
                    let rate = || broker.setting(|settings| settings.connections.rate);
                    pace.wait(peer.ip(), rate, &*broker.clock).await;
                };
                tokio::select! {
                    biased;
                    () = Box::pin(waiting) => {}
                    _ = stop.wait_for(|stop| *stop) => return,
                }
                endpoint.serve(&broker, stream, (peer, &slot), stop).await;
            });
            let task = connections.spawn(sq_sim::task::start(clock, serving));
            let _ = activity.task.set(task);
            // Otherwise a flood could close a connection before its first bytes have been read.
            tokio::task::yield_now().await;
        }
        drop(self.listeners);
        let drained = async { while connections.join_next().await.is_some() {} };
        tokio::select! {
            biased;
            () = drained => {}
            () = broker.clock.sleep(DRAIN) => {
                tracing::warn!("shutdown timed out; closing connections with unsent responses");
            }
        }
        connections.shutdown().await;
        broker.close().await
    }

    pub(super) async fn accept(&mut self) -> (io::Result<(TcpStream, SocketAddr)>, Arc<Endpoint>) {
        // A busy listener must not starve the others.
        self.listeners.rotate_left(1);
        std::future::poll_fn(|context| {
            for (listener, endpoint) in &self.listeners {
                if let Poll::Ready(accepted) = listener.poll_accept(context) {
                    return Poll::Ready((accepted, Arc::clone(endpoint)));
                }
            }
            Poll::Pending
        })
        .await
    }
}

async fn bind(address: &str) -> io::Result<(TcpListener, SocketAddr)> {
    let mut bound = Err(io::Error::new(
        io::ErrorKind::InvalidInput,
        "the name has no address",
    ));
    for address in in_order(lookup_host(address).await?) {
        bound = bound.or_else(|_| listen(address));
    }
    let listener = bound?;
    let address = listener.local_addr()?;
    Ok((listener, address))
}

fn listen(address: SocketAddr) -> io::Result<TcpListener> {
    let socket = if address.is_ipv4() {
        TcpSocket::new_v4()?
    } else {
        TcpSocket::new_v6()?
    };
    socket.set_reuseaddr(true)?;
    socket.bind(address)?;
    socket.listen(BACKLOG)
}

fn warn_if_exposed(address: SocketAddr, config: Option<&ListenerConfig>) {
    if address.ip().to_canonical().is_loopback() {
        return;
    }
    match config.filter(|c| c.protocol.uses_sasl() || c.client_auth == ClientAuth::Required) {
        None => {
            tracing::warn!(%address, "this listener accepts anyone on the network without authentication; consider SASL_SSL");
        }
        Some(config) if config.protocol.uses_tls() => {}
        Some(_) => {
            tracing::warn!(%address, "this listener sends records and PLAIN passwords unencrypted; consider SASL_SSL");
        }
    }
}

/// Sorts IPv4 addresses first, because Java clients try only that family.
fn in_order(addresses: impl Iterator<Item = SocketAddr>) -> Vec<SocketAddr> {
    let mut addresses: Vec<_> = addresses.collect();
    addresses.sort_by_key(SocketAddr::is_ipv6);
    addresses
}

#[cfg(test)]
mod tests {
    use std::io::{Read, Write};

    use sq_partition::NewBatch;
    use sq_protocol::batch::validate_produced;
    use sq_sim::{Effect, Errno, Fault, OpKind, PathPattern, VirtualClock};
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    use super::*;
    use crate::server::endpoint::discard_unread;
    use crate::testing::{self, Logged, batch, block_on, disk, in_time, new_topic};

    /// Regression: with a dual-stack `localhost`, the broker listened only on IPv6, which Java clients never tried.
    #[test]
    fn ipv4_addresses_are_tried_before_ipv6() {
        let addresses = ["[::1]:1", "127.0.0.1:1", "[::2]:1", "127.0.0.2:1"];
        let ordered = in_order(addresses.iter().map(|address| address.parse().unwrap()));
        let ordered: Vec<_> = ordered.iter().map(ToString::to_string).collect();
        let expected = ["127.0.0.1:1", "127.0.0.2:1", "[::1]:1", "[::2]:1"];
        assert_eq!(ordered, expected);
    }

    /// Regression: `sq serve` exited with 0 although the last acknowledged records were lost.
    #[test]
    fn shutdown_counts_partitions_with_unsynced_records() {
        block_on(async {
            let (fs, clock) = (disk(1).await, VirtualClock::new());
            let interval = Some(Duration::from_hours(1));
            let broker = testing::broker(&fs, &clock, |config| {
                config.sync_interval = interval;
                config.topic.segment_bytes = 1 << 20;
            })
            .await;
            for name in ["a", "b", "unused"] {
                let topic = broker.topics.create(new_topic(name)).await.unwrap();
                // The first two appends are synced.
                for _ in 0..3 * usize::from(name != "unused") {
                    let bytes = batch(None, 1, 20);
                    let header = validate_produced(&bytes, 1 << 20, 9).unwrap();
                    let partition = topic.partition(0).unwrap();
                    let queued = partition.submit(NewBatch::new(bytes, &header)).await;
                    queued.unwrap().committed().await.unwrap();
                    testing::pass(&clock, Duration::from_millis(1)).await;
                }
            }
            let failing = Fault::new(Effect::Fail(Errno::Io)).on(&[OpKind::SyncData]);
            fs.inject(failing.path(PathPattern::Under("/data/b".into())).always());
            let server = Server::bind("127.0.0.1:0").await.unwrap();
            let (_stop, stopped) = watch::channel(true);
            assert_eq!(in_time(&clock, server.run(broker, stopped)).await, 1);
        });
    }

    /// Regression: a port scan logged a line per connection and buried other messages.
    #[test]
    fn logging_of_malformed_requests_is_throttled() {
        block_on(async {
            let log = Logged::begin();
            let (fs, clock) = (disk(1).await, VirtualClock::new());
            let broker = testing::broker(&fs, &clock, |_| {}).await;
            let server = Server::bind("127.0.0.1:0").await.unwrap();
            let address = server.address();
            let (stop, stopped) = watch::channel(false);
            let serving = tokio::spawn(server.run(broker, stopped));
            for round in 1..=2 {
                for _ in 0..5 {
                    let mut client = TcpStream::connect(address).await.unwrap();
                    client.write_all(&[0xff; 4]).await.unwrap();
                    // End of stream, or a reset if input was left unread.
                    assert_eq!(client.read(&mut [0]).await.unwrap_or(0), 0);
                }
                assert_eq!(log.lines_with("connection closed").len(), round);
                clock.advance(Duration::from_secs(10));
            }
            let lines = log.lines_with("connection closed");
            assert!(lines[0].contains("left_out=0") && lines[1].contains("left_out=4"));
            stop.send_replace(true);
            serving.await.unwrap();
        });
    }

    /// Regression: input that arrived just before shutdown was sometimes left unread, and the
    /// client lost its responses.
    #[test]
    fn discard_unread_drains_input_the_runtime_has_not_polled() {
        block_on(async {
            let server = Server::bind("127.0.0.1:0").await.unwrap();
            let mut client = std::net::TcpStream::connect(server.address()).unwrap();
            let (mut stream, _) = server.listeners[0].0.accept().await.unwrap();
            client.write_all(b"a").unwrap();
            assert_eq!(stream.read(&mut [0; 2]).await.unwrap(), 1);
            client.write_all(b"b").unwrap();
            discard_unread(&stream);
            drop(stream);
            assert_eq!(client.read(&mut [0]).unwrap(), 0);
        });
    }

    #[test]
    fn exposed_listeners_warn() {
        let text = "listeners = 'SSL://a:1, SASL_PLAINTEXT://a:2, SASL_SSL://a:3'";
        let settings = Settings::from_toml(text).unwrap();
        let log = Logged::begin();
        for config in settings.listeners.iter().map(Some).chain([None]) {
            for address in ["0.0.0.0:1", "127.0.0.1:1", "[::1]:1"] {
                warn_if_exposed(address.parse().unwrap(), config.as_ref());
            }
        }
        assert_eq!(log.lines_with("without authentication").len(), 2);
        assert_eq!(log.lines_with("unencrypted").len(), 1);
    }

    #[test]
    fn limits_match_the_manual() {
        sq_util::testing::assert_limit("Shutdown drain, seconds", DRAIN.as_secs());
    }
}
