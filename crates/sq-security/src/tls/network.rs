//! Mutual TLS between brokers.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;

use async_trait::async_trait;
use sq_config::{HostPort, TlsFiles};
use sq_macros::boxed;
use sq_sim::{Clock, FileSystem, Listener, Network, Resolver, Stream};
use sq_util::log_throttle::LogThrottle;
use tokio::task::JoinSet;

use super::{Acceptor, Usage, is_disconnect};

/// Further connections wait in the socket's backlog.
const MAX_HANDSHAKES: usize = 256;

/// Wraps every connection of another network in mutual TLS.
#[derive(Clone, Debug)]
pub struct TlsNetwork {
    inner: Arc<dyn Network>,
    pub acceptor: Acceptor,
    clock: Arc<dyn Clock>,
    failures: Arc<LogThrottle>,
}

impl TlsNetwork {
    /// Peers connect to this broker at `host`.
    #[boxed]
    pub async fn start(
        inner: Arc<dyn Network>,
        files: &TlsFiles,
        host: Option<String>,
        fs: Arc<dyn FileSystem>,
        clock: Arc<dyn Clock>,
    ) -> io::Result<Self> {
        Ok(Self {
            inner,
            acceptor: Acceptor::start(files, Usage::peer(host), fs, clock.clone()).await?,
            clock,
            failures: Arc::default(),
        })
    }

    fn log_failure(&self, peer: &str, error: &io::Error) {
        if !is_disconnect(error)
            && let Some(left_out) = self.failures.should_log(self.clock.now())
        {
            tracing::warn!(peer, %error, left_out, "TLS handshake with a peer failed");
        }
    }
}

#[async_trait]
impl Network for TlsNetwork {
    async fn listen(&self, address: &str) -> io::Result<Box<dyn Listener>> {
        Ok(Box::new(TlsListener {
            inner: self.inner.listen(address).await?,
            network: self.clone(),
            handshakes: JoinSet::new(),
        }))
    }

    async fn connect(&self, address: &str) -> io::Result<Box<dyn Stream>> {
        let HostPort { host, .. } = address.parse().map_err(io::Error::other)?;
        let stream = self.inner.connect(address).await?;
        // A resumed session checks no certificate, and would hide an expired one until a restart.
        let connector = self.acceptor.connector()?.without_resumption();
        match connector.connect(&host, stream).await {
            Ok(stream) => Ok(Box::new(stream)),
            Err(error) if error.kind() == io::ErrorKind::InvalidData => {
                self.log_failure(address, &error);
                // A joining broker does not retry this kind.
                Err(io::Error::new(io::ErrorKind::Unsupported, error))
            }
            Err(error) => Err(error),
        }
    }

    fn resolver(&self) -> Option<&Resolver> {
        self.inner.resolver()
    }
}

type Accepted = (Box<dyn Stream>, SocketAddr);

/// Runs handshakes concurrently, so that a silent connection delays no other.
struct TlsListener {
    inner: Box<dyn Listener>,
    network: TlsNetwork,
    handshakes: JoinSet<Option<Accepted>>,
}

#[async_trait]
impl Listener for TlsListener {
    async fn accept(&mut self) -> io::Result<Accepted> {
        loop {
            let has_room = self.handshakes.len() < MAX_HANDSHAKES;
            let (stream, peer) = tokio::select! {
                biased;
                Some(finished) = self.handshakes.join_next() => match finished {
                    Ok(Some(accepted)) => return Ok(accepted),
                    _ => continue,
                },
                accepted = self.inner.accept(), if has_room => accepted?,
            };
            let network = self.network.clone();
            self.handshakes.spawn(sq_sim::task::boxed(async move {
                let stream = network.acceptor.accept(stream).await;
                let stream = stream.inspect_err(|e| network.log_failure(&peer.to_string(), e));
                Some((Box::new(stream.ok()?) as Box<dyn Stream>, peer))
            }));
        }
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        self.inner.local_addr()
    }
}
