//! The client side of the TLS handshake.

use std::io;
use std::sync::Arc;

use sq_sim::Stream;
use tokio::io::BufReader;
use tokio_rustls::TlsConnector;
use tokio_rustls::rustls::client::danger::{
    HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier,
};
use tokio_rustls::rustls::client::{WebPkiServerVerifier, verify_server_name};
use tokio_rustls::rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use tokio_rustls::rustls::{ClientConfig, DigitallySignedStruct, Error, SignatureScheme};

use super::pem::check_validity;
use super::{PemFiles, READ_BUFFER_BYTES, explain, is_disconnect};

pub(crate) type ClientStream<S> = tokio_rustls::client::TlsStream<BufReader<S>>;

/// Opens TLS connections, verifying the server's certificate and host name.
#[derive(Clone, Debug)]
pub(crate) struct Connector(Arc<ClientConfig>);

impl Connector {
    pub(crate) fn new(pem: &PemFiles, now_ms: u64) -> io::Result<Self> {
        let provider = super::provider();
        let (roots, trusted) = pem.roots()?;
        let chains = WebPkiServerVerifier::builder_with_provider(roots, Arc::clone(&provider))
            .build()
            .map_err(io::Error::other)?;
        let builder = ClientConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()
            .map_err(io::Error::other)?
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(Verifier { chains, trusted }));
        Ok(Self(Arc::new(match pem.identity(now_ms)? {
            Some(identity) => builder.with_client_cert_resolver(identity),
            None => builder.with_no_client_auth(),
        })))
    }

    /// Runs the handshake. The caller applies a timeout.
    pub(crate) async fn connect<S: Stream>(
        &self,
        host: &str,
        stream: S,
    ) -> io::Result<ClientStream<S>> {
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

/// Also accepts a certificate that is itself in the CA file, as Java and OpenSSL do. rustls alone
/// rejects the usual self-signed certificate, because `openssl req -x509` marks it as a CA.
#[derive(Debug)]
struct Verifier {
    chains: Arc<WebPkiServerVerifier>,
    trusted: Vec<CertificateDer<'static>>,
}

impl ServerCertVerifier for Verifier {
    fn verify_server_cert(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        if !self.trusted.iter().any(|trusted| **trusted == **leaf) {
            return self
                .chains
                .verify_server_cert(leaf, intermediates, name, ocsp, now);
        }
        check_validity(leaf, now.as_secs() * 1000).map_err(Error::General)?;
        verify_server_name(&leaf.try_into()?, name)?;
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.chains.verify_tls12_signature(message, cert, signature)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.chains.verify_tls13_signature(message, cert, signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.chains.supported_verify_schemes()
    }
}
