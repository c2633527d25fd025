//! Translates the settings of a `server.properties` that decide who may connect, and what they may do.
//!
//! Rules:
//! - The result admits nobody whom the source keeps out. Where sq cannot say the same or less, the translation fails.
//!   Checked by `a_restriction_that_sq_lacks_fails_the_translation`.

use std::collections::BTreeSet;

use super::properties::{File, Translation, shown};
use super::{Mechanism, PrincipalRules, SecurityProtocol, keys};

/// The rest of a sentence that begins with "because".
type Outcome<T = ()> = Result<T, String>;

const PROTOCOLS: &str = "listener.security.protocol.map";
const MECHANISMS: &str = "sasl.enabled.mechanisms";
const AUTHORIZER: &str = "authorizer.class.name";
const CLIENT_AUTH: &str = "ssl.client.auth";
const LIFETIME: &str = "connections.max.reauth.ms";
const MAPPING: &str = "ssl.principal.mapping.rules";
const KEY_STORE: [&str; 2] = ["ssl.keystore.location", "ssl.keystore.certificate.chain"];
const TRUST_STORE: [&str; 2] = ["ssl.truststore.location", "ssl.truststore.certificates"];

/// Settings that sq has nothing like, each with the end of the values that restrict nothing.
const UNMATCHED: [(&str, Option<&str>); 4] = [
    ("alter.config.policy.class.name", None),
    ("create.topic.policy.class.name", None),
    ("security.providers", None),
    ("ssl.engine.factory.class", Some("DefaultSslEngineFactory")),
];
/// The same for principals. An ACL that denies would miss a user who gets another name.
const NAMING: [(&str, Option<&str>); 1] = [(
    "principal.builder.class",
    Some("DefaultKafkaPrincipalBuilder"),
)];

/// Whether only this module sets one of sq's keys.
pub(super) fn owns(key: &str) -> bool {
    key.contains("listener") || key.starts_with("security.") || key.starts_with("tls.")
}

/// Whether one of Kafka's settings needs no advice, because the translation has dealt with it.
pub(super) fn reads(name: &str) -> bool {
    let own = name.strip_prefix("listener.name.");
    let name = own
        .and_then(|own| Some(own.split_once('.')?.1))
        .unwrap_or(name);
    let stores = ["ssl.key.", "ssl.keystore.", "ssl.truststore."];
    [AUTHORIZER, CLIENT_AUTH, MAPPING, MECHANISMS].contains(&name)
        || stores.iter().any(|store| name.starts_with(store))
}

fn list(text: &str) -> impl Iterator<Item = &str> {
    text.split(',').map(str::trim).filter(|one| !one.is_empty())
}

fn name_of(entry: &str) -> String {
    let (name, _) = entry.split_once(':').unwrap_or((entry, ""));
    name.trim().to_ascii_uppercase()
}

struct Listener<'a> {
    file: &'a File<'a>,
    name: String,
    /// `NAME://HOST:PORT`.
    entry: &'a str,
    protocol: SecurityProtocol,
}

impl<'a> Listener<'a> {
    fn new(file: &'a File<'a>, entry: &'a str) -> Outcome<Self> {
        let name = name_of(entry);
        let mapped = list(file.get(PROTOCOLS).unwrap_or(&"")).find(|one| name_of(one) == name);
        let protocol = mapped.and_then(|one| one.split_once(':'));
        let protocol = SecurityProtocol::parse("", protocol.map_or(&name, |(_, value)| value));
        let lacks = |_| format!("{PROTOCOLS} has no protocol for {}", shown(&name));
        Ok(Self {
            protocol: protocol.map_err(lacks)?,
            file,
            name,
            entry,
        })
    }

    fn own(&self, setting: &str) -> Option<&'a str> {
        let name = format!("listener.name.{}.{setting}", self.name.to_ascii_lowercase());
        self.file.get(&*name).copied()
    }

    fn get(&self, setting: &str) -> Option<&'a str> {
        self.own(setting).or(self.file.get(setting).copied())
    }

    /// As in Kafka, a SASL listener asks for certificates only by a setting of its own.
    fn client_auth(&self) -> Option<String> {
        let value = match self.protocol {
            SecurityProtocol::Ssl => self.get(CLIENT_AUTH),
            SecurityProtocol::SaslSsl => self.own(CLIENT_AUTH),
            _ => None,
        };
        value.map(str::to_ascii_lowercase).filter(|v| v != "none")
    }

    fn authenticates(&self) -> bool {
        self.protocol.uses_sasl() || self.client_auth().is_some_and(|auth| auth == "required")
    }
}

/// The value of a setting that sq has only once.
fn shared<'a>(listeners: &[&Listener<'a>], setting: &str) -> Outcome<Option<&'a str>> {
    let mut values: BTreeSet<_> = listeners.iter().map(|l| l.get(setting)).collect();
    let value = values.pop_first().flatten();
    if values.is_empty() {
        return Ok(value);
    }
    Err(format!(
        "its listeners differ in {setting}, and those of sq share one; give them the same, or remove a listener"
    ))
}

pub(super) fn translate(file: &File<'_>) -> Outcome<Translation> {
    let mut out = Translation::default();
    let listeners = client_listeners(file, &mut out)?;
    let with = |has: fn(&Listener<'_>) -> bool| listeners.iter().filter(move |l| has(l));
    let has_authorizer = file.contains_key(AUTHORIZER);
    let unmatched = UNMATCHED
        .iter()
        .chain(NAMING.iter().filter(|_| has_authorizer));
    for (setting, harmless) in unmatched {
        let values = listeners
            .iter()
            .filter_map(|listener| listener.own(setting));
        let mut values = values.chain(file.get(setting).copied());
        if values.any(|value| harmless.is_none_or(|end| !value.ends_with(end))) {
            return Err(format!(
                "sq has no equivalent of {setting}; plan ACLs or [policy] in its place, and then remove it"
            ));
        }
    }
    addresses(file, &listeners, &mut out);
    certificates(
        &with(|l| l.protocol.uses_tls()).collect::<Vec<_>>(),
        &mut out,
    )?;
    client_certificates(
        &with(|l| l.client_auth().is_some()).collect::<Vec<_>>(),
        &mut out,
    )?;
    mapping_rules(
        &with(|l| l.client_auth().is_some() && !l.protocol.uses_sasl()).collect::<Vec<_>>(),
        &mut out,
    )?;
    logins(
        &with(|l| l.protocol.uses_sasl()).collect::<Vec<_>>(),
        &mut out,
    )?;
    match (has_authorizer, file.get("super.users")) {
        (true, users) => {
            let source = format!("{AUTHORIZER}; copy the ACLs with `sq mirror copy-acls`");
            out.set("security.authorization", "true", source);
            if let Some(users) = users {
                out.set("security.super_users", *users, "super.users");
            }
        }
        (false, Some(_)) => out.note("super.users", "it has no effect without an authorizer"),
        (false, None) => {}
    }
    Ok(out)
}

/// Leaves out the listeners that are only for brokers and controllers. sq would serve clients on them.
fn client_listeners<'a>(file: &'a File<'a>, out: &mut Translation) -> Outcome<Vec<Listener<'a>>> {
    let default = file
        .get("advertised.listeners")
        .map(|_| "PLAINTEXT://:9092");
    let Some(entries) = file.get("listeners").copied().or(default) else {
        return Ok(Vec::new());
    };
    let named = |setting| list(file.get(setting).unwrap_or(&"")).map(name_of);
    let controllers =
        named("controller.listener.names").chain(named("control.plane.listener.name"));
    let controllers: Vec<_> = controllers.chain(["CONTROLLER".to_owned()]).collect();
    let entries = list(entries).filter(|entry| !controllers.contains(&name_of(entry)));
    let mut all = entries
        .map(|entry| Listener::new(file, entry))
        .collect::<Outcome<Vec<_>>>()?;
    if all.is_empty() {
        return Err("it has no listener for clients; take the file of a broker".to_owned());
    }
    let between =
        named("inter.broker.listener.name").chain(named("security.inter.broker.protocol"));
    if let Some(name) = between.take(1).next()
        && let (Some(peers), true) = (all.iter().find(|l| l.name == name), all.len() > 1)
        && (KEY_STORE.iter().any(|store| peers.own(store).is_some())
            && peers.own(CLIENT_AUTH).is_some()
            || !peers.authenticates() && all.iter().any(Listener::authenticates))
    {
        let note = "this listener is left out, because it is for brokers; add it if clients use it";
        out.note(&name, note);
        all.retain(|listener| listener.name != name);
    }
    Ok(all)
}

fn addresses(file: &File<'_>, listeners: &[Listener<'_>], out: &mut Translation) {
    let join = |entries: Vec<String>| Some(entries.join(",")).filter(|text| !text.is_empty());
    let advertised = list(file.get("advertised.listeners").unwrap_or(&""));
    let advertised = advertised.filter(|entry| listeners.iter().any(|l| l.name == name_of(entry)));
    let renamed = listeners
        .iter()
        .filter(|l| l.name != l.protocol.to_string());
    for (key, entries, source) in [
        (
            "listeners",
            listeners.iter().map(|l| l.entry.to_owned()).collect(),
            "listeners",
        ),
        (
            "advertised_listeners",
            advertised.map(str::to_owned).collect(),
            "advertised.listeners",
        ),
        (
            "listener_protocols",
            renamed
                .map(|l| format!("{}:{}", l.name, l.protocol))
                .collect(),
            PROTOCOLS,
        ),
    ] {
        if let Some(value) = join(entries) {
            out.set(key, value, source);
        }
    }
}

/// The tables of sq that take these settings, each with its listeners: `tls` if they all agree, and else one for each.
fn tables<'a, 'b>(
    listeners: &[&'b Listener<'a>],
    settings: &[&str],
) -> Vec<(String, Vec<&'b Listener<'a>>)> {
    if settings.iter().all(|one| shared(listeners, one).is_ok()) {
        return vec![("tls".to_owned(), listeners.to_vec())];
    }
    let own = |l: &&'b Listener<'a>| (format!("tls.listener.{}", l.name), vec![*l]);
    listeners.iter().map(own).collect()
}

/// Sets `key` to each store's file. Inline PEM and `passwords` need files that the operator writes.
fn stores(
    listeners: &[&Listener<'_>],
    [location, inline]: [&str; 2],
    (key, new_file): (&str, &str),
    passwords: &[[&str; 3]],
    out: &mut Translation,
) -> Outcome {
    for (table, listeners) in tables(listeners, &[location, inline]) {
        let (path, source) = match (shared(&listeners, location)?, shared(&listeners, inline)?) {
            (Some(path), _) => (path.to_owned(), location.to_owned()),
            (None, Some(_)) => (
                match table.rsplit_once('.') {
                    Some((_, name)) => format!("{}-{new_file}", name.to_ascii_lowercase()),
                    None => new_file.to_owned(),
                },
                format!("put the PEM of {inline} in this file, with any key"),
            ),
            (None, None) => return Err(format!("a listener needs {location}, and has none")),
        };
        out.set(format!("{table}.{key}"), &path, source);
        for [setting, key, extension] in passwords {
            if listeners.iter().any(|l| l.get(setting).is_some()) {
                let source = format!("put the value of {setting} in this file");
                out.set(
                    format!("{table}.{key}"),
                    format!("{path}.{extension}"),
                    source,
                );
            }
        }
    }
    Ok(())
}

fn mapping_rules(listeners: &[&Listener<'_>], out: &mut Translation) -> Outcome {
    for (table, listeners) in tables(listeners, &[MAPPING]) {
        if let Some(rules) = shared(&listeners, MAPPING)? {
            PrincipalRules::parse(rules)
                .map_err(|reason| format!("sq cannot apply {MAPPING}, {reason}"))?;
            out.set(format!("{table}.principal_mapping_rules"), rules, MAPPING);
        }
    }
    Ok(())
}

fn certificates(listeners: &[&Listener<'_>], out: &mut Translation) -> Outcome {
    if listeners.is_empty() {
        return Ok(());
    }
    let mut versions = listeners
        .iter()
        .filter_map(|l| l.get("ssl.enabled.protocols"));
    if versions.any(|versions| !versions.contains("TLSv1.2")) {
        return Err(
            "ssl.enabled.protocols lacks TLSv1.2, which sq offers; remove it if you accept that"
                .to_owned(),
        );
    }
    let passwords = [
        ["ssl.keystore.password", "cert_password_file", "password"],
        ["ssl.key.password", "key_password_file", "key-password"],
    ];
    stores(
        listeners,
        KEY_STORE,
        ("cert_file", "broker.pem"),
        &passwords,
        out,
    )
}

fn client_certificates(listeners: &[&Listener<'_>], out: &mut Translation) -> Outcome {
    if listeners.is_empty() {
        return Ok(());
    }
    let each = listeners
        .iter()
        .filter_map(|l| Some(format!("{}:{}", l.name, l.client_auth()?)));
    out.set(
        "tls.client_auth",
        each.collect::<Vec<_>>().join(","),
        CLIENT_AUTH,
    );
    let password = ["ssl.truststore.password", "ca_password_file", "password"];
    stores(
        listeners,
        TRUST_STORE,
        ("ca_file", "ca.pem"),
        &[password],
        out,
    )
}

fn logins(listeners: &[&Listener<'_>], out: &mut Translation) -> Outcome {
    if listeners.is_empty() {
        return Ok(());
    }
    let note = "add them with `sq user add`, as the user of security.bootstrap_password_file";
    out.note("Users", note);
    let mut offered: Option<Vec<Mechanism>> = None;
    for names in listeners.iter().filter_map(|l| l.get(MECHANISMS)) {
        let own = list(names).filter_map(|name| name.parse().ok());
        let common = own.filter(|one| offered.as_ref().is_none_or(|all| all.contains(one)));
        offered = Some(common.collect());
    }
    if let Some(offered) = &offered {
        if offered.is_empty() {
            return Err(format!(
                "the listeners of sq share their SASL mechanisms, and none that it supports is in every {MECHANISMS}"
            ));
        }
        let names: Vec<_> = offered.iter().map(|one| one.name()).collect();
        let source = format!("{MECHANISMS}, those that every listener has");
        out.set("security.sasl_mechanisms", names.join(","), source);
        if offered.contains(&Mechanism::OAuthBearer) {
            tokens(listeners, out)?;
        }
    }
    let all = listeners.iter().flat_map(|l| l.file.iter());
    let lifetimes = all.filter(|(name, _)| name.ends_with(LIFETIME));
    let lifetimes = lifetimes.filter_map(|(_, ms)| ms.parse::<u64>().ok());
    if let Some(ms) = lifetimes.filter(|ms| *ms > 0).min() {
        out.set("security.session_lifetime_ms", ms.to_string(), LIFETIME);
    }
    Ok(())
}

fn tokens(listeners: &[&Listener<'_>], out: &mut Translation) -> Outcome {
    let mut handlers = listeners
        .iter()
        .filter_map(|l| l.own("oauthbearer.sasl.server.callback.handler.class"));
    if handlers.any(|class| !class.starts_with("org.apache.kafka.")) {
        return Err("sq cannot read the settings of its OAUTHBEARER handler; remove that mechanism, and then set [security.oauth]".to_owned());
    }
    for key in keys::all().filter(|key| key.name.starts_with("security.oauth.")) {
        let Some(setting) = key.kafka_name else {
            continue;
        };
        let for_mechanism = shared(listeners, &format!("oauthbearer.{setting}"))?;
        match for_mechanism.or(shared(listeners, setting)?) {
            Some(value) => out.set(key.name, value, setting),
            None if ["issuer", "audience", "url"]
                .iter()
                .any(|end| setting.ends_with(end)) =>
            {
                return Err(format!("OAUTHBEARER needs {setting} in sq"));
            }
            None => {}
        }
    }
    Ok(())
}
