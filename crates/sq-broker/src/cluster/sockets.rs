//! TCP whose accepted connections move to the runtime that uses them.
//!
//! The control plane accepts every peer connection, and only the handshake says which plane it is
//! for. A data connection that stayed registered there would wake a second thread for each append.

use std::io::{self, IoSlice};
use std::net::SocketAddr;
use std::pin::Pin;
use std::task::{Context, Poll};

use async_trait::async_trait;
use sq_sim::{Listener, Network, Resolver, Stream, TcpNetwork};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::{TcpListener, TcpStream};
use tokio::runtime::{Handle, Id};

#[derive(Debug)]
pub(crate) struct PeerNetwork;

#[async_trait]
impl Network for PeerNetwork {
    async fn listen(&self, address: &str) -> io::Result<Box<dyn Listener>> {
        let bound = TcpListener::bind(address).await;
        let listener = bound.map_err(|error| explain_bind(error, "--peer-listen"))?;
        Ok(Box::new(PeerListener(listener)))
    }

    async fn connect(&self, address: &str) -> io::Result<Box<dyn Stream>> {
        TcpNetwork.connect(address).await
    }

    fn resolver(&self) -> Option<&Resolver> {
        TcpNetwork.resolver()
    }
}

/// Adds what to do about an address that cannot be bound. `option` is what chooses it.
pub(crate) fn explain_bind(error: io::Error, option: &str) -> io::Error {
    let remedy = match error.kind() {
        io::ErrorKind::AddrInUse => {
            "stop the program that has the port, which may be another sq, or choose another port"
        }
        io::ErrorKind::AddrNotAvailable => "choose an address of this machine",
        _ => return error,
    };
    io::Error::new(error.kind(), format!("{error}; {remedy} with {option}"))
}

struct PeerListener(TcpListener);

#[async_trait]
impl Listener for PeerListener {
    async fn accept(&mut self) -> io::Result<(Box<dyn Stream>, SocketAddr)> {
        let (stream, remote) = TcpListener::accept(&self.0).await?;
        stream.set_nodelay(true)?;
        let (stream, runtime) = (Some(stream), Handle::current().id());
        Ok((Box::new(Socket { stream, runtime }), remote))
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        self.0.local_addr()
    }
}

/// One task must own both directions, because a move forgets who waits for the socket.
struct Socket {
    /// `None` after a move has failed.
    stream: Option<TcpStream>,
    runtime: Id,
}

impl Socket {
    fn registered(&mut self) -> io::Result<Pin<&mut TcpStream>> {
        let before = std::mem::replace(&mut self.runtime, Handle::current().id());
        if let Some(stream) = self.stream.take_if(|_| before != self.runtime) {
            self.stream = Some(TcpStream::from_std(stream.into_std()?)?);
        }
        let stream = self.stream.as_mut().ok_or(io::ErrorKind::NotConnected)?;
        Ok(Pin::new(stream))
    }
}

impl AsyncRead for Socket {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        self.registered()?.poll_read(cx, buffer)
    }
}

impl AsyncWrite for Socket {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.registered()?.poll_write(cx, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        parts: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.registered()?.poll_write_vectored(cx, parts)
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.registered()?.poll_shutdown(cx)
    }
}

#[test]
fn a_connection_needs_nothing_of_the_runtime_that_accepted_it() {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    let mut builder = tokio::runtime::Builder::new_current_thread();
    let [accepting, serving] = [(); 2].map(|()| builder.enable_all().build().unwrap());
    let mut stream = accepting.block_on(async {
        let mut listener = PeerNetwork.listen("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let mut client = PeerNetwork.connect(&address).await.unwrap();
        client.write_u8(7).await.unwrap();
        listener.accept().await.unwrap().0
    });
    drop(accepting);
    assert_eq!(serving.block_on(stream.read_u8()).unwrap(), 7);
}
