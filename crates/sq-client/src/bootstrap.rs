//! Bootstrap addresses, and the first connection to a cluster.

use std::time::Duration;

use async_trait::async_trait;
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use kafka_protocol::messages::MetadataRequest;
use sq_config::HostPort;
use sq_macros::boxed;

use crate::connection::Connection;
use crate::error::ClientError;
use crate::transport::Dialer;

/// How long an address may be silent before the next one is tried as well.
const HEAD_START: Duration = Duration::from_millis(500);
/// How long the other addresses may be silent once a broker without a controller has answered.
const LAST_CHANCE: Duration = Duration::from_secs(2);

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

/// Connects to the first broker that answers and has a controller, or else to the first that answers.
/// The error has the cause for each address.
#[boxed]
pub async fn connect_to_any(
    addresses: &[HostPort],
    dialer: &Dialer,
) -> Result<(HostPort, Connection), ClientError> {
    let mut untried = addresses.iter();
    let mut attempts = FuturesUnordered::new();
    let mut errors = Vec::new();
    let mut last_choice = None;
    loop {
        attempts.extend(untried.next().map(|address| async move {
            let mut connection = Connection::open(dialer, address).await?;
            let is_good = addresses.len() == 1 || has_controller(&mut connection).await?;
            Ok((address, is_good.then_some(connection)))
        }));
        let is_last_chance = last_choice.is_some() && untried.len() == 0;
        let wait = if is_last_chance {
            LAST_CHANCE
        } else {
            HEAD_START
        };
        tokio::select! {
            biased;
            outcome = attempts.next() => match outcome {
                Some(Ok((address, Some(connection)))) => return Ok((address.clone(), connection)),
                Some(Ok((address, None))) => last_choice = last_choice.or(Some(address)),
                Some(Err(error)) => errors.push(error),
                None => break,
            },
            () = dialer.clock.sleep(wait) => if is_last_chance { break },
        }
    }
    // It can still report its status, and so tell the user what is wrong.
    if let Some(address) = last_choice {
        return Ok((address.clone(), Connection::open(dialer, address).await?));
    }
    Err(match <[ClientError; 1]>::try_from(errors) {
        Ok([only]) => only,
        Err(errors) => {
            let causes: Vec<_> = errors.iter().map(ToString::to_string).collect();
            let message = format!("every bootstrap address failed:\n  {}", causes.join("\n  "));
            ClientError::Unconnected(message)
        }
    })
}

async fn has_controller(connection: &mut Connection) -> Result<bool, ClientError> {
    let request = MetadataRequest::default().with_topics(Some(Vec::new()));
    match connection.call(&request).await {
        Ok(metadata) => Ok(metadata.controller_id.0 >= 0),
        Err(error @ ClientError::Timeout { .. }) => Err(error),
        // A broker that waits for a quorum closes the connection.
        Err(_) => Ok(false),
    }
}
