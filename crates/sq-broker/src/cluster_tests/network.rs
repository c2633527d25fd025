//! An in-memory [`Network`], which works while time is paused.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;

use async_trait::async_trait;
use parking_lot::Mutex;
use sq_sim::{Listener, Network, Stream};
use tokio::io::{DuplexStream, duplex};
use tokio::sync::mpsc;

#[derive(Clone, Debug, Default)]
pub(super) struct TestNetwork {
    host: u32,
    listeners: Arc<Mutex<Listeners>>,
    blocked: Arc<Mutex<BTreeSet<(u32, u32)>>>,
}

type Listeners = BTreeMap<String, (u32, mpsc::UnboundedSender<DuplexStream>)>;

impl TestNetwork {
    pub(super) fn host(&self, host: u32) -> Self {
        Self {
            host,
            ..self.clone()
        }
    }

    /// Like a firewall, drops new connections from the first host of a pair to the second.
    pub(super) fn block(&self, pairs: &[(u32, u32)]) {
        *self.blocked.lock() = pairs.iter().copied().collect();
    }
}

struct TestListener(SocketAddr, mpsc::UnboundedReceiver<DuplexStream>);

#[async_trait]
impl Network for TestNetwork {
    async fn listen(&self, address: &str) -> io::Result<Box<dyn Listener>> {
        let (sender, incoming) = mpsc::unbounded_channel();
        self.listeners
            .lock()
            .insert(address.to_owned(), (self.host, sender));
        Ok(Box::new(TestListener(address.parse().unwrap(), incoming)))
    }

    async fn connect(&self, address: &str) -> io::Result<Box<dyn Stream>> {
        let (client, server) = duplex(1 << 16);
        let refused = io::ErrorKind::ConnectionRefused;
        let (to, listener) = self.listeners.lock().get(address).cloned().ok_or(refused)?;
        if self.blocked.lock().contains(&(self.host, to)) {
            std::future::pending::<()>().await;
        }
        listener.send(server).map_err(|_| refused)?;
        Ok(Box::new(client))
    }
}

#[async_trait]
impl Listener for TestListener {
    async fn accept(&mut self) -> io::Result<(Box<dyn Stream>, SocketAddr)> {
        let stream = self.1.recv().await.ok_or(io::ErrorKind::NotConnected)?;
        Ok((Box::new(stream), self.0))
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        Ok(self.0)
    }
}
