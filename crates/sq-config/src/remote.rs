//! The `[remote]` section of `sq.toml`, and a topic's tiering settings.

use std::fmt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use sq_storage::Retention;
use toml::Value;

use super::key::{Key, key};
use super::value::{MAX_BYTES, Show, boolean, expand, millis, string, text, whole};
use super::{ConfigError, ConfigType, TopicOverrides};

pub(super) const KEYS: &[Key] = &[
    key!("remote.url" => remote.url = Some(url())),
    key!("remote.endpoint" => remote.endpoint = endpoint()),
    key!("remote.region" => remote.region = Some(string())),
    key!("remote.upload_interval_ms" => remote.upload_interval = millis()),
    key!("remote.upload_bytes_per_second" => remote.upload_bytes_per_second = whole(0, MAX_BYTES))
        .dynamic()
        .described(ConfigType::Long, "The rate of uploads; 0 for no limit."),
    key!("remote.manifest_interval_ms" => remote.manifest_interval = millis()),
    key!("remote.delete_delay_ms" => remote.delete_delay = millis()),
    key!("remote.scrub_bytes_per_second" => remote.scrub_bytes_per_second = whole(0, MAX_BYTES))
        .dynamic()
        .described(
            ConfigType::Long,
            "The rate at which objects are checked; 0 for never.",
        ),
    key!("remote.cache_bytes" => remote.cache_bytes = whole(1024, MAX_BYTES)),
    key!("topic.remote.storage.enable" => remote.is_default = boolean()),
    key!("topic.local.retention.ms" => remote.local_retention_ms = whole(-2, i64::MAX))
        .dynamic()
        .kafka("log.local.retention.ms")
        .described(ConfigType::Long, "Default of local.retention.ms."),
    key!("topic.local.retention.bytes" => remote.local_retention_bytes = whole(-2, i64::MAX))
        .dynamic()
        .kafka("log.local.retention.bytes")
        .described(ConfigType::Long, "Default of local.retention.bytes."),
];

const ENABLE: &str = "remote.storage.enable";
const LOCAL_MS: &str = "local.retention.ms";
const LOCAL_BYTES: &str = "local.retention.bytes";

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RemoteSettings {
    pub url: Option<BucketUrl>,
    pub endpoint: Option<String>,
    pub region: Option<String>,
    /// Variables with this in front of `AWS_`, `AZURE_` or `GOOGLE_` override the others. No key sets it.
    pub variable_prefix: Option<&'static str>,
    pub upload_interval: Duration,
    /// 0 for no limit.
    pub upload_bytes_per_second: u64,
    pub manifest_interval: Duration,
    pub delete_delay: Duration,
    /// 0 turns the background check off.
    pub scrub_bytes_per_second: u64,
    pub cache_bytes: usize,
    /// Whether a topic is tiered unless it says otherwise.
    pub is_default: bool,
    pub local_retention_ms: i64,
    pub local_retention_bytes: i64,
    /// Tells the data directory from a copy of it. A starting broker takes it from the file system.
    pub directory_id: Option<u64>,
    /// A starting broker copies this from its `retention_check_interval_ms`.
    pub retention_check_interval: Duration,
}

impl Default for RemoteSettings {
    fn default() -> Self {
        Self {
            url: None,
            endpoint: None,
            region: None,
            variable_prefix: None,
            upload_interval: Duration::from_mins(5),
            upload_bytes_per_second: 0,
            manifest_interval: Duration::from_mins(1),
            delete_delay: Duration::from_hours(1),
            scrub_bytes_per_second: 256 << 10,
            cache_bytes: 256 << 20,
            is_default: true,
            local_retention_ms: -2,
            local_retention_bytes: -2,
            directory_id: None,
            retention_check_interval: Duration::from_mins(5),
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum BucketUrl {
    Directory(PathBuf),
    /// The service, the bucket or container, and the prefix.
    Cloud(Cloud, String, String),
}

/// An object storage service.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Cloud {
    S3,
    Azure,
    Google,
}

impl Cloud {
    fn scheme(self) -> &'static str {
        match self {
            Self::S3 => "s3",
            Self::Azure => "az",
            Self::Google => "gs",
        }
    }

    /// What the names of its environment variables start with.
    pub fn variables(self) -> &'static str {
        match self {
            Self::S3 => "AWS_",
            Self::Azure => "AZURE_",
            Self::Google => "GOOGLE_",
        }
    }
}

impl fmt::Display for BucketUrl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Directory(path) if path.is_absolute() => write!(f, "file://{}", path.display()),
            Self::Directory(path) => write!(f, "{}", path.display()),
            Self::Cloud(cloud, bucket, prefix) => {
                let slash = if prefix.is_empty() { "" } else { "/" };
                write!(f, "{}://{bucket}{slash}{prefix}", cloud.scheme())
            }
        }
    }
}

impl Show for BucketUrl {
    fn show(&self) -> Option<Value> {
        Some(self.to_string().into())
    }
}

/// The error does not repeat the value, which may hold a secret.
fn url(key: &'static str, value: &Value) -> Result<BucketUrl, ConfigError> {
    let text = text(key, value)?;
    let found = match text.split_once(':') {
        Some((scheme, rest)) if !scheme.contains('/') => {
            match (&*scheme.to_ascii_lowercase(), rest.strip_prefix("//")) {
                ("file", Some(path)) if path.starts_with(['/', '~', '$']) => {
                    // `file:///~/bucket` means the home directory too, unless `/~/bucket` exists.
                    let from_home = path
                        .strip_prefix('/')
                        .filter(|rest| rest.starts_with(['~', '$']) && !Path::new(path).exists());
                    return expand(key, from_home.unwrap_or(path)).map(BucketUrl::Directory);
                }
                ("file", _) => "a file URL without an absolute path",
                ("s3" | "s3a", Some(rest)) => return cloud_url(key, Cloud::S3, rest),
                ("az" | "azure", Some(rest)) => return cloud_url(key, Cloud::Azure, rest),
                ("gs" | "gcs", Some(rest)) => return cloud_url(key, Cloud::Google, rest),
                ("abfs" | "abfss" | "wasb" | "wasbs", _) => {
                    "a Hadoop URL; use az://, and name the account in AZURE_STORAGE_ACCOUNT_NAME"
                }
                ("http" | "https", _) => "a server's address, which belongs in remote.endpoint",
                _ => "another kind of URL",
            }
        }
        _ if text.is_empty() => "nothing",
        _ => return expand(key, text).map(BucketUrl::Directory),
    };
    Err(wrong_url(key, found))
}

/// `rest` follows the scheme.
fn cloud_url(key: &'static str, cloud: Cloud, rest: &str) -> Result<BucketUrl, ConfigError> {
    let (bucket, prefix) = rest.split_once('/').unwrap_or((rest, ""));
    let is_name = |c: char| c.is_ascii_alphanumeric() || "._-".contains(c);
    let found = match cloud {
        _ if rest.contains(['@', '?']) => {
            "credentials or options, which belong in the AWS_*, AZURE_* or GOOGLE_* variables"
        }
        _ if bucket.is_empty() || !bucket.chars().all(is_name) => "no valid bucket name",
        // The name of a container has no dots.
        Cloud::Azure if bucket.contains('.') => {
            "a host in place of the container; name the account in AZURE_STORAGE_ACCOUNT_NAME"
        }
        _ => {
            let prefix = prefix.trim_matches('/').into();
            return Ok(BucketUrl::Cloud(cloud, bucket.into(), prefix));
        }
    };
    Err(wrong_url(key, found))
}

fn wrong_url(key: &'static str, found: &'static str) -> ConfigError {
    let wanted = "s3://BUCKET/PREFIX, az://CONTAINER/PREFIX, gs://BUCKET/PREFIX, file:///PATH or a directory";
    ConfigError::WrongType { key, wanted, found }
}

/// Fails with a description of what is expected.
pub fn check_endpoint(text: &str) -> Result<(), &'static str> {
    let rest = text
        .strip_prefix("https://")
        .or(text.strip_prefix("http://"));
    let is_allowed = |c: char| c.is_ascii_alphanumeric() || ".-_:/[]".contains(c);
    rest.filter(|rest| !rest.is_empty() && rest.chars().all(is_allowed))
        .map(drop)
        .ok_or("http://HOST:PORT or https://HOST:PORT, without credentials")
}

/// An empty value removes the endpoint that an earlier source has set.
fn endpoint(key: &'static str, value: &Value) -> Result<Option<String>, ConfigError> {
    let (text, found) = (text(key, value)?, "something else");
    if text.is_empty() {
        return Ok(None);
    }
    check_endpoint(text).map_err(|wanted| ConfigError::WrongType { key, wanted, found })?;
    Ok(Some(text.to_owned()))
}

/// What a broker does about a topic's objects.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Tiering {
    /// Nothing, because it has no bucket.
    #[default]
    Unconfigured,
    /// It uploads, and deletes its own copy by this retention.
    On(Retention),
    /// It uploads nothing. The objects stay until retention deletes them, or go at once if it `deletes`.
    Off { deletes: bool },
}

impl Tiering {
    pub fn uploads(self) -> bool {
        matches!(self, Self::On(_))
    }
}

impl RemoteSettings {
    /// The service that has the bucket, unless that is a directory.
    pub fn cloud(&self) -> Option<Cloud> {
        match self.url {
            Some(BucketUrl::Cloud(cloud, ..)) => Some(cloud),
            _ => None,
        }
    }

    /// Refuses an endpoint beside a directory, which is most likely a bucket without its scheme.
    pub fn check_scheme(&self) -> Result<(), ConfigError> {
        if self.endpoint.is_some() && matches!(self.url, Some(BucketUrl::Directory(_))) {
            return Err(ConfigError::WrongType {
                key: "remote.url",
                wanted: "a bucket such as s3://BUCKET/PREFIX, because remote.endpoint is set",
                found: "a local directory; add s3://, az:// or gs://, or remove remote.endpoint",
            });
        }
        Ok(())
    }

    pub(super) fn validate(&self, data_dir: &Path) -> Result<(), ConfigError> {
        self.check_scheme()?;
        // A broker would take a bucket inside its data directory for a stray topic.
        let absolute = |path| std::path::absolute(path).ok();
        if let Some(BucketUrl::Directory(path)) = &self.url
            && let Some((path, data_dir)) = absolute(path.as_path()).zip(absolute(data_dir))
            && path.starts_with(data_dir)
        {
            return Err(ConfigError::WrongType {
                key: "remote.url",
                wanted: "a directory outside data_dir",
                found: "one inside it",
            });
        }
        Ok(())
    }

    /// This broker's default for a topic setting, if it has one.
    pub fn topic_default(&self, name: &str) -> Option<String> {
        match name {
            ENABLE => Some(self.is_default.to_string()),
            LOCAL_MS => Some(self.local_retention_ms.to_string()),
            LOCAL_BYTES => Some(self.local_retention_bytes.to_string()),
            _ => None,
        }
    }
}

impl TopicOverrides {
    /// `remote` is `None` without a usable bucket.
    pub fn tiering(&self, remote: Option<&RemoteSettings>) -> Tiering {
        let flag = |name| self.option(name).map(|value| value == "true");
        let is_enabled = flag(ENABLE).or(remote.map(|remote| remote.is_default));
        if is_enabled == Some(false) || flag("remote.log.copy.disable") == Some(true) {
            let deletes =
                flag(ENABLE) == Some(false) && flag("remote.log.delete.on.disable") == Some(true);
            return Tiering::Off { deletes };
        }
        let Some(remote) = remote else {
            return Tiering::Unconfigured;
        };
        // A negative value leaves the deletion to the topic's own retention.
        let limit = |name, default: i64| {
            let own = self.option(name).and_then(|value| value.parse().ok());
            u64::try_from(own.unwrap_or(default))
                .ok()
                .filter(|_| !self.has_policy("compact"))
        };
        Tiering::On(Retention {
            max_bytes: limit(LOCAL_BYTES, remote.local_retention_bytes),
            max_age: limit(LOCAL_MS, remote.local_retention_ms).map(Duration::from_millis),
        })
    }
}

#[test]
fn a_url_is_parsed_or_refused_without_being_repeated() {
    let parse = |text: &str| url("remote.url", &text.into()).map(|url| url.to_string());
    for (text, shown) in [
        ("s3://b", "s3://b"),
        ("S3://b/p/q/", "s3://b/p/q"),
        ("azure://c/p/", "az://c/p"),
        ("gs://b.example/p", "gs://b.example/p"),
        ("file:///a b", "file:///a b"),
        ("/a:b", "file:///a:b"),
        ("bucket", "bucket"),
    ] {
        assert_eq!(parse(text).as_deref(), Ok(shown));
    }
    for text in [
        "s3://key:hidden/x@b",
        "s3://b?key=hidden",
        "s3:/hidden",
        "https://hidden",
        "ftp://hidden",
        "az://c/p?sig=hidden",
        "az://hidden.blob.core.windows.net/c",
        "abfss://c@hidden.dfs.core.windows.net",
        "gs:///hidden",
        "file://hidden",
        "",
    ] {
        assert!(!parse(text).unwrap_err().to_string().contains("hidden"));
    }
    assert!(check_endpoint("http://key:hidden@host").is_err());
    let inside = "data_dir = 'data'\nremote.url = './data/bucket'";
    assert!(
        super::Settings::from_toml(inside)
            .unwrap()
            .validate()
            .is_err()
    );
}

#[test]
fn settings_that_would_make_an_unintended_local_folder_are_refused() {
    let check = |text: &str| {
        let checked = super::Settings::from_toml(text).and_then(|settings| settings.validate());
        checked.map_err(|error| error.to_string())
    };
    let endpoint = "remote.endpoint = 'http://127.0.0.1:9000'";
    for url in ["my-bucket/sq", "/my-bucket", "file:///my-bucket"] {
        let error = check(&format!("remote.url = '{url}'\n{endpoint}")).unwrap_err();
        assert!(error.contains("s3://"), "{error}");
        check(&format!("remote.url = '{url}'\nremote.endpoint = ''")).unwrap();
    }
    check(&format!("remote.url = 's3://b'\n{endpoint}")).unwrap();
    for key in ["remote.url", "data_dir", "cluster.secret_file"] {
        for path in ["~user/a", "$DATA/a"] {
            let error = check(&format!("{key} = '{path}'")).unwrap_err();
            assert!(error.contains(key) && error.contains("shell"), "{error}");
        }
        check(&format!("{key} = './~/a'")).unwrap();
    }
}
