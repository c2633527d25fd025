//! Configuration errors.

use sq_roll::InvalidSoftMark;

use super::advice;
use super::topic::TopicConfigError;
use super::{AddressError, HostPort};

/// An invalid configuration. The message names the key.
#[derive(Clone, Debug, PartialEq, thiserror::Error)]
pub enum ConfigError {
    /// The text is not TOML.
    #[error("invalid TOML: {reason}")]
    Syntax {
        /// The parser's message, with line and column.
        reason: String,
    },
    /// There is no such key.
    #[error("unknown key {key}{}", advice::suffix(advice::for_key(key), *nearest))]
    UnknownKey {
        /// The key, its tables before it.
        key: String,
        /// The key that was probably meant, if any. Its unit may differ.
        nearest: Option<&'static str>,
    },
    /// An `SQ_` variable that resembles a setting.
    #[error("there is no such setting; {hint}")]
    UnknownVariable {
        /// What to use instead.
        hint: String,
    },
    /// A setting that has no effect, so that the broker would protect less than it seems to.
    #[error("{key} has no effect; {remedy}, or remove it")]
    Unused {
        /// The key, or its table.
        key: &'static str,
        /// What would give it an effect.
        remedy: &'static str,
    },
    /// A value of another type.
    #[error("{key}: expected {wanted}, found {found}")]
    WrongType {
        /// The key.
        key: &'static str,
        /// The expected type.
        wanted: &'static str,
        /// The actual type.
        found: &'static str,
    },
    /// A number out of range.
    #[error("{key}: {value} is not between {least} and {most}")]
    OutOfRange {
        /// The key.
        key: &'static str,
        /// The rejected input.
        value: i64,
        /// The minimum.
        least: i64,
        /// The maximum.
        most: i64,
    },
    /// An invalid address.
    #[error("{key}: {source}")]
    Address {
        /// The key.
        key: &'static str,
        /// The cause.
        source: AddressError,
    },
    /// An unsupported value.
    #[error("{key}: {found:?} is neither {known}")]
    UnknownValue {
        /// The key.
        key: &'static str,
        /// The rejected input.
        found: String,
        /// The supported values.
        known: &'static str,
    },
    /// Invalid principal mapping rules.
    #[error("{key}: {reason}")]
    Rules {
        /// The key.
        key: &'static str,
        /// The rule, and what is wrong with it.
        reason: String,
    },
    /// Not a soft mark.
    #[error("{key}: {source}")]
    SoftMark {
        /// The key.
        key: &'static str,
        /// The cause.
        source: InvalidSoftMark,
    },
    /// A test-only setting was used without `--unsafe-test-settings`.
    #[error("{key} is for tests and benchmarks: it requires --unsafe-test-settings")]
    OnlyInTests {
        /// The key.
        key: &'static str,
    },
    /// A path that is empty.
    #[error("{key}: a path is required")]
    EmptyPath {
        /// The key.
        key: &'static str,
    },
    /// An invalid topic default.
    #[error("topic.{0}")]
    Topic(#[from] TopicConfigError),
    /// `advertise` is a wildcard address or has port 0.
    #[error(
        "advertise: clients can't connect to {advertise}; give a host and port that they can reach"
    )]
    UnreachableAdvertise {
        /// The rejected input.
        advertise: HostPort,
    },
    /// `listen` is a wildcard address and `advertise` is unset.
    #[error(
        "listen: {listen} is a wildcard address, which clients cannot connect to: \
         set advertise (or --advertise HOST:PORT)"
    )]
    AdvertiseNeeded {
        /// The listen address.
        listen: HostPort,
    },
    /// A limit exceeds the limit that encloses it.
    #[error("{inner_key} ({inner}) must not exceed {outer_key} ({outer})")]
    LimitBeyond {
        /// The key that is too large.
        inner_key: &'static str,
        /// Its value.
        inner: usize,
        /// The key that contains it.
        outer_key: &'static str,
        /// Its value.
        outer: usize,
    },
}
