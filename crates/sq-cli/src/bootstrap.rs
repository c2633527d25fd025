//! Lists of bootstrap addresses, and the first connection to a cluster.

use std::str::FromStr;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use sq_config::{AddressError, HostPort};
use sq_sim::{Clock, SystemClock};

use crate::client::{Client, ClientError};
use crate::credentials::Credentials;

/// How long an address may be silent before the next one is tried as well.
const HEAD_START: Duration = Duration::from_millis(500);

/// One or more addresses.
#[derive(Clone, Debug)]
pub(crate) struct AddressList(pub(crate) Vec<HostPort>);

impl FromStr for AddressList {
    type Err = AddressError;

    fn from_str(text: &str) -> Result<Self, AddressError> {
        let mut entries = entries(text);
        let first = entries.next().unwrap_or(text);
        let all = std::iter::once(first).chain(entries).map(str::parse);
        all.collect::<Result<_, _>>().map(Self)
    }
}

/// Splits a list at commas and spaces.
pub(crate) fn entries(list: &str) -> impl Iterator<Item = &str> {
    list.split(|c: char| c == ',' || c.is_whitespace())
        .filter(|entry| !entry.is_empty())
}

/// Connects to the first address that answers. The error has the cause for each address.
pub(crate) async fn connect_to_any(
    addresses: &[HostPort],
    timeout: Duration,
    credentials: &Credentials,
) -> Result<(HostPort, Client), ClientError> {
    let (mut untried, mut attempts) = (addresses.iter(), FuturesUnordered::new());
    let mut errors = Vec::new();
    loop {
        attempts.extend(untried.next().map(|address| async move {
            let client = Client::connect_with(address, timeout, credentials).await?;
            Ok((address.clone(), client))
        }));
        tokio::select! {
            biased;
            outcome = attempts.next() => match outcome {
                Some(Ok(connected)) => return Ok(connected),
                Some(Err(error)) => errors.push(error),
                None => break,
            },
            () = SystemClock.sleep(HEAD_START) => {}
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
