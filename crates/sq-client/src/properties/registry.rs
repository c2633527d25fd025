//! The schema registry's settings, under the names of Confluent's clients.

use anyhow::{Result, bail};
use sq_config::Secret;
use sq_schema::Settings;
use sq_security::tls::Source;

use super::{
    CA, CA_PASSWORDS, CERTIFICATE, HOST_CHECK, KEY, KEY_PASSWORDS, Keys, Properties,
    REGISTRY_PREFIX, REGISTRY_URL, expand,
};

/// These work with and without the prefix.
const LOGIN: Keys = &[
    "basic.auth.credentials.source",
    "basic.auth.user.info",
    "bearer.auth.credentials.source",
    "bearer.auth.token",
];
/// A store's content tells its type.
const OTHERS: Keys = &[
    "url",
    HOST_CHECK,
    "ssl.truststore.type",
    "ssl.keystore.type",
];

pub fn is_registry_key(key: &str) -> bool {
    let lists = [
        LOGIN,
        OTHERS,
        CA,
        CA_PASSWORDS,
        CERTIFICATE,
        KEY,
        KEY_PASSWORDS,
    ];
    let rest = key.strip_prefix(REGISTRY_PREFIX);
    LOGIN.contains(&key) || rest.is_some_and(|rest| lists.iter().any(|keys| keys.contains(&rest)))
}

impl Properties {
    /// The URL is empty if none is set. The brokers' TLS settings do not apply.
    pub fn schema_registry(&self) -> Result<Settings> {
        if let Some(error) = &self.registry_error {
            bail!("{error}");
        }
        let own = Self {
            values: self
                .below(REGISTRY_PREFIX)
                .map(|(key, value)| (key.into(), value.into()))
                .collect(),
            directory: self.directory.clone(),
            ..Self::default()
        };
        let get = |key: &str| own.get(&[key]).or_else(|| self.get(&[key]));
        let user_info = match get("basic.auth.credentials.source")
            .map(str::to_ascii_uppercase)
            .as_deref()
        {
            None | Some("USER_INFO") => get("basic.auth.user.info").map(Secret::new),
            Some("URL") => None,
            Some("SASL_INHERIT") => {
                let login = self.sasl("username").zip(self.sasl("password"));
                login.map(|(user, password)| Secret::new(format!("{user}:{password}")))
            }
            Some(_) => {
                bail!("basic.auth.credentials.source: expected USER_INFO, URL or SASL_INHERIT")
            }
        };
        if get("bearer.auth.credentials.source")
            .is_some_and(|source| !source.eq_ignore_ascii_case("STATIC_TOKEN"))
        {
            bail!(
                "bearer.auth.credentials.source: sq supports only STATIC_TOKEN, with bearer.auth.token"
            );
        }
        let source = |keys, password_keys| {
            let mut passwords = own.passwords(password_keys);
            passwords.store_setting.insert_str(0, REGISTRY_PREFIX);
            passwords.key_setting.insert_str(0, REGISTRY_PREFIX);
            expand(own.source(keys).map(|source| Source {
                passwords,
                ..source
            }))
        };
        Ok(Settings {
            url: self.get(REGISTRY_URL).unwrap_or_default().to_owned(),
            user_info,
            token: get("bearer.auth.token").map(Secret::new),
            ca: source(CA, CA_PASSWORDS)?,
            cert: source(CERTIFICATE, KEY_PASSWORDS)?,
            key: source(KEY, KEY_PASSWORDS)?,
            skips_host_check: own.skips_host_check(),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_brokers_login_is_sent_only_on_request() {
        for (line, expected) in [
            ("", None),
            ("basic.auth.user.info=a:b", Some("a:b")),
            ("schema.registry.basic.auth.user.info=a:b", Some("a:b")),
            ("basic.auth.credentials.source=SASL_INHERIT", Some("u:p")),
        ] {
            let file =
                Properties::parse(&format!("sasl.username=u\nsasl.password=p\n{line}")).unwrap();
            let login = file.schema_registry().unwrap().user_info;
            assert_eq!(login.as_ref().map(Secret::expose), expected);
        }
    }

    #[test]
    fn the_registry_has_its_own_tls_settings() {
        let file = Properties::parse(
            "ssl.keystore.location=/broker.p12
            schema.registry.ssl.truststore.location=/ca.jks
            schema.registry.ssl.truststore.password=secret",
        )
        .unwrap();
        assert_eq!(file.unused(true, None), []);
        let Settings { ca, cert, .. } = file.schema_registry().unwrap();
        assert!(cert.is_none());
        assert_eq!(ca.unwrap().passwords.candidates, [Secret::new("secret")]);
    }
}
