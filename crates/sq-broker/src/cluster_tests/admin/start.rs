//! Starts that may fail, and whose retention settings differ.

use super::super::*;
use crate::broker::{BrokerEnv, StartError};

impl Cluster {
    /// Like [`boot`](Self::boot) for one broker, with these lines in place of the usual settings.
    pub(super) async fn try_boot(&mut self, id: u32, settings: &str) -> Result<(), StartError> {
        self.starts += 1;
        let new = || InMemoryFileSystem::with_clock(id.into(), Arc::new(SystemClock));
        let disk = self.disks.entry(id).or_insert_with(new);
        let text = format!("reserve_bytes = 0\nretention_check_interval_ms = 500\n{settings}");
        let mut settings = Settings::from_toml(&text).unwrap();
        (settings.data_dir, settings.inline_decoding) = (DIR.into(), true);
        if !self.is_standalone {
            let peer = |id| HostPort::new("127.0.0.1", u16::try_from(9100 + id).unwrap());
            settings.cluster.peer_listen = Some(peer(id));
            settings.cluster.bootstrap = id == 1;
            settings.cluster.join.extend((id > 1).then(|| peer(1)));
        }
        let env = broker_env(disk, self.starts, Arc::new(SystemClock));
        let (address, network) = (HostPort::new("localhost", 9092), self.network.clone());
        let broker = Broker::start(
            settings,
            address,
            BrokerEnv {
                network: Arc::new(network),
                ..env
            },
        )
        .await?;
        self.brokers.insert(id, broker);
        pass(5).await;
        Ok(())
    }
}
