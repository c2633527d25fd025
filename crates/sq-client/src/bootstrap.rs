//! Bootstrap addresses, and the first connection to a cluster.

use std::time::Duration;

use async_trait::async_trait;
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use sq_config::HostPort;

use crate::connection::Connection;
use crate::error::ClientError;
use crate::transport::Dialer;

/// How long an address may be silent before the next one is tried as well.
const HEAD_START: Duration = Duration::from_millis(500);

/// Where a cluster is, and how to connect to it.
#[derive(Clone, Debug)]
pub struct Config {
    /// The addresses to try, in order. Empty means `127.0.0.1:9092`.
    pub bootstrap: Vec<HostPort>,
    pub dialer: Dialer,
}

/// Something that yields a [`Config`], such as flags that name files.
#[async_trait]
pub trait ConfigSource: Sync {
    async fn config(&self) -> Result<Config, ClientError>;

    /// Learns which bootstrap address has answered, or why none has.
    fn report_connection(&self, _dialer: &Dialer, _outcome: Result<&HostPort, &ClientError>) {}
}

#[async_trait]
impl ConfigSource for Config {
    async fn config(&self) -> Result<Config, ClientError> {
        Ok(self.clone())
    }
}

/// Connects to the first address that answers. The error has the cause for each address.
pub async fn connect_to_any(
    addresses: &[HostPort],
    dialer: &Dialer,
) -> Result<(HostPort, Connection), ClientError> {
    let (mut untried, mut attempts) = (addresses.iter(), FuturesUnordered::new());
    let mut errors = Vec::new();
    loop {
        attempts.extend(untried.next().map(|address| async move {
            let connection = Connection::open(dialer, address).await?;
            Ok((address.clone(), connection))
        }));
        tokio::select! {
            biased;
            outcome = attempts.next() => match outcome {
                Some(Ok(connected)) => return Ok(connected),
                Some(Err(error)) => errors.push(error),
                None => break,
            },
            () = dialer.clock.sleep(HEAD_START) => {}
        }
    }
    Err(match <[ClientError; 1]>::try_from(errors) {
        Ok([only]) => only,
        Err(errors) => {
            let causes: Vec<_> = errors.iter().map(ToString::to_string).collect();
            let message = format!("every bootstrap address failed:\n  {}", causes.join("\n  "));
            ClientError::unconnected(addresses, message)
        }
    })
}
