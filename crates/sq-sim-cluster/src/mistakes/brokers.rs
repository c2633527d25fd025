//! Sends a request to whichever running broker accepts it.

use std::rc::Rc;
use std::time::Duration;

use anyhow::{Result, anyhow};
use kafka_protocol::ResponseError;
use sq_sim::Clock;

use crate::client::Client;
use crate::host::{Host, Turmoil};
use crate::trace::now;

/// How long something that must work may fail.
pub(super) const PATIENCE: Duration = Duration::from_secs(30);
pub(super) const BACKOFF: Duration = Duration::from_millis(100);
const TIMEOUT: Duration = Duration::from_secs(5);

pub(super) struct Brokers {
    /// The one that answered last comes first.
    connections: Vec<(Rc<Host>, Client)>,
    pub(super) patience: Duration,
}

impl Brokers {
    pub(super) fn new(hosts: &[Rc<Host>]) -> Self {
        let connect = |host: &Rc<Host>| {
            let mut client = Client::new(hosts.len(), host.index);
            client.timeout = TIMEOUT;
            (Rc::clone(host), client)
        };
        Self {
            connections: hosts.iter().map(connect).collect(),
            patience: PATIENCE,
        }
    }

    pub(super) fn running(&mut self) -> impl Iterator<Item = &mut Client> {
        let all = self.connections.iter_mut();
        all.filter_map(|(host, client)| host.broker().map(|_| client))
    }

    /// Asks each broker at most once. The error is the leader's, if there is one.
    pub(super) async fn any<T>(
        &mut self,
        mut request: impl AsyncFnMut(&mut Client) -> Result<T>,
    ) -> Result<T> {
        let mut failure = None;
        for _ in 0..self.connections.len() {
            if let Some((host, client)) = self.connections.first_mut()
                && host.broker().is_some()
            {
                let error = match request(client).await {
                    Ok(value) => return Ok(value),
                    Err(error) => error,
                };
                tracing::debug!("request to {} failed: {error}", host.name);
                if failure.is_none()
                    || error.downcast_ref() != Some(&ResponseError::NotLeaderOrFollower)
                {
                    failure = Some(error);
                }
            }
            self.connections.rotate_left(1);
        }
        Err(failure.unwrap_or_else(|| anyhow!("no broker is running")))
    }

    pub(super) async fn retry<T>(
        &mut self,
        mut request: impl AsyncFnMut(&mut Client) -> Result<T>,
    ) -> Result<T> {
        let deadline = now() + self.patience;
        loop {
            match self.any(&mut request).await {
                Err(_) if now() < deadline => Turmoil.sleep(BACKOFF).await,
                outcome => return outcome,
            }
        }
    }
}
