//! The OAUTHBEARER settings of a client, from its properties and the caller's overrides.

use std::collections::BTreeMap;
use std::io;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use sq_security::oauth::{ClientAuthMethod, TokenRequest, TokenSource, read_token_file};
use sq_security::sasl::bearer::Extensions;
use sq_security::tls::{self, Connector};
use sq_sim::{Clock, FileSystem, OsFileSystem};

use crate::properties::{self, Keys, Properties, expand};

/// Java clients take the token endpoint's CAs from these options of `sasl.jaas.config`.
const JAAS_CA: Keys = &[
    "ssl.truststore.location",
    "ssl.truststore.certificates",
    "oauth.ssl.truststore.location",
    "oauth.ssl.truststore.certificates",
];

const JAAS_CA_PASSWORDS: Keys = &["ssl.truststore.password", "oauth.ssl.truststore.password"];

/// The prefixes of extensions in `sasl.jaas.config`, of Kafka's and Strimzi's clients.
const JAAS_EXTENSIONS: [&str; 2] = ["extension_", "oauth.sasl.extension."];

/// Settings that take precedence over the properties.
#[derive(Default)]
pub struct OAuthOverrides {
    pub url: Option<String>,
    pub scope: Option<String>,
    pub ca: Option<PathBuf>,
    /// The name of a [`ClientAuthMethod`].
    pub client_auth: Option<String>,
    /// Form fields of the token request, each `NAME=VALUE`.
    pub params: Vec<String>,
    /// SASL extensions, each `NAME=VALUE`.
    pub extensions: Vec<String>,
}

impl std::fmt::Debug for OAuthOverrides {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("OAuthOverrides").finish_non_exhaustive()
    }
}

/// Where a client's tokens come from, and what it sends with them.
#[derive(Debug)]
pub struct Bearer {
    source: Source,
    pub(crate) extensions: Extensions,
}

#[derive(Debug)]
enum Source {
    Endpoint(Box<TokenSource>),
    /// Read for each login, because another program replaces it.
    File(PathBuf),
}

impl Bearer {
    pub(crate) async fn token(
        &self,
        id: &str,
        secret: &str,
        clock: &dyn Clock,
    ) -> io::Result<String> {
        match &self.source {
            Source::Endpoint(source) => source.token(id, secret, clock).await,
            Source::File(path) => read_token_file(&OsFileSystem::inline(), path).await,
        }
    }

    /// Drops a token that a broker has refused.
    pub(crate) async fn forget(&self) {
        if let Source::Endpoint(source) = &self.source {
            source.forget().await;
        }
    }

    pub(crate) fn connector(&self) -> Option<&Connector> {
        match &self.source {
            Source::Endpoint(source) => Some(source.connector()),
            Source::File(_) => None,
        }
    }

    /// Whether others on the network can read the secret.
    pub(crate) fn is_exposed(&self) -> bool {
        matches!(&self.source, Source::Endpoint(source) if source.is_exposed())
    }
}

impl OAuthOverrides {
    pub(crate) fn url(&self, file: &Properties) -> Option<String> {
        let own = self.url.clone();
        own.or_else(|| file.setting(properties::TOKEN_ENDPOINT))
    }

    /// The path of a `file:` URL. As in Java, that file holds the token itself.
    pub(crate) fn token_file(&self, file: &Properties) -> Option<PathBuf> {
        let url = self.url(file)?;
        let path = url.strip_prefix("file:")?;
        Some(file.locate(path.strip_prefix("//").unwrap_or(path).as_ref()))
    }

    pub(crate) async fn bearer(
        &self,
        file: &Properties,
        fs: &dyn FileSystem,
        now_ms: u64,
    ) -> Result<Bearer> {
        let extensions = self.extensions(file)?;
        if let Some(path) = self.token_file(file) {
            let source = Source::File(path);
            return Ok(Bearer { source, extensions });
        }
        let url = self.url(file);
        let url = url.context("OAUTHBEARER requires a token URL; set --oauth-token-url")?;
        let ca = self.ca.clone().map(tls::Source::file);
        let ca = ca.or_else(|| file.source(properties::TOKEN_CA));
        let jaas = file.jaas();
        let mut passwords = jaas.passwords(JAAS_CA_PASSWORDS);
        passwords.store_setting = "the option ssl.truststore.password of sasl.jaas.config".into();
        let ca =
            expand(ca.or_else(|| jaas.source(JAAS_CA)))?.map(|ca| tls::Source { passwords, ..ca });
        let source = TokenSource::new((&url, self.request(file)?), ca, fs, now_ms).await;
        let source = Source::Endpoint(Box::new(source.context("the token URL")?));
        Ok(Bearer { source, extensions })
    }

    fn request(&self, file: &Properties) -> Result<TokenRequest> {
        let mut fields = BTreeMap::new();
        let mut set = |name: &str, value: Option<&str>| {
            fields.extend(value.map(|value| (name.to_owned(), value.to_owned())));
        };
        set("scope", file.setting(properties::SCOPE).as_deref());
        set("audience", file.setting(properties::AUDIENCE).as_deref());
        for (name, value) in file.below(properties::TOKEN_PARAM) {
            set(name, Some(value));
        }
        set("scope", self.scope.as_deref());
        for param in &self.params {
            let (name, value) = pair(param).context("--oauth-param")?;
            set(name, Some(value));
        }
        Ok(TokenRequest {
            fields: fields.into_iter().collect(),
            method: self.method(file)?,
            timeout: timeout(file)?,
        })
    }

    fn method(&self, file: &Properties) -> Result<ClientAuthMethod> {
        if let Some(name) = &self.client_auth {
            return name.parse().context("--oauth-client-auth");
        }
        if let Some(name) = file.get(&[properties::CLIENT_AUTH]) {
            return name.parse().context(properties::CLIENT_AUTH);
        }
        let urlencode = file.get(&[properties::URLENCODE]).unwrap_or("false");
        match &*urlencode.to_ascii_lowercase() {
            "true" => Ok(ClientAuthMethod::BasicUrlencoded),
            "false" => Ok(ClientAuthMethod::Basic),
            _ => bail!("{}: expected true or false", properties::URLENCODE),
        }
    }

    fn extensions(&self, file: &Properties) -> Result<Extensions> {
        let (mut extensions, jaas) = (Extensions::default(), file.jaas());
        for (name, value) in JAAS_EXTENSIONS.iter().flat_map(|prefix| jaas.below(prefix)) {
            // It is not named, because a badly quoted secret looks like an option.
            let set = extensions.set(name, value);
            set.context("an extension in sasl.jaas.config")?;
        }
        // In librdkafka's list, a backslash protects a comma.
        let list = file.get(&[properties::EXTENSIONS]).unwrap_or_default();
        let list = list.replace(r"\,", "\0");
        let listed = list.split(',').map(str::trim).filter(|e| !e.is_empty());
        let listed = listed.map(|entry| (entry.replace('\0', ","), properties::EXTENSIONS));
        let given = self.extensions.iter().cloned();
        for (entry, source) in listed.chain(given.map(|entry| (entry, "--oauth-extension"))) {
            let (name, value) = pair(&entry).context(source)?;
            extensions.set(name, value).context(source)?;
        }
        Ok(extensions)
    }
}

/// The error does not repeat the text, which may be a secret.
fn pair(text: &str) -> Result<(&str, &str)> {
    let pair = text.split_once('=').filter(|(name, _)| !name.is_empty());
    pair.context("expected NAME=VALUE")
}

/// Java limits connecting and reading apart, and sq the whole request. One limit stands for both.
fn timeout(file: &Properties) -> Result<Option<Duration>> {
    let mut longest = None;
    for key in properties::TOKEN_TIMEOUTS {
        let ms = file.get(&[key]).map(str::parse::<u32>).transpose();
        longest = longest.max(ms.with_context(|| format!("{key}: expected milliseconds"))?);
    }
    let longest = longest.filter(|ms| *ms > 0);
    Ok(longest.map(|ms| 2 * Duration::from_millis(ms.into())))
}

#[cfg(test)]
mod tests {
    use sq_security::Mechanism;

    use super::*;

    /// The method, the form and the SASL message, or the error.
    fn sent(overrides: &OAuthOverrides, text: &str) -> String {
        let file = Properties::parse(&text.replace('~', "sasl.oauthbearer.")).unwrap();
        assert_eq!(file.unused(false, Some(Mechanism::OAuthBearer)), []);
        let describe = || {
            let TokenRequest { fields, method, .. } = overrides.request(&file)?;
            let fields: Vec<_> = fields.iter().map(|(n, v)| format!("{n}={v}")).collect();
            let message = String::from_utf8(overrides.extensions(&file)?.message("t"))?;
            let message = message
                .replace("n,,\x01auth=Bearer t", "")
                .replace('\x01', "|");
            anyhow::Ok(format!("{method:?} [{}] {message}", fields.join("&")))
        };
        describe().unwrap_or_else(|error| format!("{error:#}"))
    }

    #[test]
    fn the_settings_of_other_clients_are_followed() {
        for (text, expected) in [
            ("", "Basic [] ||"),
            ("~header.urlencode=TRUE", "BasicUrlencoded [] ||"),
            (
                "~header.urlencode=false\n~scope=a b",
                "Basic [scope=a b] ||",
            ),
            (
                "~client.auth=post\n~param.audience=https://a",
                "Post [audience=https://a] ||",
            ),
            (
                r"~extensions=pool=p=1, cluster=a\,b",
                "Basic [] |cluster=a,b|pool=p=1||",
            ),
            (
                "sasl.jaas.config=M required scope='s' extension_logicalCluster='c';",
                "Basic [scope=s] |logicalCluster=c||",
            ),
            (
                r#"sasl.jaas.config=M required oauth.audience="a" oauth.sasl.extension.k="v";"#,
                "Basic [audience=a] |k=v||",
            ),
        ] {
            assert_eq!(sent(&OAuthOverrides::default(), text), expected);
        }
    }

    #[test]
    fn flags_replace_settings_of_the_same_name() {
        let overrides = OAuthOverrides {
            client_auth: Some("basic".into()),
            params: vec!["audience=new".into()],
            extensions: vec!["a=new".into()],
            ..OAuthOverrides::default()
        };
        let text = "~header.urlencode=true\n~param.audience=old\n~param.x=1\n~extensions=a=old,b=1";
        assert_eq!(
            sent(&overrides, text),
            "Basic [audience=new&x=1] |a=new|b=1||"
        );
    }

    #[test]
    fn a_wrong_setting_is_named_and_not_repeated() {
        for (text, expected) in [
            (
                "~header.urlencode=hidden",
                "header.urlencode: expected true or false",
            ),
            ("~client.auth=hidden", "client.auth: expected basic"),
            ("~extensions=hidden", "extensions: expected NAME=VALUE"),
            ("~extensions=auth=hidden", "not be auth"),
            ("~extensions=a=hidden\x01b", "printable"),
            ("sasl.jaas.config=M extension_a1=hidden;", "only letters"),
            ("sasl.login.read.timeout.ms=hidden", "expected milliseconds"),
        ] {
            let error = sent(&OAuthOverrides::default(), text);
            assert!(
                error.contains(expected) && !error.contains("hidden"),
                "{error}"
            );
        }
    }
}
