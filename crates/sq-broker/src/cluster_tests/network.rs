//! An in-memory [`Network`], which works while time is paused.

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;

use async_trait::async_trait;
use parking_lot::Mutex;
use sq_sim::{Listener, Network, Stream};
use tokio::io::{DuplexStream, duplex};
use tokio::sync::mpsc;

#[derive(Clone, Debug, Default)]
pub(super) struct TestNetwork(Arc<Mutex<BTreeMap<String, mpsc::UnboundedSender<DuplexStream>>>>);

struct TestListener(SocketAddr, mpsc::UnboundedReceiver<DuplexStream>);

#[async_trait]
impl Network for TestNetwork {
    async fn listen(&self, address: &str) -> io::Result<Box<dyn Listener>> {
        let (sender, incoming) = mpsc::unbounded_channel();
        self.0.lock().insert(address.to_owned(), sender);
        Ok(Box::new(TestListener(address.parse().unwrap(), incoming)))
    }

    async fn connect(&self, address: &str) -> io::Result<Box<dyn Stream>> {
        let (client, server) = duplex(1 << 16);
        let sent = self
            .0
            .lock()
            .get(address)
            .and_then(|to| to.send(server).ok());
        sent.ok_or(io::ErrorKind::ConnectionRefused)?;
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
