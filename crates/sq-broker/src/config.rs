//! Broker and topic settings, documented in `sq/docs/configuration.md`.

pub use sq_config::{
    AddressError, ClusterSettings, CompressionType, Config, ConfigError, ConfigType, EXAMPLE,
    FixedSetting, GroupConfig, HostPort, HttpSettings, JournalSettings, Limits, ListenerSettings,
    MAX_SYNC_INTERVAL_MS, Mechanism, MetaConfig, RollConfig, ScrubConfig, Secret, SecuritySettings,
    Settings, TimestampType, TlsFiles, TopicConfig, TopicConfigError, TopicKey, TopicOverrides,
};
pub use sq_roll::{Mode as RollMode, SoftMark};
