//! An in-memory [`Network`] for sq's own tests. It works while time is paused, and its hosts can be cut off.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;

use async_trait::async_trait;
use parking_lot::Mutex;
use tokio::io::{DuplexStream, copy_bidirectional, duplex};
use tokio::sync::{mpsc, watch};

use crate::{Listener, Network, Stream};

type Listeners = BTreeMap<String, (usize, mpsc::UnboundedSender<DuplexStream>)>;

/// Clones share their listeners.
#[derive(Clone, Debug, Default)]
pub struct TestNetwork {
    host: usize,
    listeners: Arc<Mutex<Listeners>>,
    isolated: watch::Sender<BTreeSet<usize>>,
    held: watch::Sender<BTreeSet<(usize, usize)>>,
    blocked: Arc<Mutex<BTreeSet<(usize, usize)>>>,
}

impl TestNetwork {
    /// The network as one host sees it.
    pub fn host(&self, host: usize) -> Arc<dyn Network> {
        Arc::new(Self {
            host,
            ..self.clone()
        })
    }

    /// Makes a host name lead to the current listener at `address`.
    pub fn alias(&self, name: &str, address: &str) {
        let mut listeners = self.listeners.lock();
        if let Some(listener) = listeners.get(address).cloned() {
            listeners.insert(name.to_owned(), listener);
        }
    }

    /// Cuts off exactly these hosts. Their existing connections go silent for good.
    pub fn isolate(&self, hosts: &[usize]) {
        self.isolated.send_replace(hosts.iter().copied().collect());
    }

    /// Like a firewall, drops new connections from the first host of a pair to the second.
    pub fn block(&self, links: &[(usize, usize)]) {
        *self.blocked.lock() = links.iter().copied().collect();
    }

    /// Holds the data of exactly the connections that the first host of a pair opens to the second.
    pub fn hold(&self, links: &[(usize, usize)]) {
        self.held.send_replace(links.iter().copied().collect());
    }
}

#[async_trait]
impl Network for TestNetwork {
    async fn listen(&self, address: &str) -> io::Result<Box<dyn Listener>> {
        let (sender, incoming) = mpsc::unbounded_channel();
        self.listeners
            .lock()
            .insert(address.to_owned(), (self.host, sender));
        let address = address.parse().map_err(io::Error::other)?;
        Ok(Box::new(TestListener(address, incoming)))
    }

    async fn connect(&self, address: &str) -> io::Result<Box<dyn Stream>> {
        let refused = io::ErrorKind::ConnectionRefused;
        let (to, listener) = self.listeners.lock().get(address).cloned().ok_or(refused)?;
        if self.blocked.lock().contains(&(self.host, to)) {
            std::future::pending::<()>().await;
        }
        let ((client, mut near), (mut far, server)) = (duplex(1 << 16), duplex(1 << 16));
        listener.send(server).map_err(|_| refused)?;
        let (from, mut isolated) = (self.host, self.isolated.subscribe());
        let mut held = self.held.subscribe();
        tokio::spawn(async move {
            let copying = async {
                let mut copy = std::pin::pin!(copy_bidirectional(&mut near, &mut far));
                loop {
                    let is_held = held.borrow_and_update().contains(&(from, to));
                    tokio::select! {
                        biased;
                        Ok(()) = held.changed() => {}
                        _ = &mut copy, if !is_held => return,
                        else => return,
                    }
                }
            };
            tokio::select! {
                biased;
                _ = isolated.wait_for(|hosts| hosts.contains(&from) || hosts.contains(&to)) => {}
                () = copying => return,
            }
            std::future::pending::<()>().await;
        });
        Ok(Box::new(client))
    }
}

struct TestListener(SocketAddr, mpsc::UnboundedReceiver<DuplexStream>);

#[async_trait]
impl Listener for TestListener {
    async fn accept(&mut self) -> io::Result<(Box<dyn Stream>, SocketAddr)> {
        Ok((
            Box::new(self.1.recv().await.ok_or(io::ErrorKind::NotConnected)?),
            self.0,
        ))
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        Ok(self.0)
    }
}
