//! Accepts client connections and drains them at shutdown.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use sq_sim::FileSystem;
use tokio::net::{TcpListener, TcpStream, lookup_host};
use tokio::sync::{Semaphore, watch};
use tokio::task::JoinSet;

use super::connection;
use crate::broker::Broker;
use crate::security::Session;
use crate::util::log_throttle::LogThrottle;

/// How long the listener rests when it cannot accept: out of file descriptors, most often.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

/// Reads of what is left in a socket when it is closed, of up to 16 KiB each.
const MAX_DISCARDS: usize = 1024;

/// How long connections have to write what they owe once the broker stops.
const DRAIN: Duration = Duration::from_secs(10);

/// A listener that is bound.
#[derive(Debug)]
pub struct Server {
    listener: TcpListener,
    address: SocketAddr,
}

impl Server {
    /// Binds `HOST:PORT`, preferring the host's IPv4 addresses.
    ///
    /// # Errors
    /// The name does not resolve or none of its addresses can be bound.
    pub async fn bind(address: &str) -> io::Result<Self> {
        let addresses = in_order(lookup_host(address).await?);
        let listener = TcpListener::bind(&*addresses).await?;
        let address = listener.local_addr()?;
        Ok(Self { listener, address })
    }

    /// The listen address.
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// Serves until `stop` turns true, then drains connections and closes the broker. Returns the
    /// number of partitions with acknowledged records that could not be synced.
    pub async fn run<F: FileSystem>(
        self,
        broker: Arc<Broker<F>>,
        mut stop: watch::Receiver<bool>,
    ) -> usize {
        let slots = Arc::new(Semaphore::new(broker.config.limits.max_connections));
        let mut connections = JoinSet::new();
        let (failures, refusals) = (LogThrottle::default(), LogThrottle::default());
        loop {
            let accepted = tokio::select! {
                biased;
                // An error means that nobody is left who could say stop.
                _ = stop.wait_for(|stop| *stop) => break,
                Some(_) = connections.join_next(), if !connections.is_empty() => continue,
                accepted = self.listener.accept() => accepted,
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
            let Ok(slot) = Arc::clone(&slots).try_acquire_owned() else {
                if let Some(left_out) = refusals.should_log(broker.clock.now()) {
                    let most = broker.config.limits.max_connections;
                    tracing::warn!(%peer, most, left_out, "connection refused: limits.max_connections is reached");
                }
                continue;
            };
            let (broker, stop) = (Arc::clone(&broker), stop.clone());
            connections.spawn(async move {
                let _slot = slot;
                serve(broker, stream, peer, stop).await;
            });
        }
        drop(self.listener);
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
}

/// The addresses of a name, those of IPv4 first: Java clients try the addresses of one family only, and that is it.
fn in_order(addresses: impl Iterator<Item = SocketAddr>) -> Vec<SocketAddr> {
    let mut addresses: Vec<_> = addresses.collect();
    addresses.sort_by_key(SocketAddr::is_ipv6);
    addresses
}

async fn serve<F: FileSystem>(
    broker: Arc<Broker<F>>,
    stream: TcpStream,
    peer: SocketAddr,
    stop: watch::Receiver<bool>,
) {
    // A response is one write: there is nothing that waiting could put together.
    if let Err(error) = stream.set_nodelay(true) {
        tracing::debug!(%peer, %error, "TCP_NODELAY not set");
    }
    let (mut reader, writer) = stream.into_split();
    let outcome =
        connection::serve(&broker, Session::anonymous(peer), &mut reader, writer, stop).await;
    if outcome.is_ok() {
        discard_unread(reader.as_ref());
    }
    match outcome {
        Ok(()) => tracing::debug!(%peer, "connection closed"),
        Err(error) if error.is_disconnect() => {
            tracing::debug!(%peer, %error, "connection lost");
        }
        Err(error) => {
            // Who looks for open ports comes again and again, and is not to hide what befalls a client.
            let throttle = if error.is_malformed() {
                &broker.nonsense
            } else {
                &broker.cut_off
            };
            if let Some(left_out) = throttle.should_log(broker.clock.now()) {
                tracing::warn!(%peer, %error, left_out, "connection closed");
            }
        }
    }
}

/// Takes what a client sent and nobody will read: closing a socket that holds unread bytes resets the
/// connection, and takes away answers that were written to it.
fn discard_unread(stream: &TcpStream) {
    let mut nowhere = [0; 16 * 1024];
    for _ in 0..MAX_DISCARDS {
        // Not through the runtime, which may not have heard yet of what came last.
        if !matches!(rustix::io::read(stream, &mut nowhere), Ok(1..)) {
            return;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::io::{Read, Write};

    use sq_sim::{Effect, Errno, Fault, OpKind, PathPattern, VirtualClock};
    use sq_storage::SyncPolicy;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    use super::*;
    use crate::batch::validate_produced;
    use crate::partition::NewBatch;
    use crate::testing::{self, Logged, batch, block_on, disk, in_time, new_topic};

    /// Where `localhost` is an address of both kinds, the broker listened on that of IPv6 alone. Java clients never
    /// asked there.
    #[test]
    fn a_name_is_listened_on_where_clients_look_for_it() {
        let addresses = ["[::1]:1", "127.0.0.1:1", "[::2]:1", "127.0.0.2:1"];
        let ordered = in_order(addresses.iter().map(|address| address.parse().unwrap()));
        let ordered: Vec<_> = ordered.iter().map(ToString::to_string).collect();
        let expected = ["127.0.0.1:1", "127.0.0.2:1", "[::1]:1", "[::2]:1"];
        assert_eq!(ordered, expected);
    }

    /// `sq serve` ended with 0, and the records acknowledged last were lost: nothing told it so.
    #[test]
    fn a_stop_tells_of_how_many_partitions_records_are_not_durable() {
        block_on(async {
            let (fs, clock) = (disk(1).await, VirtualClock::new());
            let interval = SyncPolicy::Every(Duration::from_hours(1));
            let broker = testing::broker(&fs, &clock, |config| {
                config.sync = interval;
                config.topic.segment_bytes = 1 << 20;
            })
            .await;
            for name in ["a", "b", "unused"] {
                let topic = broker.topics.create(new_topic(name)).await.unwrap();
                if name != "unused" {
                    let bytes = batch(None, 1, 20);
                    let header = validate_produced(&bytes, 1 << 20, 9).unwrap();
                    let partition = topic.partition(0).unwrap();
                    let queued = partition.enqueue(NewBatch::new(bytes, &header)).await;
                    queued.unwrap().outcome().await.unwrap();
                }
            }
            let failing = Fault::new(Effect::Fail(Errno::Io)).on(&[OpKind::SyncData]);
            fs.inject(failing.path(PathPattern::Under("/data/b".into())).always());
            let server = Server::bind("127.0.0.1:0").await.unwrap();
            let (_stop, stopped) = watch::channel(true);
            assert_eq!(in_time(&clock, server.run(broker, stopped)).await, 1);
        });
    }

    /// Each connection of a port scan had a line in the log, and a thousand others were hidden among them.
    #[test]
    fn nonsense_is_logged_once_in_a_while() {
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
                    // Nothing, or an error if the rest was not read.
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

    /// What had come last was left unread now and then when the broker stopped, and the client lost its answers.
    #[test]
    fn what_the_runtime_has_not_heard_of_is_discarded_too() {
        block_on(async {
            let server = Server::bind("127.0.0.1:0").await.unwrap();
            let mut client = std::net::TcpStream::connect(server.address()).unwrap();
            let (mut stream, _) = server.listener.accept().await.unwrap();
            client.write_all(b"a").unwrap();
            assert_eq!(stream.read(&mut [0; 2]).await.unwrap(), 1);
            client.write_all(b"b").unwrap();
            discard_unread(&stream);
            drop(stream);
            assert_eq!(client.read(&mut [0]).unwrap(), 0);
        });
    }

    #[test]
    fn limits_match_the_manual() {
        crate::config::manual::assert_limit("Shutdown drain, seconds", DRAIN.as_secs());
    }
}
