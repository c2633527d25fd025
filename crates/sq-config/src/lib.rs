//! Broker and topic settings, documented in `sq/docs/configuration.md`.
//!
//! TOML tables are flattened to dotted keys, such as `limits.max_frame_bytes`.

mod address;
mod advice;
mod cluster;
mod compaction;
mod connections;
mod core_keys;
pub mod dynamic;
mod error;
mod file;
mod group;
mod http;
mod journal;
mod kafka_access;
pub mod kafka_names;
mod kafka_settings;
mod key;
mod keys;
mod listener_tls;
mod listeners;
mod loader;
mod log_level;
#[cfg(test)]
mod manual;
mod mirror;
mod nearest;
mod oauth;
mod policy;
mod pools;
mod principal_rules;
mod properties;
mod quota;
mod recorded;
mod remote;
mod replication_rate;
mod sasl;
mod schema_registry;
mod security;
mod security_protocol;
mod settings;
mod share;
mod sizes;
mod tls;
mod topic;
mod topic_defaults;
mod topic_edit;
pub mod topic_input;
mod topic_options;
mod transaction;
mod units;
mod url;
mod value;

use std::num::NonZeroU64;
use std::time::Duration;

pub use address::{AddressError, HostPort, host_name};
pub use cluster::ClusterSettings;
pub use compaction::{CompactionPolicy, CompactionSettings};
pub use connections::ConnectionSettings;
pub use error::ConfigError;
pub use file::EXAMPLE;
pub use group::GroupConfig;
pub use http::HttpSettings;
pub use journal::JournalSettings;
pub use key::variable_name;
pub use listeners::ListenerSettings;
pub use listeners::{DEFAULT_LISTENER, ListenerConfig};
pub use loader::Loader;
pub use log_level::LogLevel;
pub use mirror::MirrorSettings;
pub use oauth::OAuthSettings;
pub use policy::{TopicFacts, TopicPolicy, Violation};
pub use pools::{MAX_LARGE_UPLOADS, raised_limit};
pub use principal_rules::PrincipalRules;
pub use quota::{QuotaError, QuotaKind};
pub use recorded::spell_recorded;
pub use remote::{BucketUrl, Cloud, RemoteSettings, Tiering, check_endpoint};
pub use replication_rate::Throttles;
pub use sasl::SaslError;
pub use schema_registry::SchemaRegistrySettings;
pub use security::acl_principal;
pub use security::{Mechanism, SecuritySettings};
pub use security_protocol::SecurityProtocol;
pub use settings::Settings;
pub use share::{DeadLetterConfig, IsolationLevel, OffsetReset, ShareConfig};
pub use sizes::Resources;
pub use sq_roll::{Mode as RollMode, SoftMark};
pub use tls::ClientAuth;
pub use tls::TlsFiles;
pub use topic::{ConfigType, TopicConfig, TopicConfigError, TopicKey, TopicOverrides};
pub use topic_defaults::{FORMER_DEFAULT_POLICY, INHERITED_POLICY, TopicDefaults};
pub use topic_edit::{ConfigEdit, EditKind, edit_list};
pub use topic_options::{
    CLEANUP_POLICY, MIN_INSYNC_REPLICAS, REPLICATION_FACTOR, UNDO_WINDOW, WRITE_CACHING,
};
pub use topic_options::{CompressionType, FixedSetting, TimestampType};
pub use transaction::TransactionSettings;
pub use units::Unit;
pub use url::redact_url;
pub use value::Secret;

/// The maximum `sync_interval_ms`: one hour.
pub const MAX_SYNC_INTERVAL_MS: u64 = 60 * 60 * 1000;

/// Segment roll settings (`roll.*`).
#[derive(Clone, Debug, PartialEq)]
pub struct RollConfig {
    /// Whether the next segment is prepared early or only at the cap (`roll.mode`).
    pub mode: RollMode,
    /// The position in a segment at which preparation starts (`roll.soft_mark`).
    pub soft_mark: SoftMark,
    /// Concurrent segment preparations across all partitions (`roll.preparations`).
    pub preparations: usize,
    /// How long an append waits for a new segment before a retriable error (`roll.longest_wait_ms`).
    pub longest_wait: Duration,
    /// Roll records kept per partition (`roll.kept_records`).
    pub kept_records: usize,
}

impl Default for RollConfig {
    fn default() -> Self {
        Self {
            mode: RollMode::Anticipatory,
            soft_mark: SoftMark::Auto,
            preparations: 16,
            longest_wait: Duration::from_secs(5),
            kept_records: 128,
        }
    }
}

/// Metadata log settings.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct MetaConfig {
    /// An artificial commit delay for tests and benchmarks (`meta.commit_delay_ms`).
    pub commit_delay: Duration,
}

/// Background checksum verification (`scrub.*`).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ScrubConfig {
    /// The read rate per broker; `None` disables the scrub (`scrub.bytes_per_second`).
    pub bytes_per_second: Option<NonZeroU64>,
    /// The pause between passes (`scrub.pause_ms`). The first pass starts within ten minutes.
    pub pause: Duration,
}

impl Default for ScrubConfig {
    fn default() -> Self {
        Self {
            bytes_per_second: NonZeroU64::new(4 << 20),
            pause: Duration::from_hours(7 * 24),
        }
    }
}

/// Memory and connection limits (`limits.*`).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Limits {
    /// The largest request, in bytes (`limits.max_frame_bytes`).
    pub max_frame_bytes: usize,
    /// Maximum client connections (`limits.max_connections`).
    pub max_connections: usize,
    /// Request bytes in flight per connection (`limits.connection_in_flight_bytes`).
    pub connection_in_flight_bytes: usize,
    /// Bytes of requests in flight over all connections (`limits.node_in_flight_bytes`).
    pub node_in_flight_bytes: usize,
    /// The largest fetch response, unless its first batch is larger (`limits.max_fetch_bytes`).
    pub max_fetch_bytes: usize,
    /// Fetch response bytes in flight per broker (`limits.fetch_memory_bytes`).
    pub fetch_memory_bytes: usize,
    /// The size of the cache of newest batches; 0 disables it (`limits.tail_cache_bytes`).
    pub tail_cache_bytes: usize,
    /// The most bytes decompressed in one piece (`limits.max_decompressed_bytes`).
    pub max_decompressed_bytes: usize,
}

const MIB: usize = 1024 * 1024;

impl Default for Limits {
    fn default() -> Self {
        Self {
            max_frame_bytes: 100 * MIB,
            max_connections: 1_024,
            connection_in_flight_bytes: 128 * MIB,
            node_in_flight_bytes: 512 * MIB,
            max_fetch_bytes: 55 * MIB,
            fetch_memory_bytes: 512 * MIB,
            tail_cache_bytes: 64 * MIB,
            max_decompressed_bytes: 128 * MIB,
        }
    }
}

impl Settings {
    /// Sets the sync interval. 0 syncs before every acknowledgement.
    pub fn sync_every_ms(&mut self, interval_ms: u64) {
        self.sync_interval = (interval_ms > 0).then(|| Duration::from_millis(interval_ms));
    }

    /// Checks constraints that span several keys.
    ///
    /// # Errors
    /// The advertised address is unreachable, or a limit exceeds the one that encloses it.
    fn validate_addresses_and_limits(&self) -> Result<(), ConfigError> {
        match &self.advertise {
            Some(advertise) if advertise.is_unspecified() || advertise.port == 0 => {
                return Err(ConfigError::UnreachableAdvertise {
                    advertise: advertise.clone(),
                });
            }
            None if self.listen.or_host_name().is_unspecified() => {
                return Err(ConfigError::AdvertiseNeeded {
                    listen: self.listen.clone(),
                });
            }
            _ => {}
        }
        let limits = &self.limits;
        for (inner_key, inner, outer_key, outer) in [
            (
                "limits.max_frame_bytes",
                limits.max_frame_bytes,
                "limits.connection_in_flight_bytes",
                limits.connection_in_flight_bytes,
            ),
            (
                "limits.connection_in_flight_bytes",
                limits.connection_in_flight_bytes,
                "limits.node_in_flight_bytes",
                limits.node_in_flight_bytes,
            ),
            (
                "limits.max_fetch_bytes",
                limits.max_fetch_bytes,
                "limits.fetch_memory_bytes",
                limits.fetch_memory_bytes,
            ),
        ] {
            if inner > outer {
                return Err(ConfigError::LimitBeyond {
                    inner_key,
                    inner,
                    outer_key,
                    outer,
                });
            }
        }
        Ok(())
    }

    /// Rejects test-only settings.
    ///
    /// # Errors
    /// [`ConfigError::OnlyInTests`].
    pub fn refuse_test_settings(&self) -> Result<(), ConfigError> {
        if self.meta.commit_delay.is_zero() {
            Ok(())
        } else {
            Err(ConfigError::OnlyInTests {
                key: "meta.commit_delay_ms",
            })
        }
    }

    /// The address returned to clients, given the bound port.
    pub fn advertised(&self, bound_port: u16) -> HostPort {
        self.advertise.clone().unwrap_or_else(|| HostPort {
            port: bound_port,
            ..self.listen.or_host_name()
        })
    }
}

#[cfg(test)]
mod tests {
    use super::{ConfigError, Settings};

    #[test]
    fn unreachable_addresses_are_not_advertised() {
        // Regression: a broker advertised 0.0.0.0, so clients connected to themselves and timed out
        // without explanation.
        for listen in ["0.0.0.0:9092", "[::]:9092"] {
            let mut config = Settings::from_toml(&format!("listen = \"{listen}\"")).unwrap();
            let error = config.validate().unwrap_err();
            assert!(matches!(error, ConfigError::AdvertiseNeeded { .. }));
            assert!(error.to_string().contains("set advertise"), "{error}");
            for advertise in ["0.0.0.0:9092", "[::]:9092", "broker.test:0"] {
                config.advertise = Some(advertise.parse().unwrap());
                let error = config.validate().unwrap_err();
                assert!(
                    matches!(error, ConfigError::UnreachableAdvertise { .. }),
                    "{error}"
                );
            }
            config.advertise = Some("broker.test:19092".parse().unwrap());
            assert_eq!(config.validate(), Ok(()));
            assert_eq!(config.advertised(9092).to_string(), "broker.test:19092");
        }
    }

    #[test]
    fn the_bound_port_is_advertised_by_default() {
        let config = Settings::from_toml("listen = \"localhost:0\"").unwrap();
        assert_eq!(config.validate(), Ok(()));
        assert_eq!(config.advertised(43_210).to_string(), "localhost:43210");
    }

    #[test]
    fn a_limit_above_its_enclosing_limit_is_refused() {
        for (text, message) in [
            (
                "[limits]\nconnection_in_flight_bytes = 1048576",
                "limits.max_frame_bytes (104857600) must not exceed \
                 limits.connection_in_flight_bytes (1048576)",
            ),
            (
                "[limits]\nnode_in_flight_bytes = 104857600",
                "limits.connection_in_flight_bytes (134217728) must not exceed \
                 limits.node_in_flight_bytes (104857600)",
            ),
            (
                "[limits]\nfetch_memory_bytes = 1048576",
                "limits.max_fetch_bytes (57671680) must not exceed \
                 limits.fetch_memory_bytes (1048576)",
            ),
        ] {
            let config = Settings::from_toml(text).unwrap();
            assert_eq!(config.validate().unwrap_err().to_string(), message);
        }
    }
}
