//! The `[cluster]` settings.

use std::path::PathBuf;
use std::time::Duration;

use toml::Value;

use super::key::{Key, key};
use super::value::{
    MAX_BYTES, address, boolean, delay, integer, list, millis, neither, path, string, whole,
};
use super::{ConfigError, ConfigType, HostPort};

pub(super) const KEYS: &[Key] = &[
    key!("cluster.join" => cluster.join = list(address)),
    key!("cluster.initial_brokers" => cluster.initial_brokers = list(address)),
    key!("cluster.peer_listen" => cluster.peer_listen = Some(address())),
    key!("cluster.peer_advertise" => cluster.peer_advertise = Some(address())),
    key!("cluster.secret_file" => cluster.secret_file = Some(path())),
    key!("cluster.previous_secret_file" => cluster.previous_secret_file = Some(path())),
    key!("cluster.rack" => cluster.rack = Some(string()))
        .kafka("broker.rack")
        .described(ConfigType::String, "The broker's failure domain."),
    key!("cluster.rack_local_reads" => cluster.rack_local_reads = boolean())
        .dynamic()
        .described(ConfigType::Boolean, "Whether consumers with client.rack read within their rack."),
    key!("cluster.voters" => cluster.voters = voters()),
    key!("cluster.repair_delay_ms" => cluster.repair_delay = millis()),
    key!("cluster.repair_bytes_per_second" => cluster.repair_bytes_per_second = whole(1024, MAX_BYTES))
        .dynamic()
        .described(ConfigType::Long, "The rate of copies that restore replicas."),
    key!("cluster.balance_bytes_per_second" => cluster.balance_bytes_per_second = whole(1024, MAX_BYTES))
        .dynamic()
        .described(ConfigType::Long, "The rate of copies that balance the disks."),
    key!("cluster.slow_broker_ms" => cluster.slow_broker = delay(60_000)),
    key!("cluster.default_replication_factor" => cluster.default_replication_factor = whole(1, 15))
        .kafka("default.replication.factor"),
    key!("cluster.min_insync_replicas" => cluster.min_insync_replicas = Some(whole(1, 15)))
        .dynamic()
        .kafka("min.insync.replicas"),
    key!("cluster.peer_delay_ms" => cluster.peer_delay = delay(200)),
];

/// Cluster membership settings. With the defaults, a new data directory is standalone.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClusterSettings {
    /// Creates a cluster unless the directory is already a member, or a seed in `join` is one or is
    /// listed before this broker. It has no key, because brokers that shared it in a file without
    /// seeds would each create their own cluster.
    pub bootstrap: bool,
    /// Whether the seeds came from `--join`. With `bootstrap`, every broker may have that command line.
    pub has_join_flag: bool,
    /// Client or peer addresses of existing brokers (`cluster.join`).
    pub join: Vec<HostPort>,
    pub initial_brokers: Vec<HostPort>,
    /// The peer listener; `None` picks a free loopback port (`cluster.peer_listen`).
    pub peer_listen: Option<HostPort>,
    /// The address that peers connect to (`cluster.peer_advertise`).
    pub peer_advertise: Option<HostPort>,
    /// The file that holds the shared secret (`cluster.secret_file`).
    pub secret_file: Option<PathBuf>,
    pub previous_secret_file: Option<PathBuf>,
    /// Certificates for mutual TLS between brokers (`cluster.tls.*`).
    pub tls: super::TlsFiles,
    /// The broker's failure domain (`cluster.rack`).
    pub rack: Option<String>,
    /// The number of Raft voters, 3 or 5 (`cluster.voters`).
    pub voters: usize,
    /// How long a broker may be down before its replicas are copied (`cluster.repair_delay_ms`).
    pub repair_delay: Duration,
    /// The rate at which a broker copies replicas (`cluster.repair_bytes_per_second`).
    pub repair_bytes_per_second: u64,
    pub balance_bytes_per_second: u64,
    pub rack_local_reads: bool,
    pub slow_broker: Duration,
    pub default_replication_factor: usize,
    pub min_insync_replicas: Option<usize>,
    /// An artificial one-way delay for tests and benchmarks (`cluster.peer_delay_ms`).
    pub peer_delay: Duration,
}

impl Default for ClusterSettings {
    fn default() -> Self {
        Self {
            bootstrap: false,
            has_join_flag: false,
            join: Vec::new(),
            initial_brokers: Vec::new(),
            peer_listen: None,
            peer_advertise: None,
            secret_file: None,
            previous_secret_file: None,
            tls: super::TlsFiles::default(),
            rack: None,
            rack_local_reads: true,
            voters: 3,
            repair_delay: Duration::from_secs(30),
            repair_bytes_per_second: 64 << 20,
            balance_bytes_per_second: 32 << 20,
            slow_broker: Duration::from_millis(20),
            default_replication_factor: 3,
            min_insync_replicas: None,
            peer_delay: Duration::ZERO,
        }
    }
}

impl ClusterSettings {
    /// Whether the settings rule out running standalone.
    pub fn requires_cluster(&self) -> bool {
        self.bootstrap
            || !self.join.is_empty()
            || self.peer_listen.is_some()
            || self.peer_advertise.is_some()
            || self.secret_file.is_some()
            || self.tls.is_set()
    }

    pub(super) fn validate(&self) -> Result<(), ConfigError> {
        let invalid = |key, wanted, found| Err(ConfigError::WrongType { key, wanted, found });
        if self.tls.is_set() && (self.tls.cert_file.is_none() || self.tls.ca_file.is_none()) {
            return invalid("cluster.tls", "cert_file and ca_file", "one missing");
        }
        if self.previous_secret_file.is_some() && self.secret_file.is_none() {
            return invalid(
                "cluster.secret_file",
                "the new secret's file",
                "only cluster.previous_secret_file",
            );
        }
        if self
            .rack
            .as_ref()
            .is_some_and(|rack| !(1..=255).contains(&rack.len()))
        {
            return invalid("cluster.rack", "1 to 255 bytes", "an empty or longer name");
        }
        if self
            .peer_advertise
            .as_ref()
            .is_some_and(|address| address.is_unspecified() || address.port == 0)
        {
            return invalid(
                "cluster.peer_advertise",
                "an address that peers can connect to",
                "a wildcard or port 0",
            );
        }
        Ok(())
    }

    pub fn refuse_test_settings(&self) -> Result<(), ConfigError> {
        self.peer_delay
            .is_zero()
            .then_some(())
            .ok_or(ConfigError::OnlyInTests {
                key: "cluster.peer_delay_ms",
            })
    }
}

fn voters(key: &'static str, value: &Value) -> Result<usize, ConfigError> {
    match integer(key, value)? {
        3 => Ok(3),
        5 => Ok(5),
        other => Err(neither(key, &other.to_string(), "3 nor 5")),
    }
}
