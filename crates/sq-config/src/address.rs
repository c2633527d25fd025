//! A host and a port.

use std::fmt;
use std::net::IpAddr;
use std::str::FromStr;
use std::sync::LazyLock;

/// Empty where it is unknown, so that validation asks for an advertised address.
#[expect(clippy::disallowed_methods, reason = "procfs files have no length")]
static HOST_NAME: LazyLock<String> = LazyLock::new(|| {
    let name = std::fs::read_to_string("/proc/sys/kernel/hostname").unwrap_or_default();
    Some(name.trim())
        .filter(|name| is_name(name))
        .unwrap_or_default()
        .to_owned()
});

/// This machine's name. Empty where it is unknown.
pub fn host_name() -> &'static str {
    &HOST_NAME
}

/// A host name or address, and a port. An IPv6 address is written in brackets.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct HostPort {
    /// A name, or an address without brackets. Empty for `:9092`, which means every interface.
    pub host: String,
    /// The port.
    pub port: u16,
}

/// A string that is not `HOST:PORT`.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{text:?} is not HOST:PORT{hint}")]
pub struct AddressError {
    /// The rejected input.
    pub text: String,
    hint: &'static str,
}

impl HostPort {
    /// A host, without brackets, and a port.
    pub fn new(host: impl Into<String>, port: u16) -> Self {
        Self {
            host: host.into(),
            port,
        }
    }

    /// The host to bind or connect to.
    pub fn socket_host(&self) -> &str {
        if self.host.is_empty() {
            "0.0.0.0"
        } else {
            &self.host
        }
    }

    /// Replaces an empty host with this machine's name, which Kafka also advertises for `:9092`.
    pub(super) fn or_host_name(&self) -> Self {
        let host = if self.host.is_empty() {
            &*HOST_NAME
        } else {
            &self.host
        };
        Self::new(host, self.port)
    }

    /// Whether the host is a wildcard address, such as `0.0.0.0`.
    pub fn is_unspecified(&self) -> bool {
        match self.socket_host().parse::<IpAddr>() {
            Ok(address) => address.to_canonical().is_unspecified(),
            // inet_aton(3) also accepts fewer than four numbers.
            Err(_) => self.host.split('.').all(is_zero),
        }
    }
}

impl fmt::Display for HostPort {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.host.contains(':') {
            write!(f, "[{}]:{}", self.host, self.port)
        } else {
            write!(f, "{}:{}", self.socket_host(), self.port)
        }
    }
}

impl FromStr for HostPort {
    type Err = AddressError;

    fn from_str(text: &str) -> Result<Self, AddressError> {
        let error = || AddressError {
            text: text.to_owned(),
            hint: hint(text),
        };
        let (host, port) = without_scheme(text).rsplit_once(':').ok_or_else(error)?;
        let port = port.parse().map_err(|_| error())?;
        let host = match host.strip_prefix('[').map(|h| h.strip_suffix(']')) {
            Some(inner) => inner
                .filter(|h| h.parse::<std::net::Ipv6Addr>().is_ok())
                .ok_or_else(error)?,
            None if host.is_empty() || is_name(host) => host,
            None => return Err(error()),
        };
        Ok(Self::new(host, port))
    }
}

/// Removes a scheme that means plaintext. Ignoring one such as `SSL://` would drop encryption.
fn without_scheme(text: &str) -> &str {
    let text = text.trim();
    match text.split_once("://") {
        Some((scheme, rest))
            if ["plaintext", "tcp", "kafka"].contains(&scheme.to_ascii_lowercase().as_str()) =>
        {
            rest.trim_end_matches('/')
        }
        _ => text,
    }
}

fn hint(text: &str) -> &'static str {
    match without_scheme(text) {
        text if text.contains(',') => " (give a single address)",
        text if text.contains("://") => {
            " (only PLAINTEXT:// is allowed here; choose TLS or SASL with `listeners` or the client flags)"
        }
        text if text.matches(':').count() > 1 && !text.starts_with('[') => {
            " (an IPv6 address goes in brackets)"
        }
        _ => "",
    }
}

/// Whether a part of an address is zero, written in any base.
fn is_zero(part: &str) -> bool {
    let digits = part.strip_prefix("0x").or(part.strip_prefix("0X"));
    let digits = digits.unwrap_or(part);
    !digits.is_empty() && digits.bytes().all(|digit| digit == b'0')
}

/// Letters, digits, dots, hyphens and underscores: a name or an IPv4 address.
fn is_name(host: &str) -> bool {
    let allowed = |c: char| c.is_ascii_alphanumeric() || matches!(c, '.' | '-' | '_');
    !host.is_empty() && host.len() <= 255 && host.chars().all(allowed)
}

#[cfg(test)]
mod tests {
    use super::HostPort;

    #[test]
    fn addresses_round_trip() {
        for text in [
            "localhost:9092",
            "10.0.0.1:0",
            "[::1]:19092",
            "broker-1.test_net:65535",
        ] {
            assert_eq!(text.parse::<HostPort>().unwrap().to_string(), text);
        }
    }

    #[test]
    fn malformed_addresses_are_refused() {
        for text in [
            "",
            ":",
            "localhost",
            "localhost:",
            "localhost:65536",
            "localhost:-1",
            "::1:9092",
            "[::1:9092",
            "[x]:1",
            "[]:1",
            "a b:1",
            "http://x:1",
            "SSL://localhost:9092",
        ] {
            let error = text.parse::<HostPort>().unwrap_err();
            assert!(error.to_string().contains("is not HOST:PORT"), "{text}");
        }
        let error = "::1:9092".parse::<HostPort>().unwrap_err();
        assert!(error.to_string().contains("brackets"));
    }

    #[test]
    fn wildcard_addresses_are_recognized() {
        // Regression: a broker on host `0` listened on all interfaces and advertised `0`.
        for text in [
            "0.0.0.0:1",
            "[::]:1",
            "[::ffff:0.0.0.0]:1",
            "0:1",
            "0.0:1",
            "0x0:1",
            "00.0.0:1",
        ] {
            assert!(text.parse::<HostPort>().unwrap().is_unspecified(), "{text}");
        }
        for text in [
            "127.0.0.1:1",
            "[::1]:1",
            "zero.test:1",
            "10:1",
            "0x:1",
            "0.test:1",
        ] {
            assert!(
                !text.parse::<HostPort>().unwrap().is_unspecified(),
                "{text}"
            );
        }
    }
}
