//! The server side of the TLS handshake.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use sq_config::{ClientAuth, TlsFiles};
use sq_sim::{Clock, FileSystem, Stream};
use tokio::io::AsyncWriteExt;
use tokio::sync::watch;
use tokio_rustls::TlsAcceptor;
use tokio_rustls::rustls::ServerConfig;
use tokio_rustls::rustls::server::WebPkiClientVerifier;

use super::buffered::Buffered;
use super::reload::watch_files;
use super::trust::Trust;
use super::{PemFiles, explain};

pub const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a rejected client has to read the alert.
const LINGER: Duration = Duration::from_secs(1);

pub type ServerStream<S> = tokio_rustls::server::TlsStream<Buffered<S>>;

/// Accepts TLS connections with the latest valid certificates.
#[derive(Clone, Debug)]
pub struct Acceptor {
    config: watch::Receiver<Arc<ServerConfig>>,
    clock: Arc<dyn Clock>,
}

impl Acceptor {
    pub async fn start<F: FileSystem>(
        files: &TlsFiles,
        client_auth: ClientAuth,
        fs: Arc<F>,
        clock: Arc<dyn Clock>,
    ) -> io::Result<Self> {
        let build = move |pem: &PemFiles, now_ms| server_config(pem, client_auth, now_ms);
        let config = watch_files(files.clone(), fs, Arc::clone(&clock), build).await?;
        Ok(Self { config, clock })
    }

    /// Runs the handshake, for at most `HANDSHAKE_TIMEOUT`.
    pub async fn accept<S: Stream>(&self, stream: S) -> io::Result<ServerStream<S>> {
        let acceptor = TlsAcceptor::from(Arc::clone(&self.config.borrow()));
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

/// Each configuration has its own session cache, so no session outlives the CA that allowed it.
fn server_config(
    pem: &PemFiles,
    client_auth: ClientAuth,
    now_ms: u64,
) -> io::Result<Arc<ServerConfig>> {
    let identity = pem.identity(now_ms)?;
    let identity = identity.ok_or_else(|| io::Error::other("tls.cert_file is not set"))?;
    let verifier = match client_auth {
        ClientAuth::None => WebPkiClientVerifier::no_client_auth(),
        ClientAuth::Requested => Arc::new(Trust::new(pem)?.or_anonymous()),
        ClientAuth::Required => Arc::new(Trust::new(pem)?),
    };
    let config = ServerConfig::builder_with_provider(super::provider())
        .with_safe_default_protocol_versions()
        .map_err(io::Error::other)?
        .with_client_cert_verifier(verifier)
        .with_cert_resolver(identity);
    Ok(Arc::new(config))
}
