//! Limits on connections beyond their total.

use std::collections::BTreeMap;
use std::net::IpAddr;

use toml::Value;

use super::key::{Key, key};
use super::value::{Show, list, neither, text, whole};
use super::{ConfigError, ConfigType};

pub(super) const KEYS: &[Key] = &[
    key!("limits.max_connections_per_ip" => connections.per_ip = Some(whole(1, i32::MAX.into())))
        .dynamic()
        .kafka("max.connections.per.ip")
        .described(ConfigType::Int, "Maximum connections from one address."),
    key!("limits.max_connections_per_ip_overrides" => connections.per_ip_overrides = counts())
        .dynamic()
        .kafka("max.connections.per.ip.overrides")
        .described(
            ConfigType::String,
            "Maximum connections from particular addresses.",
        ),
    key!("limits.max_connection_rate" => connections.rate = Some(whole(1, i32::MAX.into())))
        .dynamic()
        .kafka("max.connection.creation.rate")
        .described(ConfigType::Int, "Maximum new connections per second."),
];

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ConnectionSettings {
    pub per_ip: Option<usize>,
    pub per_ip_overrides: BTreeMap<IpAddr, usize>,
    /// New connections per second, from all addresses.
    pub rate: Option<u32>,
    /// The highest `limits.max_connections` that the open-file limit allows. Not a key.
    pub ceiling: Option<usize>,
    /// The connections that the memory limit has room for. Not a key.
    pub by_memory: Option<usize>,
    /// The unfinished logins that descriptors and memory are set aside for. Not a key.
    pub logins: usize,
}

impl ConnectionSettings {
    /// The most connections that an address may have.
    pub fn limit_of(&self, address: IpAddr) -> usize {
        let own = self.per_ip_overrides.get(&address).copied();
        own.or(self.per_ip).unwrap_or(usize::MAX)
    }
}

impl Show for BTreeMap<IpAddr, usize> {
    fn show(&self) -> Option<Value> {
        let entries = self.iter().map(|(ip, count)| format!("{ip}:{count}"));
        (!self.is_empty()).then(|| entries.collect::<Vec<_>>().join(",").into())
    }
}

fn counts(key: &'static str, value: &Value) -> Result<BTreeMap<IpAddr, usize>, ConfigError> {
    let entries = list(key, value, |key, entry| {
        let entry = text(key, entry)?;
        let parsed = entry.rsplit_once(':').and_then(|(address, count)| {
            let address: IpAddr = address.trim_matches(['[', ']']).parse().ok()?;
            let count: u32 = count.trim().parse().ok()?;
            Some((address.to_canonical(), count as usize))
        });
        let expected = "IP:COUNT, such as 10.0.0.7:500, nor a list of those";
        parsed.ok_or_else(|| neither(key, entry, expected))
    })?;
    Ok(entries.into_iter().collect())
}
