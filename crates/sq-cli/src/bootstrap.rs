//! The value of `--bootstrap`.

use std::net::Ipv6Addr;
use std::str::FromStr;

use sq_client::properties::split_addresses;
use sq_config::{AddressError, HostPort};

const DEFAULT_PORT: u16 = 9092;

/// One or more addresses.
#[derive(Clone, Debug)]
pub(crate) struct AddressList(pub(crate) Vec<HostPort>);

impl FromStr for AddressList {
    type Err = AddressError;

    fn from_str(text: &str) -> Result<Self, AddressError> {
        let mut entries = split_addresses(text);
        let first = entries.next().unwrap_or(text);
        let all = std::iter::once(first).chain(entries).map(address);
        all.collect::<Result<_, _>>().map(Self)
    }
}

/// Adds Kafka's port to a host that has none.
fn address(text: &str) -> Result<HostPort, AddressError> {
    let is_number = |text: &str| text.bytes().all(|byte| byte.is_ascii_digit());
    let is_ipv6 = |text: &str| text.parse::<Ipv6Addr>().is_ok();
    // `::1:9092` is a valid address, but more likely lacks its brackets.
    let ends_in_port = text
        .rsplit_once(':')
        .is_some_and(|(host, port)| is_ipv6(host) && port.len() == 4 && is_number(port));
    if is_ipv6(text) && !ends_in_port {
        return Ok(HostPort::new(text, DEFAULT_PORT));
    }
    text.parse().or_else(|error| {
        let completed =
            format!("{}:{DEFAULT_PORT}", text.trim_end_matches('/')).parse::<HostPort>();
        // A number alone is a port without its host.
        completed.ok().filter(|a| !is_number(&a.host)).ok_or(error)
    })
}

#[test]
fn a_host_without_a_port_gets_9092() {
    let list = "a, b:1,10.0.0.1,::1,[::2],[::3]:4,fd00::5:6,PLAINTEXT://c/";
    let all = list.parse::<AddressList>().unwrap().0;
    assert_eq!(
        all.iter()
            .map(ToString::to_string)
            .collect::<Vec<_>>()
            .join(" "),
        "a:9092 b:1 10.0.0.1:9092 [::1]:9092 [::2]:9092 [::3]:4 [fd00::5:6]:9092 c:9092"
    );
    for text in [
        "", " ", "9092", "a 9092", "a:", "a:x", "a:99999", "::1:9092", "SSL://a", "[a]",
    ] {
        assert!(text.parse::<AddressList>().is_err(), "{text}");
    }
}
