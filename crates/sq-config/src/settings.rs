//! The complete set of `sq.toml` settings.

use std::path::PathBuf;
use std::time::Duration;

use sq_meta::{OwnProtection, Protection};

use super::{
    ClientAuth, ConfigError, GroupConfig, HostPort, Limits, ListenerConfig, Loader, Mechanism,
    MetaConfig, RollConfig, ScrubConfig, TopicConfig,
};

/// All broker settings.
#[derive(Clone, Debug, PartialEq)]
#[expect(
    clippy::struct_excessive_bools,
    reason = "each is a setting of its own"
)]
pub struct Settings {
    /// Where to listen (`listen`). Port 0 lets the system choose.
    pub listen: HostPort,
    /// The address returned to clients (`advertise`); by default the listen address.
    pub advertise: Option<HostPort>,
    /// The data directory (`data_dir`).
    pub data_dir: PathBuf,
    /// Whether topics are created on first use (`auto_create_topics`).
    pub auto_create_topics: bool,
    /// The default partition count (`default_partitions`).
    pub default_partitions: u32,
    /// How long an idle producer's state is kept (`producer_id_expiry_ms`).
    pub producer_id_expiry: Duration,
    /// Idle time after which a partition writes a sync marker (`idle_mark_ms`).
    pub idle_mark: Duration,
    /// Turns write caching on for a standalone broker's topics (`sync_interval_ms`).
    pub sync_interval: Option<Duration>,
    /// Whether appends use direct I/O (`direct_writes`).
    pub direct_writes: bool,
    /// Disk space reserved for deletion and shutdown on a full disk (`reserve_bytes`).
    pub reserve_bytes: u64,
    /// Bytes of deleted segments kept for recycling, per broker (`spare_segment_bytes`).
    pub spare_segment_bytes: u64,
    /// Bytes between a partition's recovery points; 0 disables them (`recovery_point_bytes`).
    pub recovery_point_bytes: u64,
    /// The interval between retention checks (`retention_check_interval_ms`).
    pub retention_check_interval: Duration,
    /// Background checksum verification (`scrub.*`).
    pub scrub: ScrubConfig,
    /// Segment roll settings (`roll.*`).
    pub roll: RollConfig,
    /// The metadata log (`meta.*`).
    pub meta: MetaConfig,
    /// Topic defaults (`topic.*`).
    pub topic: TopicConfig,
    /// Memory and connection limits (`limits.*`).
    pub limits: Limits,
    /// Named listeners and their certificates.
    pub listeners: super::ListenerSettings,
    /// Group coordinator settings.
    pub group: GroupConfig,
    /// Health checks, metrics and the console.
    pub http: super::HttpSettings,
    /// Cluster membership (`cluster.*`).
    pub cluster: super::ClusterSettings,
    /// Authentication and authorization (`security.*`).
    pub security: super::SecuritySettings,
    /// The shared journal (`journal.*`).
    pub journal: super::JournalSettings,
    /// Validates and decompresses batches on the calling thread, for deterministic simulation. Not
    /// an `sq.toml` key.
    pub inline_decoding: bool,
    /// Whether `sq serve` derives the connection limit from the open-file limit. True unless
    /// `limits.max_connections` is set.
    pub derive_max_connections: bool,
    /// Memory for idempotent producer state across all partitions (`limits.producer_state_bytes`).
    pub producer_state_bytes: usize,
    /// The memory from which default sizes are derived (`limits.memory_bytes`).
    pub memory_bytes: Option<u64>,
    /// `None` leaves only the fixed limit on partitions.
    pub partition_memory_bytes: Option<usize>,
    /// Consumers beyond it send full fetches.
    pub fetch_session_bytes: usize,
    /// Share sessions and their queues, without the records that were read for them.
    pub share_session_bytes: usize,
    /// The running time for which deleted records can be brought back.
    pub undo_window_ms: u64,
    pub topic_defaults: super::TopicDefaults,
    pub policy: super::TopicPolicy,
    pub throttles: super::Throttles,
    pub compaction: super::CompactionSettings,
    pub transaction: super::TransactionSettings,
    pub remote: super::RemoteSettings,
    pub mirror: super::MirrorSettings,
    pub schema_registry: super::SchemaRegistrySettings,
    pub connections: super::ConnectionSettings,
    /// `None` leaves the log to `SQ_LOG`.
    pub log_level: Option<super::LogLevel>,
    pub origins: super::recorded::Origins,
}

impl Default for Settings {
    fn default() -> Self {
        Self {
            listen: HostPort::new("127.0.0.1", 9092),
            advertise: None,
            data_dir: PathBuf::from("./sq-data"),
            auto_create_topics: true,
            default_partitions: 1,
            producer_id_expiry: Duration::from_hours(24),
            idle_mark: Duration::from_millis(100),
            sync_interval: None,
            direct_writes: true,
            reserve_bytes: 16 << 20,
            spare_segment_bytes: 2 << 30,
            recovery_point_bytes: 64 << 20,
            retention_check_interval: Duration::from_mins(5),
            scrub: ScrubConfig::default(),
            roll: RollConfig::default(),
            meta: MetaConfig::default(),
            topic: TopicConfig::default(),
            limits: Limits::default(),
            listeners: super::ListenerSettings::default(),
            group: GroupConfig::default(),
            http: super::HttpSettings::default(),
            cluster: super::ClusterSettings::default(),
            security: super::SecuritySettings::default(),
            journal: super::JournalSettings::default(),
            inline_decoding: false,
            derive_max_connections: true,
            producer_state_bytes: 256 << 20,
            memory_bytes: None,
            partition_memory_bytes: None,
            fetch_session_bytes: 128 << 20,
            share_session_bytes: 256 << 20,
            undo_window_ms: 86_400_000,
            topic_defaults: super::TopicDefaults::default(),
            policy: super::TopicPolicy::default(),
            throttles: super::Throttles::default(),
            compaction: super::CompactionSettings::default(),
            transaction: super::TransactionSettings::default(),
            remote: super::RemoteSettings::default(),
            mirror: super::MirrorSettings::default(),
            schema_registry: super::SchemaRegistrySettings::default(),
            connections: super::ConnectionSettings::default(),
            log_level: None,
            origins: super::recorded::Origins::default(),
        }
    }
}

impl Settings {
    /// Parses an `sq.toml`. Call [`validate`](Self::validate) after applying any overrides.
    ///
    /// # Errors
    /// [`ConfigError`], naming the key.
    pub fn from_toml(text: &str) -> Result<Self, ConfigError> {
        let mut loader = Loader::default();
        loader.file(text)?;
        Ok(loader.settings)
    }

    /// Checks constraints that span several keys.
    ///
    /// # Errors
    /// [`ConfigError`], naming the keys.
    pub fn validate(&self) -> Result<(), ConfigError> {
        self.listeners.validate(self)?;
        self.cluster.validate()?;
        self.security.validate()?;
        self.remote.validate(&self.data_dir)?;
        self.journal.validate(&self.data_dir)?;
        self.http.validate(&self.listeners.tls)?;
        self.schema_registry.validate()?;
        self.policy.validate()?;
        self.refuse_unused()?;
        if self.cluster.requires_cluster() {
            self.validate_member()?;
        }
        self.config_as_given().validate_addresses_and_limits()
    }

    /// Such a setting shows that the broker was meant to protect more than it would.
    fn refuse_unused(&self) -> Result<(), ConfigError> {
        const LOGINS: &str = "add a SASL_SSL listener";
        let (listeners, security) = (&self.listeners, &self.security);
        let has_https = self.http.listen.is_some() && self.http.tls;
        let uses_tls = has_https || listeners.iter().any(|l| l.protocol.uses_tls());
        let is_open = self.protection().protection == Protection::None
            && !listeners.iter().any(|l| l.protocol.uses_sasl());
        let unused = [
            (
                listeners.tls.is_set() && !uses_tls,
                "[tls]",
                "add an SSL or SASL_SSL listener",
            ),
            (
                listeners.has_only_protocols(),
                "listener_protocols",
                "set listeners",
            ),
            (
                is_open && security.bootstrap_password.is_some(),
                "security.bootstrap_password",
                LOGINS,
            ),
            (
                is_open && security.bootstrap_password_file.is_some(),
                "security.bootstrap_password_file",
                LOGINS,
            ),
            (
                is_open && security.oauth.issuer.is_some(),
                "[security.oauth]",
                LOGINS,
            ),
            (
                is_open && security.sasl_mechanisms != Mechanism::ALL,
                "security.sasl_mechanisms",
                LOGINS,
            ),
            (
                !security.authorization && !security.super_users.is_empty(),
                "security.super_users",
                "set security.authorization = true",
            ),
        ];
        match unused.into_iter().find(|(is_unused, ..)| *is_unused) {
            Some((_, key, remedy)) => Err(ConfigError::Unused { key, remedy }),
            None => Ok(()),
        }
    }

    /// Whether authentication or authorization is on.
    pub fn is_secured(&self) -> bool {
        self.authenticates_clients() || self.security.authorization
    }

    /// The SASL mechanisms that listeners offer. An issuer adds OAUTHBEARER, unless the list was given.
    pub fn offered_mechanisms(&self) -> Vec<Mechanism> {
        let mut offered = self.security.sasl_mechanisms.clone();
        if self.security.oauth.issuer.is_some()
            && !self.origins.given.contains("security.sasl_mechanisms")
            && offered == Mechanism::ALL
        {
            offered.push(Mechanism::OAuthBearer);
        }
        offered
    }

    /// How the broker keeps anonymous clients out.
    pub fn protection(&self) -> OwnProtection {
        let authenticates =
            |l: ListenerConfig| l.protocol.uses_sasl() || l.client_auth == ClientAuth::Required;
        let protection = if self.security.authorization {
            Protection::Authorization
        } else if !self.listeners.is_empty() && self.listeners.iter().all(authenticates) {
            Protection::Authentication
        } else {
            Protection::None
        };
        OwnProtection {
            protection,
            force: self.security.allow_weaker_than_cluster,
        }
    }

    /// Without a secret, any local process could join and serve the data to anonymous clients.
    pub fn validate_member(&self) -> Result<(), ConfigError> {
        if self.is_secured() && self.cluster.secret_file.is_none() {
            return Err(ConfigError::WrongType {
                key: "cluster.secret_file",
                wanted: "a secret (--secret-file) in a cluster with authentication or authorization",
                found: "none",
            });
        }
        Ok(())
    }
}
