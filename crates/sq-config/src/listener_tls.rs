//! `[tls.listener.NAME]`: what one listener has in place of the settings in `[tls]`.

use std::collections::BTreeMap;
use std::path::PathBuf;

use toml::{Table, Value};

use super::principal_rules::principal_rules;
use super::value::{Show, neither, path, structured, wrong_type};
use super::{ConfigError, PrincipalRules, TlsFiles};

pub(super) const KEY: &str = "tls.listener";
const RULES: &str = "principal_mapping_rules";

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct OwnTls {
    pub(super) files: TlsFiles,
    pub(super) rules: Option<PrincipalRules>,
}

fn paths(files: &mut TlsFiles) -> [(&'static str, &mut Option<PathBuf>); 6] {
    [
        ("cert_file", &mut files.cert_file),
        ("key_file", &mut files.key_file),
        ("ca_file", &mut files.ca_file),
        ("cert_password_file", &mut files.cert_password_file),
        ("key_password_file", &mut files.key_password_file),
        ("ca_password_file", &mut files.ca_password_file),
    ]
}

impl OwnTls {
    fn set(&mut self, name: &str, value: &Value) -> Result<(), ConfigError> {
        const KNOWN: &str =
            "cert_file, key_file, ca_file, one of their password files nor principal_mapping_rules";
        let name = name.replace(['.', '-'], "_").to_ascii_lowercase();
        if name == RULES {
            self.rules = Some(principal_rules(KEY, value)?);
            return Ok(());
        }
        let mut all = paths(&mut self.files).into_iter();
        let found = all.find(|(known, _)| *known == name);
        *found.ok_or_else(|| neither(KEY, &name, KNOWN))?.1 = Some(path(KEY, value)?);
        Ok(())
    }

    /// A key or a password of the shared certificate would not fit this one, nor the reverse.
    pub(super) fn validate(&self) -> Result<(), ConfigError> {
        let files = &self.files;
        let of_certificate = [
            &files.key_file,
            &files.cert_password_file,
            &files.key_password_file,
        ];
        let wanted = if files.cert_file.is_none() && of_certificate.iter().any(|f| f.is_some()) {
            "a cert_file beside a listener's key or password file"
        } else if files.ca_file.is_none() && files.ca_password_file.is_some() {
            "a ca_file beside a listener's ca_password_file"
        } else {
            return Ok(());
        };
        Err(ConfigError::WrongType {
            key: KEY,
            wanted,
            found: "none",
        })
    }

    /// The listener's files. Its certificate and its CAs each replace the shared ones whole.
    pub(super) fn over(&self, shared: &TlsFiles, verifies_clients: bool) -> TlsFiles {
        let has_certificate = self.files.cert_file.is_some();
        let identity = if has_certificate { &self.files } else { shared };
        // The shared CAs say nothing about a listener's own certificate.
        let is_own = self.files.ca_file.is_some() || has_certificate && !verifies_clients;
        let trust = if is_own { &self.files } else { shared };
        TlsFiles {
            ca_file: trust.ca_file.clone(),
            ca_password_file: trust.ca_password_file.clone(),
            ..identity.clone()
        }
    }
}

/// Adds a table of listeners, each with a table of settings.
pub(super) fn merge(all: &mut BTreeMap<String, OwnTls>, value: &Value) -> Result<(), ConfigError> {
    let not_table =
        |value| wrong_type(KEY, "a table of settings under each listener's name", value);
    let listeners = structured(value);
    for (name, settings) in listeners.as_table().ok_or_else(|| not_table(value))? {
        let own = all.entry(name.to_ascii_uppercase()).or_default();
        for (setting, value) in settings.as_table().ok_or_else(|| not_table(settings))? {
            own.set(setting, value)?;
        }
    }
    Ok(())
}

/// The value of [`KEY`] that stands for `tls.listener.NAME.SETTING=text`, if `name` has that form.
pub(super) fn as_table(name: &str, text: &str) -> Option<Value> {
    let (listener, setting) = name.strip_prefix("tls.listener.")?.split_once('.')?;
    let nest = |name: &str, value| Value::Table(Table::from_iter([(name.to_owned(), value)]));
    Some(nest(listener, nest(setting, text.into())))
}

impl Show for BTreeMap<String, OwnTls> {
    fn show(&self) -> Option<Value> {
        let show = |own: &OwnTls| {
            let mut files = own.files.clone();
            let all = paths(&mut files).map(|(name, path)| (name, path.show()));
            let all = all.into_iter().chain([(RULES, own.rules.show())]);
            let set = all.filter_map(|(name, value)| Some((name.to_owned(), value?)));
            Value::Table(set.collect())
        };
        let all = self.iter().map(|(name, own)| (name.clone(), show(own)));
        (!self.is_empty()).then(|| Value::Table(all.collect()))
    }
}

#[test]
fn a_listener_replaces_whole_groups_of_settings() {
    let mut loader = super::Loader::default();
    let text = "listeners = 'A://a:1,B://a:2,C://a:3'
        listener_protocols = 'A:SSL,B:SSL,C:SASL_SSL'
        [tls]
        cert_file = 'all'
        key_file = 'all.key'
        ca_file = 'ca'
        client_auth = 'required'
        listener.a.cert_file = 'a'
        listener.B.ca_file = 'b-ca'";
    loader.file(text).unwrap();
    loader.set("tls.listener.c.cert_file", "c").unwrap();
    loader.settings.validate().unwrap();
    let files = |name| {
        let files = loader.settings.listeners.tls_of(name);
        [files.cert_file, files.key_file, files.ca_file].map(Option::unwrap_or_default)
    };
    assert_eq!(files("A"), ["a", "", "ca"].map(PathBuf::from));
    assert_eq!(files("B"), ["all", "all.key", "b-ca"].map(PathBuf::from));
    assert_eq!(files("C"), ["c", "", ""].map(PathBuf::from));
    for (line, reason) in [
        ("listener.D.cert_file = 'd'", "\"D\" is neither an SSL"),
        ("listener.B.key_file = 'k'", "a cert_file beside"),
        ("listener.B.cert = 'k'", "\"cert\" is neither cert_file"),
        ("listener.cert_file = 'k'", "under each listener's name"),
    ] {
        let settings = super::Settings::from_toml(&format!("{text}\n{line}"));
        let error = settings.and_then(|all| all.validate()).unwrap_err();
        assert!(error.to_string().contains(reason), "{line}: {error}");
    }
}
