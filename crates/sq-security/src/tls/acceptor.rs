//! The server side of the TLS handshake.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use sq_config::TlsFiles;
use sq_macros::boxed;
use sq_sim::{Clock, FileSystem, Stream};
use tokio::io::AsyncWriteExt;
use tokio::sync::watch;
use tokio_rustls::TlsAcceptor;

use super::buffered::Buffered;
use super::reload::{Current, watch_files};
use super::{Connector, Expiry, Port, Usage, explain};

pub const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a rejected client has to read the alert.
const LINGER: Duration = Duration::from_secs(1);

pub type ServerStream<S> = tokio_rustls::server::TlsStream<Buffered<S>>;

/// Accepts TLS connections with the latest valid certificates.
#[derive(Clone, Debug)]
pub struct Acceptor {
    pub port: Port,
    current: watch::Receiver<Current>,
    clock: Arc<dyn Clock>,
}

impl Acceptor {
    #[boxed]
    pub async fn start(
        files: &TlsFiles,
        usage: Usage,
        fs: Arc<dyn FileSystem>,
        clock: Arc<dyn Clock>,
    ) -> io::Result<Self> {
        let port = usage.port.clone();
        let current = Box::pin(watch_files(files.clone(), usage, fs, Arc::clone(&clock))).await?;
        Ok(Self {
            port,
            current,
            clock,
        })
    }

    pub fn expiries(&self) -> Vec<Expiry> {
        self.current.borrow().loaded.expiries()
    }

    /// Whether the files on disk were refused, so that older certificates are in use.
    pub fn is_reload_failing(&self) -> bool {
        self.current.borrow().error.is_some()
    }

    pub(super) fn connector(&self) -> io::Result<Connector> {
        let connector = self.current.borrow().loaded.connector.clone();
        connector.ok_or_else(|| io::Error::other("no CA file is configured"))
    }

    /// Runs the handshake, for at most `HANDSHAKE_TIMEOUT`.
    pub async fn accept<S: Stream>(&self, stream: S) -> io::Result<ServerStream<S>> {
        let acceptor = TlsAcceptor::from(Arc::clone(&self.current.borrow().loaded.server));
        let stream = Buffered::new(stream);
        let (error, mut stream) = tokio::select! {
            biased;
            () = self.clock.sleep(HANDSHAKE_TIMEOUT) => return Err(io::ErrorKind::TimedOut.into()),
            result = Box::pin(acceptor.accept(stream).into_fallible()) => match result {
                Ok(stream) => return Ok(stream),
                Err(failure) => failure,
            },
        };
        // Closing a socket with unread bytes resets it, and the client may lose the alert.
        let drain = async {
            stream.shutdown().await?;
            tokio::io::copy(&mut stream, &mut tokio::io::sink()).await
        };
        tokio::select! {
            biased;
            () = self.clock.sleep(LINGER) => {}
            _ = drain => {}
        }
        Err(explain(error))
    }
}
