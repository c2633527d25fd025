//! Reads the client properties files of Kafka's tools and of librdkafka.

pub mod keys;
mod provided;
mod providers;
mod registry;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use anyhow::Context;
use regex_lite::Regex;
use sq_config::Secret;
use sq_security::Mechanism;
use sq_security::tls::{Passwords, Source};
use sq_util::properties::{self, Entry};
use sq_util::text::{self, Comments, DecodeError};
use sq_util::user_path;

pub use provided::Provided;
pub use providers::{Variables, read_file};
pub use registry::is_registry_key;

const MAX_FILE_BYTES: usize = 1 << 20;

/// The names of one setting. The first that is set counts.
pub type Keys = &'static [&'static str];

pub const PROTOCOL: Keys = &["security.protocol"];
pub const SERVERS: Keys = &["bootstrap.servers", "metadata.broker.list"];
pub const MECHANISM: Keys = &["sasl.mechanism", "sasl.mechanisms"];
pub const CA: Keys = &[
    "ssl.ca.location",
    "ssl.truststore.location",
    "ssl.ca.pem",
    "ssl.truststore.certificates",
];
pub const CERTIFICATE: Keys = &[
    "ssl.certificate.location",
    "ssl.keystore.location",
    "ssl.certificate.pem",
    "ssl.keystore.certificate.chain",
];
pub const KEY: Keys = &["ssl.key.location", "ssl.key.pem", "ssl.keystore.key"];
pub const TOKEN_URL: Keys = &["sasl.oauthbearer.token.endpoint.url"];
pub const TOKEN_CA: Keys = &["https.ca.location", "https.ca.pem"];
pub const REGISTRY_URL: Keys = &["schema.registry.url"];
const REGISTRY_PREFIX: &str = "schema.registry.";
const HOST_CHECK: &str = "ssl.endpoint.identification.algorithm";
/// The store's password comes first, and the key's last.
pub(crate) const KEY_PASSWORDS: Keys = &["ssl.keystore.password", "ssl.key.password"];
pub(crate) const CA_PASSWORDS: Keys = &["ssl.truststore.password"];
const JAAS: &str = "sasl.jaas.config";

/// An OAuth setting: its keys, and its options in `sasl.jaas.config`, of Kafka's and Strimzi's clients.
pub(crate) type Setting = (Keys, Keys);

pub(crate) const TOKEN_ENDPOINT: Setting = (TOKEN_URL, &["oauth.token.endpoint.uri"]);
pub(crate) const CLIENT_ID: Setting = (
    &[
        "sasl.oauthbearer.client.id",
        "sasl.oauthbearer.client.credentials.client.id",
    ],
    &["clientId", "oauth.client.id"],
);
pub(crate) const CLIENT_SECRET: Setting = (
    &[
        "sasl.oauthbearer.client.secret",
        "sasl.oauthbearer.client.credentials.client.secret",
    ],
    &["clientSecret", "oauth.client.secret"],
);
pub(crate) const SCOPE: Setting = (&["sasl.oauthbearer.scope"], &["scope", "oauth.scope"]);
pub(crate) const AUDIENCE: Setting = (&[], &["oauth.audience"]);
pub(crate) const URLENCODE: &str = "sasl.oauthbearer.header.urlencode";
pub(crate) const EXTENSIONS: &str = "sasl.oauthbearer.extensions";
pub(crate) const TOKEN_TIMEOUTS: [&str; 2] = [
    "sasl.login.connect.timeout.ms",
    "sasl.login.read.timeout.ms",
];
/// sq's own keys, for what Kafka's clients cannot say. The second is a prefix.
pub(crate) const CLIENT_AUTH: &str = "sasl.oauthbearer.client.auth";
pub(crate) const TOKEN_PARAM: &str = "sasl.oauthbearer.param.";

/// Other clients need these to get a token with client credentials.
const OAUTH_SWITCHES: Keys = &[
    "sasl.oauthbearer.method",
    "sasl.login.callback.handler.class",
    JAAS,
];

/// Only librdkafka has these keys, and it has no escapes, so their values keep their backslashes.
const VERBATIM: Keys = &[
    "sasl.username",
    "sasl.password",
    "sasl.oauthbearer.client.secret",
    EXTENSIONS,
    "https.ca.location",
    "ssl.ca.location",
    "ssl.certificate.location",
    "ssl.key.location",
];

#[derive(Default)]
pub struct Properties {
    values: BTreeMap<String, String>,
    /// The values that had references, before those were resolved.
    written: BTreeMap<String, String>,
    /// The passwords with backslashes as librdkafka reads them. Java has the same keys.
    verbatim: BTreeMap<String, String>,
    directory: PathBuf,
    /// A reference that could not be resolved. It fails only commands that use the schema registry.
    registry_error: Option<String>,
}

fn is_location(key: &str) -> bool {
    key.rsplit('.').next() == Some("location")
}

impl Properties {
    pub fn decode(bytes: &[u8]) -> Result<Self, DecodeError> {
        Self::parse(&text::decode(bytes, Comments::Properties)?)
    }

    pub fn parse(text: &str) -> Result<Self, DecodeError> {
        Self::parse_with(text, VERBATIM)
    }

    fn parse_with(text: &str, verbatim_keys: Keys) -> Result<Self, DecodeError> {
        let mut file = Self::default();
        for Entry {
            key,
            value,
            verbatim,
        } in properties::parse(text)?
        {
            if KEY_PASSWORDS.contains(&&*key) && verbatim != value {
                file.verbatim.insert(key.clone(), verbatim.clone());
            }
            let is_verbatim = verbatim_keys.contains(&&*key);
            file.values
                .insert(key, if is_verbatim { verbatim } else { value });
        }
        Ok(file)
    }

    /// Records where the file is, for the relative paths in it.
    #[must_use]
    pub fn at(self, path: &Path) -> Self {
        let directory = path.parent().unwrap_or(path).to_owned();
        Self { directory, ..self }
    }

    /// The working directory comes first, as in Java and librdkafka, and then the file's directory.
    pub(crate) fn locate(&self, path: &Path) -> PathBuf {
        if path.to_string_lossy().starts_with(['~', '$']) {
            path.to_owned()
        } else if path.exists() {
            // Errors then show which of the two was read.
            std::path::absolute(path).unwrap_or_else(|_| path.to_owned())
        } else {
            self.directory.join(path)
        }
    }

    /// False for a log, whose lines start with a time or a brace.
    pub fn has_only_settings(&self) -> bool {
        self.values
            .keys()
            .all(|key| key.starts_with(char::is_alphabetic))
    }

    pub fn has_token_file(&self) -> bool {
        self.setting(TOKEN_ENDPOINT)
            .is_some_and(|url| url.starts_with("file:"))
    }

    /// Java's value for that is empty, and librdkafka's is `none`.
    pub(crate) fn skips_host_check(&self) -> bool {
        self.values
            .get(HOST_CHECK)
            .is_some_and(|value| value.is_empty() || value.eq_ignore_ascii_case("none"))
    }

    pub(crate) fn passwords(&self, keys: Keys) -> Passwords {
        let given = keys
            .iter()
            .flat_map(|key| [self.values.get(*key), self.verbatim.get(*key)]);
        let setting =
            |key: Option<&&str>| format!("{} in the --command-config file", key.unwrap_or(&""));
        Passwords {
            candidates: given
                .flatten()
                .filter(|text| !text.is_empty())
                .map(Secret::new)
                .collect(),
            store_setting: setting(keys.first()),
            key_setting: setting(keys.last()),
        }
    }

    /// The first of `keys` that is set, and its value.
    fn find<'k>(&self, keys: &[&'k str]) -> Option<(&'k str, &str)> {
        keys.iter().find_map(|key| {
            let value = self.values.get(*key).filter(|value| !value.is_empty())?;
            Some((*key, value.as_str()))
        })
    }

    pub fn get(&self, keys: &[&str]) -> Option<&str> {
        self.find(keys).map(|(_, value)| value)
    }

    pub fn source(&self, keys: Keys) -> Option<Source> {
        let (key, value) = self.find(keys)?;
        // Errors quote a path, so a key that was pasted as one must not be taken for it.
        if is_location(key) && !value.contains("-----BEGIN") {
            // librdkafka's word for the system's CAs.
            let path = if value == "probe" {
                value.into()
            } else {
                self.locate(Path::new(value))
            };
            return Some(Source::file(path));
        }
        // Continued lines are joined, and PEM needs its line breaks back.
        let parts =
            Regex::new(r"-----(?:BEGIN|END) [^-]+-----|(?:Proc-Type|DEK-Info): \S+|[^\s-]+")
                .ok()?;
        let lines = parts
            .find_iter(value)
            .flat_map(|part| [part.as_str(), "\n"]);
        Some(Source {
            inline: Some(lines.collect()),
            ..Source::file(key.into())
        })
    }

    /// `username` or `password`, from librdkafka's key or from Java's JAAS entry.
    pub fn sasl(&self, option: &str) -> Option<String> {
        match self.get(&[&format!("sasl.{option}")]) {
            Some(value) => Some(value.to_owned()),
            None => self.jaas_options().remove(option),
        }
    }

    pub(crate) fn setting(&self, (keys, options): Setting) -> Option<String> {
        let own = self.get(keys).map(str::to_owned);
        own.or_else(|| self.jaas().get(options).map(str::to_owned))
    }

    /// The options of `sasl.jaas.config`.
    pub(crate) fn jaas(&self) -> Self {
        Self {
            values: self.jaas_options(),
            directory: self.directory.clone(),
            ..Self::default()
        }
    }

    /// The rest of each key that starts with `prefix`, and its value.
    pub(crate) fn below<'a>(&'a self, prefix: &'a str) -> impl Iterator<Item = (&'a str, &'a str)> {
        let all = self.values.iter();
        all.filter_map(move |(key, value)| Some((key.strip_prefix(prefix)?, value.as_str())))
    }

    fn jaas_options(&self) -> BTreeMap<String, String> {
        let mut options = BTreeMap::new();
        let comment = r"/\*[^*]*\*+(?:[^/*][^*]*\*+)*/|//[^\n]*(?:\n|$)";
        let value = r#""((?:\\.|[^"\\])*)"|'((?:\\.|[^'\\])*)'|([^\s;]+)"#;
        let pattern = &format!(r"{comment}|([\w.]+)(?:\s|{comment})*=(?:\s|{comment})*(?:{value})");
        let (Some(jaas), Ok(pattern)) = (self.get(&[JAAS]), Regex::new(pattern)) else {
            return options;
        };
        for found in pattern.captures_iter(jaas) {
            if let (Some(name), Some(value)) = (found.get(1), found.iter().flatten().last()) {
                // JAAS has its own level of escapes.
                let option = options.entry(name.as_str().to_owned());
                let value = value.as_str();
                option.or_insert_with(|| properties::unescape(value).unwrap_or(value.to_owned()));
            }
        }
        options
    }

    /// The security settings that have no effect, each with the reason.
    pub(crate) fn unused(&self, uses_tls: bool, sasl: Option<Mechanism>) -> Vec<(&str, String)> {
        let mut for_tokens = [
            TOKEN_URL,
            CLIENT_ID.0,
            CLIENT_SECRET.0,
            SCOPE.0,
            OAUTH_SWITCHES,
        ]
        .concat();
        for_tokens.extend([URLENCODE, EXTENSIONS, CLIENT_AUTH]);
        for_tokens.extend(TOKEN_TIMEOUTS);
        let is_for_tokens = |key: &str| for_tokens.contains(&key) || key.starts_with(TOKEN_PARAM);
        let reason = |key: &str, value: &str| {
            let is = |expected: &str| value.eq_ignore_ascii_case(expected);
            let names = [CA, CERTIFICATE, KEY, MECHANISM];
            let counted = names.iter().find(|keys| keys.contains(&key));
            let lower = key.to_ascii_lowercase();
            let mut words = lower.split(['.', '_', '-']);
            Some(match key {
                "security.protocol" => return None,
                HOST_CHECK if is("https") || self.skips_host_check() => return None,
                HOST_CHECK => "expected https, or no value to skip the host name check".to_owned(),
                "enable.ssl.certificate.verification" if is("true") => return None,
                "enable.ssl.certificate.verification" => {
                    "sq always verifies certificates; add the broker's CA to ssl.ca.location"
                        .to_owned()
                }
                _ if value.is_empty() || is_registry_key(key) => return None,
                "ssl.truststore.type" | "ssl.keystore.type"
                    if ["PEM", "JKS", "JCEKS", "PKCS12"].into_iter().any(is) =>
                {
                    return None;
                }
                _ if key.starts_with("ssl.") && !uses_tls => {
                    "security.protocol is not SSL or SASL_SSL".to_owned()
                }
                _ if key.starts_with("sasl.") && sasl.is_none() => {
                    "SASL needs a user name, and security.protocol SASL_SSL or SASL_PLAINTEXT"
                        .to_owned()
                }
                _ if sasl == Some(Mechanism::OAuthBearer) && is_for_tokens(key) => {
                    return None;
                }
                _ if KEY_PASSWORDS.contains(&key) || CA_PASSWORDS.contains(&key) => return None,
                "sasl.username" | "sasl.password" => return None,
                JAAS => {
                    let is_used = |(name, value): &(String, String)| {
                        matches!(&**name, "username" | "password")
                            && self.sasl(name).as_ref() == Some(value)
                    };
                    if self
                        .jaas_options()
                        .into_iter()
                        .all(|option| is_used(&option))
                    {
                        return None;
                    }
                    // The options are not named, because a badly quoted password looks like one.
                    "sq reads only its username and password, unless sasl.username and sasl.password are set".to_owned()
                }
                _ if let Some(keys) = counted => {
                    let (first, _) = self.find(keys).filter(|(_, first)| *first != value)?;
                    format!("{first} is set too")
                }
                _ if words.any(|word| matches!(word, "ssl" | "tls" | "sasl" | "security")) => {
                    "sq does not support it".to_owned()
                }
                _ => return None,
            })
        };
        let all = self.values.iter();
        all.filter_map(|(key, value)| Some((key.as_str(), reason(key, value)?)))
            .collect()
    }
}

/// No shell has expanded a `~` in a path from a file.
pub(crate) fn expand(source: Option<Source>) -> anyhow::Result<Option<Source>> {
    let Some(source) = source else {
        return Ok(None);
    };
    let path =
        user_path::expand(&source.path).with_context(|| source.path.display().to_string())?;
    Ok(Some(Source { path, ..source }))
}

/// Splits a list of addresses at commas and spaces.
pub fn split_addresses(list: &str) -> impl Iterator<Item = &str> {
    list.split(|c: char| c == ',' || c.is_whitespace())
        .filter(|entry| !entry.is_empty())
}

/// Part of the `config` fuzz target.
#[cfg(fuzzing)]
pub fn fuzz(text: &str) {
    for key in ["", "sasl.jaas.config=", "ssl.ca.pem="] {
        if let Ok(file) = Properties::decode(format!("{key}{text}").as_bytes()) {
            let _ = (
                file.sasl("password"),
                file.source(CA),
                file.has_references(),
                file.provided().hide(text),
                file.setting(CLIENT_SECRET),
            );
            let _ = file.unused(true, Some(Mechanism::Plain));
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::{CA, Properties, SERVERS};

    #[test]
    fn reads_java_and_librdkafka_files() {
        for text in [
            "# note\\\nsasl.username = al\r\n\r\nsasl.password=p=#é;\r\n",
            "sasl.jaas.config=a.Module required \\\r\n  username=\"al\" \\\n  password=\"p=#é;\";",
            r"sasl.jaas.config: a.Module required password\='p\=\#\u00e9;' username = al;",
            r#"sasl.jaas.config=M required /* username="old" **/ username /* it's */ = al password="p=#é;"; // a=b"#,
            r#"sasl.jaas.config=M required // password="old"\n a="/*" username=al b="*/ //" password="p=#é;";"#,
        ] {
            let file = Properties::parse(text).unwrap();
            assert_eq!(file.sasl("username").unwrap(), "al");
            assert_eq!(file.sasl("password").unwrap(), "p=#é;");
        }
    }

    #[test]
    fn a_comment_in_another_encoding_changes_no_password() {
        let file = Properties::decode(
            b"# caf\xe9\nbootstrap.servers=a\\:1,b\\:2\rssl.truststore.location=my\\ ca\\u00e9.pem\n\
              sasl.username=dom\\user\nsasl.jaas.config=M required password=\"\xc3\xa9\\uD83D\\uDE00\";",
        )
        .unwrap();
        assert_eq!(file.get(SERVERS), Some("a:1,b:2"));
        assert_eq!(file.get(CA), Some("my caé.pem"));
        assert_eq!(file.sasl("username").unwrap(), r"dom\user");
        assert_eq!(file.sasl("password").unwrap(), "é😀");
        let latin = Properties::decode(b"# a\nsasl.password=caf\xe9");
        assert_eq!(latin.err().map(|error| error.line), Some(2));
    }

    #[test]
    fn inline_pem_gets_its_lines_back() {
        for text in [
            r"ssl.ca.pem=-----BEGIN X Y-----\nab+/\=\n-----END X Y-----\n",
            "ssl.truststore.certificates=-----BEGIN X Y----- \\\n ab+/= \\\n -----END X Y-----",
            "ssl.truststore.certificates=-----BEGIN X Y-----\\\nab\\\n+/=\\\n-----END X Y-----",
        ] {
            let text = Properties::parse(text)
                .unwrap()
                .source(CA)
                .unwrap()
                .inline
                .unwrap();
            assert_eq!(text, "-----BEGIN X Y-----\nab+/=\n-----END X Y-----\n");
        }
    }

    #[test]
    fn unused_security_settings_are_listed() {
        for (line, is_secured, expected) in [
            (
                "acks=all\nssl.truststore.type=PEM\nssl.key.password=",
                true,
                "",
            ),
            (
                "ssl.ca.location=a\nsasl.jaas.config=M username=a;",
                true,
                "",
            ),
            ("ssl.ca.location=a", false, "is not SSL"),
            ("sasl.password=a", false, "needs a user name"),
            (
                "ssl.ca.location=a\nssl.ca.pem=b",
                true,
                "ssl.ca.location is set too",
            ),
            (
                "enable.ssl.certificate.verification=false",
                true,
                "always verifies",
            ),
            ("ssl.crl.location=a", true, "does not support"),
            ("SECURITY_PROTOCOL=SSL", false, "does not support"),
            ("sasl.jaas.config=M tokenauth=true;", true, "reads only"),
        ] {
            let file = Properties::parse(line).unwrap();
            match &file.unused(
                is_secured,
                is_secured.then_some(sq_config::Mechanism::Plain),
            )[..]
            {
                [] => assert_eq!(expected, "", "{line}"),
                [(_, reason)] if !expected.is_empty() => {
                    assert!(reason.contains(expected), "{line}");
                }
                more => panic!("{line}: {more:?}"),
            }
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig {
            rng_seed: proptest::test_runner::RngSeed::Fixed(1),
            ..ProptestConfig::default()
        })]

        #[test]
        fn any_password_round_trips_after_any_text(noise in "[ -~é\n\\\\]*", password in "\\PC*") {
            let escaped = password.replace('\\', r"\\\\").replace('"', r#"\\""#);
            let text = format!("{noise}\n\nsasl.jaas.config=M required password=\"{escaped}\";");
            prop_assert_eq!(Properties::parse(&text).unwrap().sasl("password"), Some(password));
        }
    }
}
