//! Named listeners, configured as in Kafka.

use std::collections::{BTreeMap, BTreeSet};

use toml::Value;

use super::key::{Key, key};
use super::listener_tls::{self, OwnTls};
use super::principal_rules::principal_rules;
use super::value::{Choice, Show, address, boolean, choice, list, name_of, path, text};
use super::{
    ClientAuth, ConfigError, ConfigType, HostPort, PrincipalRules, SecurityProtocol, Settings,
    TlsFiles,
};

/// The name of the listener that `listen` configures.
pub const DEFAULT_LISTENER: &str = "PLAINTEXT";

pub(super) const KEYS: &[Key] = &[
    key!("listeners" => listeners.listen = list(named_address)).kafka("listeners"),
    key!("advertised_listeners" => listeners.advertise = list(named_address))
        .kafka("advertised.listeners"),
    key!("listener_protocols" => listeners.protocols = list(named_choice))
        .kafka("listener.security.protocol.map")
        .described(ConfigType::String, "Security protocol of each listener.")
        .described_value(protocol_map),
    key!("tls.cert_file" => listeners.tls.cert_file = Some(path())),
    key!("tls.key_file" => listeners.tls.key_file = Some(path())),
    key!("tls.ca_file" => listeners.tls.ca_file = Some(path())),
    key!("tls.cert_password_file" => listeners.tls.cert_password_file = Some(path())),
    key!("tls.key_password_file" => listeners.tls.key_password_file = Some(path())),
    key!("tls.ca_password_file" => listeners.tls.ca_password_file = Some(path())),
    key!("tls.allow_other_hosts" => listeners.allow_other_hosts = boolean()),
    key!("tls.client_auth" => listeners.client_auth = list(named_choice)).kafka("ssl.client.auth"),
    key!("tls.principal_mapping_rules" => listeners.principal_rules = principal_rules())
        .kafka("ssl.principal.mapping.rules"),
    Key::new(
        listener_tls::KEY,
        |settings, _, value| listener_tls::merge(&mut settings.listeners.own_tls, value),
        |settings| settings.listeners.own_tls.show(),
    ),
    key!("cluster.tls.cert_file" => cluster.tls.cert_file = Some(path())),
    key!("cluster.tls.key_file" => cluster.tls.key_file = Some(path())),
    key!("cluster.tls.ca_file" => cluster.tls.ca_file = Some(path())),
    key!("cluster.tls.cert_password_file" => cluster.tls.cert_password_file = Some(path())),
    key!("cluster.tls.key_password_file" => cluster.tls.key_password_file = Some(path())),
    key!("cluster.tls.ca_password_file" => cluster.tls.ca_password_file = Some(path())),
];

fn protocol_map(settings: &Settings) -> String {
    if settings.listeners.is_empty() {
        return "PLAINTEXT:PLAINTEXT".into();
    }
    let entries = settings
        .listeners
        .iter()
        .map(|listener| format!("{}:{}", listener.name, listener.protocol));
    entries.collect::<Vec<_>>().join(",")
}

/// The client listeners. With none, the broker has one plaintext listener at `listen`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ListenerSettings {
    listen: Vec<NamedAddress>,
    advertise: Vec<NamedAddress>,
    protocols: Vec<NamedChoice<SecurityProtocol>>,
    client_auth: Vec<NamedChoice<ClientAuth>>,
    /// The certificates of the HTTP port, and of the TLS listeners without their own (`tls.*`).
    pub tls: TlsFiles,
    principal_rules: PrincipalRules,
    own_tls: BTreeMap<String, OwnTls>,
    /// Whether the certificate need not name the advertised hosts.
    pub allow_other_hosts: bool,
}

/// One listener with its defaults applied.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ListenerConfig {
    pub name: String,
    pub protocol: SecurityProtocol,
    pub client_auth: ClientAuth,
    pub listen: HostPort,
    pub advertised: HostPort,
}

impl Settings {
    /// Whether any listener uses SASL or client certificates.
    pub fn authenticates_clients(&self) -> bool {
        let mut all = self.listeners.iter();
        all.any(|l| l.protocol.uses_sasl() || l.client_auth != ClientAuth::None)
    }
}

impl ListenerSettings {
    pub fn is_empty(&self) -> bool {
        self.listen.is_empty()
    }

    /// Whether a secure protocol is mapped, although the only listener is the plaintext one at `listen`.
    pub(super) fn has_only_protocols(&self) -> bool {
        self.is_empty()
            && self
                .protocols
                .iter()
                .any(|p| p.value != SecurityProtocol::Plaintext)
    }

    /// The named listeners. Skips any without a protocol, which validation rejects.
    pub fn iter(&self) -> impl Iterator<Item = ListenerConfig> {
        self.listen.iter().filter_map(|entry| self.resolve(entry))
    }

    /// The certificates of a TLS listener.
    pub fn tls_of(&self, name: &str) -> TlsFiles {
        let verifies = |l: ListenerConfig| l.name == name && l.client_auth != ClientAuth::None;
        match self.own_tls.get(name) {
            Some(own) => own.over(&self.tls, self.iter().any(verifies)),
            None => self.tls.clone(),
        }
    }

    pub fn has_own_certificate(&self, name: &str) -> bool {
        let own = self.own_tls.get(name);
        own.is_some_and(|own| own.files.cert_file.is_some())
    }

    /// How a listener names the clients that log in with a certificate.
    pub fn principal_rules_of(&self, name: &str) -> &PrincipalRules {
        let own = self.own_tls.get(name).and_then(|own| own.rules.as_ref());
        own.unwrap_or(&self.principal_rules)
    }

    /// The advertised address of each listener, by name.
    pub fn advertised(&self) -> BTreeMap<String, String> {
        self.iter()
            .map(|l| (l.name, l.advertised.to_string()))
            .collect()
    }

    /// Records the port that the system chose.
    pub fn set_port(&mut self, name: &str, port: u16) {
        for entry in self.listen.iter_mut().filter(|entry| entry.name == name) {
            entry.address.port = port;
        }
    }

    fn resolve(&self, entry: &NamedAddress) -> Option<ListenerConfig> {
        let name = &entry.name;
        let protocol = find(&self.protocols, name).or(SecurityProtocol::parse("", name).ok())?;
        // As in Kafka, a SASL_SSL listener asks for certificates only if it is named.
        let default_auth =
            find(&self.client_auth, "").filter(|_| protocol == SecurityProtocol::Ssl);
        let advertised = self.advertise.iter().find(|other| other.name == *name);
        Some(ListenerConfig {
            name: name.clone(),
            protocol,
            client_auth: find(&self.client_auth, name)
                .or(default_auth)
                .unwrap_or_default(),
            listen: entry.address.clone(),
            advertised: advertised.unwrap_or(entry).address.or_host_name(),
        })
    }

    pub(super) fn validate(&self, config: &Settings) -> Result<(), ConfigError> {
        if !self.is_empty()
            && (config.listen != Settings::default().listen || config.advertise.is_some())
        {
            return invalid(
                "listeners",
                "either listeners or listen and advertise",
                "both",
            );
        }
        unique("listeners", self.listen.iter().map(|e| &e.name))?;
        unique(
            "advertised_listeners",
            self.advertise.iter().map(|e| &e.name),
        )?;
        unique("listener_protocols", self.protocols.iter().map(|e| &e.name))?;
        unique("tls.client_auth", self.client_auth.iter().map(|e| &e.name))?;
        if find(&self.protocols, "").is_some() {
            return invalid("listener_protocols", "NAME:PROTOCOL", "no name");
        }
        if let Some(entry) = self.listen.iter().find(|e| self.resolve(e).is_none()) {
            let known = "PLAINTEXT, SSL, SASL_PLAINTEXT, SASL_SSL nor a name in listener_protocols";
            return unknown("listeners", &entry.name, known);
        }
        self.validate_advertised()?;
        self.validate_tls()
    }

    fn validate_advertised(&self) -> Result<(), ConfigError> {
        const KEY: &str = "advertised_listeners";
        if self.is_empty() && !self.advertise.is_empty() {
            return invalid(
                KEY,
                "names from listeners",
                "no listeners; set listeners (SQ_LISTENERS) too, or use advertise (SQ_ADVERTISE) instead",
            );
        }
        for entry in &self.advertise {
            if !self.listen.iter().any(|other| other.name == entry.name) {
                return invalid(KEY, "names from listeners", "another name");
            }
            if entry.address.or_host_name().is_unspecified() || entry.address.port == 0 {
                return invalid(
                    KEY,
                    "addresses that clients can connect to",
                    "a wildcard or port 0",
                );
            }
        }
        match self.iter().find(|l| l.advertised.is_unspecified()) {
            Some(l) => unknown(
                "listeners",
                &l.name,
                "bound to a specific host nor listed in advertised_listeners",
            ),
            None => Ok(()),
        }
    }

    fn validate_tls(&self) -> Result<(), ConfigError> {
        const KEY: &str = "tls.client_auth";
        let secured = || self.iter().filter(|l| l.protocol.uses_tls());
        for (name, own) in &self.own_tls {
            if !secured().any(|l| l.name == *name) {
                return unknown(listener_tls::KEY, name, "an SSL nor a SASL_SSL listener");
            }
            own.validate()?;
        }
        if secured().any(|l| self.tls_of(&l.name).cert_file.is_none()) {
            return invalid(
                "tls.cert_file",
                "a certificate for the TLS listeners",
                "none",
            );
        }
        // A requirement that applies to no listener would leave the broker open by mistake.
        for NamedChoice { name, .. } in self
            .client_auth
            .iter()
            .filter(|e| e.value != ClientAuth::None)
        {
            if name.is_empty() && !self.iter().any(|l| l.protocol == SecurityProtocol::Ssl) {
                return invalid(
                    KEY,
                    "an SSL listener, or a name as in \"SASL_SSL:required\"",
                    "neither",
                );
            }
            if !name.is_empty()
                && !self
                    .iter()
                    .any(|l| l.name == *name && l.protocol.uses_tls())
            {
                return unknown(KEY, name, "an SSL nor a SASL_SSL listener");
            }
        }
        let mut verifying = secured().filter(|l| l.client_auth != ClientAuth::None);
        if verifying.any(|l| self.tls_of(&l.name).ca_file.is_none()) {
            return invalid(
                "tls.ca_file",
                "the CA that signs client certificates",
                "none",
            );
        }
        Ok(())
    }
}

fn invalid<T>(
    key: &'static str,
    wanted: &'static str,
    found: &'static str,
) -> Result<T, ConfigError> {
    Err(ConfigError::WrongType { key, wanted, found })
}

fn unknown(key: &'static str, found: &str, known: &'static str) -> Result<(), ConfigError> {
    let found = found.to_owned();
    Err(ConfigError::UnknownValue { key, found, known })
}

fn unique<'a>(
    key: &'static str,
    names: impl ExactSizeIterator<Item = &'a String>,
) -> Result<(), ConfigError> {
    if names.len() > sq_meta::MAX_LISTENERS {
        return invalid(key, "at most 64 entries", "more");
    }
    if names.len() != names.collect::<BTreeSet<_>>().len() {
        return invalid(key, "one entry per listener name", "a duplicate");
    }
    Ok(())
}

/// `NAME://HOST:PORT`.
#[derive(Clone, Debug, PartialEq, Eq)]
struct NamedAddress {
    name: String,
    address: HostPort,
}

fn named_address(key: &'static str, value: &Value) -> Result<NamedAddress, ConfigError> {
    let Some((name, rest)) = text(key, value)?.split_once("://") else {
        return invalid(
            key,
            "NAME://HOST:PORT, such as SSL://localhost:9093",
            "no name",
        );
    };
    let is_allowed = |c: char| c.is_ascii_alphanumeric() || "_-".contains(c);
    if !(1..=64).contains(&name.len()) || !name.chars().all(is_allowed) {
        return invalid(
            key,
            "a name of 1 to 64 letters, digits, _ and -",
            "another name",
        );
    }
    Ok(NamedAddress {
        name: name.to_ascii_uppercase(),
        address: address(key, &rest.into())?,
    })
}

impl Show for NamedAddress {
    fn show(&self) -> Option<Value> {
        Some(format!("{}://{}", self.name, self.address).into())
    }
}

/// `NAME:VALUE`, or `VALUE` with an empty name.
#[derive(Clone, Debug, PartialEq, Eq)]
struct NamedChoice<T> {
    name: String,
    value: T,
}

fn named_choice<T: Choice>(
    key: &'static str,
    value: &Value,
) -> Result<NamedChoice<T>, ConfigError> {
    let text = text(key, value)?;
    let (name, value) = text.split_once(':').unwrap_or(("", text));
    Ok(NamedChoice {
        name: name.trim().to_ascii_uppercase(),
        value: choice(key, &value.into())?,
    })
}

impl<T: Choice> Show for NamedChoice<T> {
    fn show(&self) -> Option<Value> {
        let text = format!("{}:{}", self.name, name_of(self.value));
        Some(text.trim_start_matches(':').into())
    }
}

fn find<T: Copy>(entries: &[NamedChoice<T>], name: &str) -> Option<T> {
    Some(entries.iter().find(|entry| entry.name == name)?.value)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn load(text: &str) -> Result<Settings, ConfigError> {
        let settings = Settings::from_toml(&text.replace(';', "\n"))?;
        settings.validate().map(|()| settings)
    }

    #[test]
    fn listeners_resolve_as_in_kafka() {
        let settings = load(
            "listeners = 'internal://:1, SSL://[::1]:2, SASL_SSL://c:3, BOTH://d:4'
             advertised_listeners = ['Internal://a:11']
             listener_protocols = 'INTERNAL:plaintext,BOTH:SASL_SSL,UNUSED:SSL'
             tls = { cert_file = 'c', ca_file = 'a', client_auth = 'required, both:requested' }",
        )
        .unwrap();
        let show = |l: ListenerConfig| {
            format!(
                "{} {} {} {:?}",
                l.name, l.protocol, l.advertised, l.client_auth
            )
        };
        assert_eq!(
            settings.listeners.iter().map(show).collect::<Vec<_>>(),
            [
                "INTERNAL PLAINTEXT a:11 None",
                "SSL SSL [::1]:2 Required",
                "SASL_SSL SASL_SSL c:3 None",
                "BOTH SASL_SSL d:4 Requested"
            ]
        );
        assert!(settings.authenticates_clients());
        assert!(!Settings::default().authenticates_clients());
    }

    #[test]
    fn advertised_listeners_alone_are_refused_with_a_remedy() {
        let advertised = "advertised_listeners='PLAINTEXT://a:1'";
        let error = load(advertised).unwrap_err().to_string();
        for (advice, corrected) in [
            (
                "set listeners (SQ_LISTENERS) too",
                format!("{advertised};listeners='PLAINTEXT://0.0.0.0:1'"),
            ),
            ("use advertise (SQ_ADVERTISE)", "advertise='a:1'".to_owned()),
        ] {
            assert!(error.contains(advice), "{error}");
            load(&corrected).unwrap();
        }
    }

    #[test]
    fn mistakes_are_explained() {
        for (text, expected) in [
            ("listeners='a:1'", "NAME://HOST:PORT"),
            ("listeners='X://a:1'", "listener_protocols"),
            ("listeners='SSL://a:1,ssl://a:2'", "duplicate"),
            ("listeners='SSL://a:1';listen='a:2'", "both"),
            ("listeners='SSL://0.0.0.0:1'", "advertised_listeners"),
            ("listeners='SSL://a:1'", "tls.cert_file"),
            (
                "listeners='PLAINTEXT://a:1';advertised_listeners='SSL://a:1'",
                "names from listeners, found another name",
            ),
            ("listener_protocols='SSL'", "NAME:PROTOCOL"),
            ("tls.client_auth='required'", "an SSL listener"),
            ("tls.client_auth='TYPO:required'", "TYPO"),
            (
                "listeners='SSL://a:1';tls={cert_file='c',client_auth='required'}",
                "tls.ca_file",
            ),
            ("cluster.tls.cert_file='c'", "ca_file"),
        ] {
            let error = load(text).unwrap_err().to_string();
            assert!(error.contains(expected), "{text}: {error}");
        }
    }
}
