//! The kinds of quota, under Kafka's names.

use std::str::FromStr;

use sq_util::quote::quote;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum QuotaKind {
    Produce,
    Fetch,
    /// In percent of one thread.
    RequestTime,
    /// Partitions created or deleted.
    Mutations,
    /// New connections. It is the only quota of an address.
    Connections,
}

/// A quota that is refused.
#[derive(Clone, Debug, PartialEq, thiserror::Error)]
pub enum QuotaError {
    #[error(
        "unknown quota {0:?}; the quotas are producer_byte_rate, consumer_byte_rate, request_percentage, \
         controller_mutation_rate and connection_creation_rate"
    )]
    Unknown(String),
    #[error("{}: {value} is not {expected}", kind.name())]
    Value {
        kind: QuotaKind,
        value: f64,
        expected: &'static str,
    },
}

impl QuotaKind {
    /// The quotas of users and client ids.
    pub const OF_CLIENTS: [Self; 4] = [
        Self::Produce,
        Self::Fetch,
        Self::RequestTime,
        Self::Mutations,
    ];

    pub const fn name(self) -> &'static str {
        match self {
            Self::Produce => "producer_byte_rate",
            Self::Fetch => "consumer_byte_rate",
            Self::RequestTime => "request_percentage",
            Self::Mutations => "controller_mutation_rate",
            Self::Connections => "connection_creation_rate",
        }
    }

    pub fn is_in_bytes(self) -> bool {
        matches!(self, Self::Produce | Self::Fetch)
    }

    /// Accepts the values that Kafka does.
    pub fn check(self, value: f64) -> Result<f64, QuotaError> {
        let is_whole_up_to = |most: f64| value.fract() == 0.0 && value <= most;
        let (fits, expected) = match self {
            Self::Produce | Self::Fetch => (
                is_whole_up_to(2_f64.powi(63)),
                "a positive whole number of bytes per second",
            ),
            Self::Connections => (
                is_whole_up_to(i32::MAX.into()),
                "a positive whole number of connections per second",
            ),
            Self::RequestTime | Self::Mutations => (value.is_finite(), "a positive number"),
        };
        if fits && value > 0.0 {
            return Ok(value);
        }
        Err(QuotaError::Value {
            kind: self,
            value,
            expected,
        })
    }
}

impl FromStr for QuotaKind {
    type Err = QuotaError;

    fn from_str(name: &str) -> Result<Self, QuotaError> {
        let mut all = Self::OF_CLIENTS.into_iter().chain([Self::Connections]);
        all.find(|kind| kind.name() == name)
            .ok_or_else(|| QuotaError::Unknown(quote(name)))
    }
}
