//! The client side of the TLS handshake.

use std::io;
use std::sync::Arc;

use sq_sim::Stream;
use tokio::io::BufReader;
use tokio_rustls::TlsConnector;
use tokio_rustls::rustls::pki_types::ServerName;
use tokio_rustls::rustls::{ClientConfig, RootCertStore};

use super::trust::Trust;
use super::{PemFiles, READ_BUFFER_BYTES, explain, is_disconnect};

pub type ClientStream<S> = tokio_rustls::client::TlsStream<BufReader<S>>;

/// Opens TLS connections, verifying the server's certificate and host name.
#[derive(Clone, Debug)]
pub struct Connector(Arc<ClientConfig>);

impl Connector {
    pub fn new(pem: &PemFiles, now_ms: u64) -> io::Result<Self> {
        let builder = ClientConfig::builder_with_provider(super::provider())
            .with_safe_default_protocol_versions()
            .map_err(io::Error::other)?
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(Trust::new(pem)?));
        Ok(Self(Arc::new(match pem.identity(now_ms)? {
            Some(identity) => builder.with_client_cert_resolver(identity),
            None => builder.with_no_client_auth(),
        })))
    }

    /// For a library that insists on a configuration where none is needed.
    pub(crate) fn trusting_nobody() -> io::Result<Self> {
        let config = ClientConfig::builder_with_provider(super::provider())
            .with_safe_default_protocol_versions()
            .map_err(io::Error::other)?
            .with_root_certificates(RootCertStore::empty());
        Ok(Self(Arc::new(config.with_no_client_auth())))
    }

    pub(crate) fn into_config(self) -> ClientConfig {
        Arc::unwrap_or_clone(self.0)
    }

    /// Runs the handshake. The caller applies a timeout.
    pub async fn connect<S: Stream>(&self, host: &str, stream: S) -> io::Result<ClientStream<S>> {
        let name = ServerName::try_from(host.to_owned()).map_err(io::Error::other)?;
        let stream = BufReader::with_capacity(READ_BUFFER_BYTES, stream);
        let handshake = TlsConnector::from(Arc::clone(&self.0)).connect(name, stream);
        Box::pin(handshake).await.map_err(|error| {
            if is_disconnect(&error) {
                let message = "closed during the TLS handshake; is this a plaintext listener?";
                io::Error::new(error.kind(), message)
            } else {
                explain(error)
            }
        })
    }
}
