//! The certificates with which this broker is connected to sources.

use parking_lot::Mutex;
use sq_client::Credentials;
use sq_security::tls::{Expiry, WeakConnector};

/// The path of each properties file that was read, and its connectors, oldest first.
#[derive(Default)]
pub(crate) struct Certificates(Mutex<Vec<(String, Vec<WeakConnector>)>>);

impl Certificates {
    /// Also logs the file's warnings, unless an open connection has done so.
    pub(crate) fn add(&self, path: &str, credentials: &Credentials) {
        let mut all = self.0.lock();
        all.retain(|(_, connectors)| is_in_use(connectors));
        if all.iter().all(|(known, _)| known != path) {
            for warning in &credentials.warnings {
                tracing::warn!(path, "{warning}");
            }
        }
        all.push((path.to_owned(), credentials.connectors()));
    }

    /// From the latest read. An open connection outlives its certificate, so older ones do not matter.
    pub(crate) fn expiries(&self, path: &str) -> Vec<Expiry> {
        let all = self.0.lock();
        let latest = all
            .iter()
            .rfind(|(known, connectors)| known == path && is_in_use(connectors));
        let connectors = latest.into_iter().flat_map(|(_, connectors)| connectors);
        connectors
            .filter_map(WeakConnector::upgrade)
            .flat_map(|c| c.expiries())
            .collect()
    }
}

fn is_in_use(connectors: &[WeakConnector]) -> bool {
    connectors.iter().any(|weak| weak.upgrade().is_some())
}
