//! The client side of the TLS handshake.

use std::io;
use std::sync::{Arc, Weak};

use sq_sim::Stream;
use tokio::io::BufReader;
use tokio_rustls::TlsConnector;
use tokio_rustls::rustls::client::Resumption;
use tokio_rustls::rustls::pki_types::ServerName;
use tokio_rustls::rustls::{CertificateError, ClientConfig, Error};

use super::identity::Identities;
use super::trust::Trust;
use super::{Expiry, Material, READ_BUFFER_BYTES, explain, is_disconnect};

pub type ClientStream<S> = tokio_rustls::client::TlsStream<BufReader<S>>;

/// Opens TLS connections, verifying the server's certificate and host name.
#[derive(Clone, Debug)]
pub struct Connector(Arc<Shared>);

#[derive(Debug)]
struct Shared {
    config: Arc<ClientConfig>,
    trust: Arc<Trust>,
    identities: Arc<Identities>,
}

/// Refers to a connector for as long as something else uses it.
pub struct WeakConnector(Weak<Shared>);

impl WeakConnector {
    pub fn upgrade(&self) -> Option<Connector> {
        self.0.upgrade().map(Connector)
    }
}

impl Connector {
    pub fn new(material: &Material, now_ms: u64) -> io::Result<Self> {
        Self::with(
            Trust::new(material)?.into(),
            Identities(material.identities(now_ms)?).into(),
        )
    }

    /// Accepts a trusted certificate for any host.
    pub fn without_host_check(material: &Material, now_ms: u64) -> io::Result<Self> {
        let mut trust = Trust::new(material)?;
        trust.skips_host_check = true;
        Self::with(
            trust.into(),
            Identities(material.identities(now_ms)?).into(),
        )
    }

    /// For a library that insists on a configuration where none is needed.
    pub fn trusting_nobody() -> io::Result<Self> {
        Self::with(Arc::default(), Identities(Vec::new()).into())
    }

    pub(super) fn with(trust: Arc<Trust>, identities: Arc<Identities>) -> io::Result<Self> {
        let config = ClientConfig::builder_with_provider(super::provider())
            .with_safe_default_protocol_versions()
            .map_err(io::Error::other)?
            .dangerous()
            .with_custom_certificate_verifier(trust.clone())
            .with_client_cert_resolver(identities.clone());
        Ok(Self(Arc::new(Shared {
            config: config.into(),
            trust,
            identities,
        })))
    }

    pub(crate) fn config(&self) -> ClientConfig {
        ClientConfig::clone(&self.0.config)
    }

    pub(super) fn without_resumption(&self) -> Self {
        let mut config = self.config();
        config.resumption = Resumption::disabled();
        Self(Arc::new(Shared {
            config: config.into(),
            trust: Arc::clone(&self.0.trust),
            identities: Arc::clone(&self.0.identities),
        }))
    }

    pub fn has_key(&self) -> bool {
        !self.0.identities.0.is_empty()
    }

    pub fn expiries(&self) -> Vec<Expiry> {
        Expiry::list(&self.0.identities.0, Some(&self.0.trust))
    }

    pub fn downgrade(&self) -> WeakConnector {
        WeakConnector(Arc::downgrade(&self.0))
    }

    /// Runs the handshake. The caller applies a timeout.
    pub async fn connect<S: Stream>(&self, host: &str, stream: S) -> io::Result<ClientStream<S>> {
        let name = ServerName::try_from(host.to_owned()).map_err(io::Error::other)?;
        let stream = BufReader::with_capacity(READ_BUFFER_BYTES, stream);
        let handshake = TlsConnector::from(Arc::clone(&self.0.config)).connect(name, stream);
        Box::pin(handshake).await.map_err(|error| {
            if is_disconnect(&error) {
                let message = "closed during the TLS handshake; is this a plaintext listener?";
                io::Error::new(error.kind(), message)
            } else {
                self.explain(error)
            }
        })
    }

    fn explain(&self, error: io::Error) -> io::Error {
        let advice = match error.get_ref().and_then(|cause| cause.downcast_ref()) {
            Some(Error::InvalidCertificate(CertificateError::NotValidForNameContext { .. })) => {
                "a client's properties file can skip this check with an empty ssl.endpoint.identification.algorithm".to_owned()
            }
            Some(Error::InvalidCertificate(_)) => format!("the CA file is {}", self.0.trust.file),
            _ => return explain(error),
        };
        io::Error::new(error.kind(), format!("{}; {advice}", explain(error)))
    }
}
