//! Stream sockets as a trait, with a TCP implementation.

use std::fmt::Debug;
use std::io;
use std::net::SocketAddr;

use async_trait::async_trait;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpListener, TcpStream};

use crate::Resolver;

/// A reliable, ordered byte stream.
pub trait Stream: AsyncRead + AsyncWrite + Send + Unpin + 'static {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin + 'static> Stream for T {}

/// Opens listeners and connections. Addresses are `host:port`.
#[async_trait]
pub trait Network: Debug + Send + Sync + 'static {
    /// Binds a listener. Port 0 picks a free port.
    ///
    /// # Errors
    /// The address is invalid or in use.
    async fn listen(&self, address: &str) -> io::Result<Box<dyn Listener>>;

    /// Opens a connection. The caller applies a timeout.
    ///
    /// # Errors
    /// [`io::ErrorKind::ConnectionRefused`] if the host is reachable and nothing listens there.
    async fn connect(&self, address: &str) -> io::Result<Box<dyn Stream>>;

    /// The resolver that [`connect`](Self::connect) uses.
    #[doc(hidden)]
    fn resolver(&self) -> Option<&Resolver> {
        None
    }
}

/// A bound socket. Connections are refused once it is dropped.
#[async_trait]
pub trait Listener: Send + 'static {
    /// Waits for a connection and returns it with the remote address. Cancel safe.
    ///
    /// # Errors
    /// The system's error. The listener remains usable.
    async fn accept(&mut self) -> io::Result<(Box<dyn Stream>, SocketAddr)>;

    /// The bound address.
    ///
    /// # Errors
    /// The system's error.
    fn local_addr(&self) -> io::Result<SocketAddr>;
}

/// The operating system's TCP, with `TCP_NODELAY` set. If a name lookup is slow or fails, it connects to
/// the name's last known addresses.
#[derive(Clone, Copy, Debug, Default)]
pub struct TcpNetwork;

#[async_trait]
impl Network for TcpNetwork {
    async fn listen(&self, address: &str) -> io::Result<Box<dyn Listener>> {
        Ok(Box::new(TcpListener::bind(address).await?))
    }

    async fn connect(&self, address: &str) -> io::Result<Box<dyn Stream>> {
        let open = |all: Vec<SocketAddr>| async move { TcpStream::connect(all.as_slice()).await };
        let stream = Resolver::system().connect(address, open).await?;
        // Retrying a closed local port in the ephemeral range can connect a socket to itself.
        if stream.local_addr()? == stream.peer_addr()? {
            return Err(io::ErrorKind::ConnectionRefused.into());
        }
        stream.set_nodelay(true)?;
        Ok(Box::new(stream))
    }

    fn resolver(&self) -> Option<&Resolver> {
        Some(Resolver::system())
    }
}

#[async_trait]
impl Listener for TcpListener {
    async fn accept(&mut self) -> io::Result<(Box<dyn Stream>, SocketAddr)> {
        let (stream, remote) = TcpListener::accept(self).await?;
        stream.set_nodelay(true)?;
        Ok((Box::new(stream), remote))
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        TcpListener::local_addr(self)
    }
}
