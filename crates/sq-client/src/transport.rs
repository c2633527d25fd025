//! Frames to and from one broker, over TCP or TLS.

use std::sync::Arc;
use std::time::Duration;
use std::{fmt, io};

use bytes::{Bytes, BytesMut};
use parking_lot::Mutex;
use sq_config::HostPort;
use sq_macros::boxed;
use sq_protocol::{FrameError, read_frame};
use sq_security::tls::{self, Connector};
use sq_sim::{Clock, Network, Stream, SystemClock, TcpNetwork};
use tokio::io::AsyncWriteExt;

use crate::codec::MAX_RESPONSE_BYTES;
use crate::credentials::Credentials;
use crate::error::ClientError;

/// What every connection of a client needs.
#[derive(Clone, Debug)]
pub struct Dialer {
    pub network: Arc<dyn Network>,
    pub clock: Arc<dyn Clock>,
    pub credentials: Credentials,
    pub client_id: &'static str,
    /// The limit for a name lookup, for connecting, for sending a request and for its response.
    pub timeout: Duration,
    /// Whether responses are checked against a schema, which bounds the memory that decoding takes. It allows only the
    /// APIs and versions that have one.
    pub checks_responses: bool,
}

impl Dialer {
    pub const CLIENT_ID: &str = "sq";

    /// Uses the operating system's network and clock.
    pub fn system(credentials: Credentials, timeout: Duration) -> Self {
        Self {
            network: Arc::new(TcpNetwork),
            clock: Arc::new(SystemClock),
            credentials,
            client_id: Self::CLIENT_ID,
            timeout,
            checks_responses: false,
        }
    }

    /// Waits until the broker's host has an address.
    #[boxed]
    pub async fn resolve(&self, broker: &HostPort) -> Result<(), ClientError> {
        let Some(resolver) = self.network.resolver() else {
            return Ok(());
        };
        let prepared = resolver.prepare(&broker.to_string(), self.timeout).await;
        prepared.map_err(|source| ClientError::Connect {
            broker: broker.clone(),
            source,
        })
    }

    pub(crate) async fn within_timeout<T>(
        &self,
        broker: &HostPort,
        work: impl Future<Output = Result<T, ClientError>>,
    ) -> Result<T, ClientError> {
        tokio::select! {
            biased;
            result = work => result,
            () = self.clock.sleep(self.timeout) => Err(ClientError::Timeout {
                broker: broker.clone(),
                after: self.timeout,
            }),
        }
    }
}

/// A stream to a broker. The caller applies timeouts, and drops it after a failed or cancelled call.
pub struct Transport {
    pub(crate) broker: HostPort,
    /// Never locked. The mutex only makes the client `Sync`.
    stream: Mutex<Box<dyn Stream>>,
    received: BytesMut,
    pub(crate) max_response_bytes: usize,
}

impl fmt::Debug for Transport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Transport({})", self.broker)
    }
}

impl Transport {
    #[boxed]
    pub async fn open(
        network: &dyn Network,
        broker: &HostPort,
        tls: Option<&Connector>,
    ) -> Result<Self, ClientError> {
        let failed = |source| ClientError::Connect {
            broker: broker.clone(),
            source,
        };
        let mut stream = network.connect(&broker.to_string()).await.map_err(failed)?;
        if let Some(tls) = tls {
            let handshake = tls.connect(broker.socket_host(), stream);
            stream = Box::new(handshake.await.map_err(failed)?);
        }
        Ok(Self {
            broker: broker.clone(),
            stream: Mutex::new(stream),
            received: BytesMut::new(),
            max_response_bytes: MAX_RESPONSE_BYTES,
        })
    }

    /// Sends an encoded request.
    pub async fn write(&mut self, frame: &[u8]) -> Result<(), ClientError> {
        let stream = self.stream.get_mut();
        let written = async {
            stream.write_all(frame).await?;
            stream.flush().await
        };
        written.await.map_err(|error| self.failed(error.into()))
    }

    /// The next response, without its length prefix.
    pub async fn read(&mut self) -> Result<Bytes, ClientError> {
        let stream = self.stream.get_mut();
        match read_frame(stream, &mut self.received, self.max_response_bytes).await {
            Ok(Some(response)) => Ok(response),
            Ok(None) => Err(ClientError::Closed {
                broker: self.broker.clone(),
            }),
            Err(error) => Err(self.failed(error)),
        }
    }

    fn failed(&self, error: FrameError) -> ClientError {
        let source = match error {
            // A TLS alert record.
            _ if matches!(*self.received, [0x15, 3, _, 0, 2, ..]) => {
                io::Error::other("this is a TLS listener; set --tls or --tls-ca").into()
            }
            // In TLS 1.3, a rejected client certificate shows only after the handshake.
            FrameError::Io(error) => tls::explain(error).into(),
            other => other,
        };
        let broker = self.broker.clone();
        ClientError::Connection { broker, source }
    }
}
