//! Configures the client of a cloud's object store from the settings and the environment.
//!
//! Each service has variables of its own, which start with `AWS_`, `AZURE_` or `GOOGLE_`. All three share
//! the HTTP client, with its resolver, CAs and timeouts.

mod azure;
mod dns;
mod google;
mod http;
mod link;
mod s3;
mod secrets;
pub(crate) mod send_queues;
#[cfg(test)]
mod service_tests;
#[cfg(test)]
mod tests;
mod versions;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use object_store::multipart::MultipartStore;
use object_store::path::Path;
use object_store::prefix::PrefixStore;
use object_store::{Certificate, ClientOptions, ObjectStore, RetryConfig};
use parking_lot::Mutex;
use sq_config::{Cloud, RemoteSettings};
use sq_util::text::{self, Comments};

use super::transfer::Uploader;
use super::{Backend, Objects, Patience, StoreError};
pub(super) use versions::Versions;

const DEFAULT_TIMEOUT: Duration = Duration::from_secs(30);
const LONG_COPY_TIMEOUT: Duration = Duration::from_mins(10);

type Variables = BTreeMap<String, String>;

pub(super) fn environment() -> Variables {
    let all = std::env::vars_os();
    all.filter_map(|(name, value)| Some((name.into_string().ok()?, value.into_string().ok()?)))
        .collect()
}

pub(super) fn connect(
    settings: &RemoteSettings,
    (cloud, bucket, prefix): (Cloud, &str, Path),
    patience: Patience,
    environment: Variables,
) -> Result<(Objects, Backend), String> {
    install_crypto_provider();
    let mut variables = match cloud {
        Cloud::S3 => s3::variables(environment, settings),
        Cloud::Azure => azure::variables(&environment, settings),
        Cloud::Google => google::NAMES.select(&environment, settings),
    };
    for (name, value) in &mut variables {
        if name.ends_with("_CA_BUNDLE")
            || name.ends_with("_TOKEN_FILE")
            || google::FILES.contains(&name.as_str())
        {
            let path =
                sq_util::user_path::expand(&value).map_err(|error| format!("{name}: {error}"))?;
            *value = path.to_string_lossy().into_owned();
        }
    }
    let client = Client::new(cloud, &variables, patience)?;
    let service = match cloud {
        Cloud::S3 => s3::connect(&variables, &client, bucket, prefix)?,
        Cloud::Azure => azure::connect(&variables, &client, bucket, prefix)?,
        Cloud::Google => google::connect(&variables, &client, bucket, prefix)?,
    };
    Ok((
        Arc::clone(&service.uploader.objects),
        Backend::Cloud(service),
    ))
}

fn describe(error: impl Into<StoreError>) -> String {
    error.into().to_string()
}

fn install_crypto_provider() {
    // Fails if the program has already chosen one.
    #[expect(deprecated, reason = "ring is already built for the listeners")]
    let _ = tokio_rustls::rustls::crypto::ring::default_provider().install_default();
}

fn uploader(cloud: Cloud, store: impl ObjectStore + MultipartStore, prefix: Path) -> Arc<Uploader> {
    let store = Arc::new(PrefixStore::new(store, prefix));
    Arc::new(Uploader {
        cloud,
        objects: store.clone(),
        multipart: store,
        retries: Mutex::default(),
    })
}

/// Checks an endpoint, and returns whether it is plain HTTP.
fn is_plain_http(endpoint: &str) -> Result<bool, String> {
    sq_config::check_endpoint(endpoint)
        .map_err(|wanted| format!("the endpoint must be {wanted}"))?;
    Ok(endpoint.starts_with("http://"))
}

/// The variables of Azure or Google, many of which have several names.
struct Names {
    cloud: Cloud,
    /// The main name of the option with this name, both in lower case.
    main_name: fn(&str) -> Option<String>,
    endpoint: &'static str,
    token: &'static str,
    /// Each of these selects a way to log in.
    credentials: &'static [&'static str],
}

impl Names {
    /// The variables by their main names. The settings override them, and variables with the settings'
    /// prefix override both.
    fn select(&self, environment: &Variables, settings: &RemoteSettings) -> Variables {
        let mut all = self.with_prefix(environment, "");
        let endpoint = settings.endpoint.clone();
        all.extend(endpoint.map(|endpoint| (self.endpoint.to_owned(), endpoint)));
        if let Some(prefix) = settings.variable_prefix {
            let prefixed = self.with_prefix(environment, prefix);
            let is_credential = |name: &String| self.credentials.contains(&name.as_str());
            if prefixed.keys().any(is_credential) {
                // They belong to the other bucket, and might be preferred.
                all.retain(|name, _| !is_credential(name));
            }
            all.extend(prefixed);
        }
        if let Some(endpoint) = all.get_mut(self.endpoint) {
            endpoint.truncate(endpoint.trim_end_matches('/').len());
        }
        all
    }

    /// `object_store` panics on a token that cannot be a header.
    fn check_token(&self, variables: &Variables) -> Result<(), String> {
        match variables.get(self.token) {
            Some(token) if token.contains(char::is_control) => {
                Err(format!("{} must be one line", self.token))
            }
            _ => Ok(()),
        }
    }

    fn with_prefix(&self, environment: &Variables, prefix: &str) -> Variables {
        let start = self.cloud.variables();
        let own = environment.iter().filter_map(|(name, value)| {
            let name = name.strip_prefix(prefix).filter(|n| n.starts_with(start))?;
            let main = (self.main_name)(&name.to_ascii_lowercase());
            let main = main.map(|main| main.to_ascii_uppercase());
            let name = main
                .filter(|main| main.starts_with(start))
                .unwrap_or(name.to_owned());
            // A secret that was read from a file often ends in a newline.
            let value = value.trim();
            (!value.is_empty()).then(|| (name, value.to_owned()))
        });
        own.collect()
    }
}

/// How requests are sent, whatever the service.
#[derive(Clone)]
struct Client {
    options: ClientOptions,
    retry: RetryConfig,
    connector: http::Connector,
}

impl Client {
    fn new(cloud: Cloud, variables: &Variables, patience: Patience) -> Result<Self, String> {
        let (mut options, mut certificates) = (ClientOptions::new(), Vec::new());
        let name = format!("{}CA_BUNDLE", cloud.variables());
        if let Some(path) = variables.get(&name).filter(|path| !path.is_empty()) {
            let read = read_certificates(path);
            let (roots, for_uploads) = read.map_err(|error| format!("{name}: {path}: {error}"))?;
            options = roots
                .into_iter()
                .fold(options, ClientOptions::with_root_certificate);
            certificates = for_uploads;
        }
        // How long a request may go without progress.
        let name = format!("{}TIMEOUT", cloud.variables());
        let timeout = variables
            .get(&name)
            .map(|text| humantime::parse_duration(text));
        let timeout = timeout
            .transpose()
            .map_err(|error| format!("{name}: {error}"))?;
        let timeout = timeout
            .unwrap_or(DEFAULT_TIMEOUT)
            .min(Duration::from_hours(24));
        let (mut retry, mut copy_timeout) = (RetryConfig::default(), timeout);
        match patience {
            // A stalled upload is then reported at once, and another request after its second attempt.
            Patience::Short => (retry.max_retries, retry.retry_timeout) = (2, timeout * 3 / 2),
            Patience::Long => {
                (retry.max_retries, copy_timeout) = (5, timeout.max(LONG_COPY_TIMEOUT));
            }
        }
        let connector = http::Connector {
            timeout,
            copy_timeout,
            certificates,
        };
        Ok(Self {
            options,
            retry,
            connector,
        })
    }
}

#[expect(
    clippy::disallowed_methods,
    reason = "the simulation has no such client"
)]
fn read_file(path: &str, comments: Comments) -> Result<String, String> {
    let bytes = sq_util::read_retry::blocking(|| std::fs::read(path));
    let bytes = bytes.map_err(|error| error.to_string())?;
    text::decode(&bytes, comments).map_err(|error| error.to_string())
}

/// The certificates, for each of the two HTTP clients.
fn read_certificates(path: &str) -> Result<(Vec<Certificate>, Vec<reqwest::Certificate>), String> {
    let pem = read_file(path, Comments::Pem)?
        .replace('\u{feff}', "")
        .into_bytes();
    let certificates = Certificate::from_pem_bundle(&pem).ok();
    certificates
        .filter(|found| !found.is_empty())
        .zip(reqwest::Certificate::from_pem_bundle(&pem).ok())
        .ok_or_else(|| "the file holds no PEM certificate in UTF-8".to_owned())
}
