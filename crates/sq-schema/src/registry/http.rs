//! Sends requests to the configured URLs, and to no others.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use reqwest::{Client, StatusCode, Url};
use sq_config::Secret;
use sq_security::http;
use sq_security::tls::{Connector, Material, Source, system_ca_bundle};
use sq_sim::{Clock, FileSystem, task};

use crate::error::{Error, Result, ensure, error};
use crate::limits::MAX_SCHEMA_BYTES;

const TIMEOUT: Duration = Duration::from_secs(3);
/// Leaves room for the escapes in a schema's text.
const MAX_RESPONSE_BYTES: usize = 2 * MAX_SCHEMA_BYTES;

/// Not `Debug`, because the URL may hold a password.
#[derive(Clone, Default)]
pub struct Settings {
    /// One URL, or several of the same registry with commas between them.
    pub url: String,
    /// `USER:PASSWORD`. A login in the URL takes precedence.
    pub user_info: Option<Secret>,
    pub token: Option<Secret>,
    /// Replaces the system's CAs.
    pub ca: Option<Source>,
    pub cert: Option<Source>,
    pub key: Option<Source>,
    pub skips_host_check: bool,
}

fn parse_urls(list: &str) -> Result<Vec<Url>> {
    let mut urls = Vec::new();
    for text in list
        .split(',')
        .map(str::trim)
        .filter(|text| !text.is_empty())
    {
        let url = Url::parse(text).ok().filter(|url| {
            // After a password with `/`, `?` or `#`, the user's name would pass for the host.
            let is_plain =
                !url.path().contains('@') && url.query().is_none() && url.fragment().is_none();
            is_plain && matches!(url.scheme(), "http" | "https")
        });
        urls.push(url.ok_or_else(|| error!("expected a schema registry URL such as http://HOST:8081; percent-encode a password in it"))?);
    }
    ensure!(!urls.is_empty(), "the schema registry's URL is empty");
    Ok(urls)
}

fn without_login(url: &Url) -> String {
    url.origin().ascii_serialization() + url.path().trim_end_matches('/')
}

/// A list of URLs without their logins.
pub fn redact_url(list: &str) -> String {
    match parse_urls(list) {
        _ if !list.contains('@') => list.to_owned(),
        Ok(urls) => urls.iter().map(without_login).collect::<Vec<_>>().join(","),
        Err(_) => "(invalid URL)".to_owned(),
    }
}

pub(super) enum Failure {
    /// Any other request would fail too.
    Outage(Error),
    /// The registry does not have this schema, or does not give it out.
    Refused(Error),
    Invalid(Error),
}

impl From<Error> for Failure {
    fn from(why: Error) -> Self {
        Self::Invalid(why)
    }
}

impl Failure {
    pub(super) fn into_error(self) -> Error {
        let (Self::Outage(why) | Self::Refused(why) | Self::Invalid(why)) = self;
        why
    }
}

pub(super) struct Servers {
    list: Vec<(Url, Client)>,
    /// The one to ask first.
    current: AtomicUsize,
    settings: Settings,
    clock: Arc<dyn Clock>,
}

impl Servers {
    pub(super) async fn new(
        settings: Settings,
        fs: &dyn FileSystem,
        clock: Arc<dyn Clock>,
    ) -> Result<Self> {
        let urls = parse_urls(&settings.url)?;
        let Settings {
            user_info, token, ..
        } = &settings;
        ensure!(
            user_info.is_none() || token.is_none(),
            "the schema registry has both a password and a token; set only one"
        );
        ensure!(
            user_info.iter().all(|info| info.expose().contains(':')),
            "the schema registry's login must be USER:PASSWORD"
        );
        ensure!(
            token
                .iter()
                .all(|token| token.expose().bytes().all(|byte| byte.is_ascii_graphic())),
            "the schema registry's token must be one word"
        );
        let connector = if urls.iter().any(|url| url.scheme() == "https") {
            Box::pin(connector(settings.clone(), fs, clock.wall_ms())).await
        } else {
            Connector::trusting_nobody()
        };
        let (connector, mut list) = (connector.map_err(Error::new)?, Vec::new());
        for url in urls {
            // Requests are rare, and a connection that a firewall has dropped would look like an outage.
            let builder =
                http::client_builder(&url, &connector).pool_idle_timeout(Duration::from_secs(1));
            list.push((
                url,
                builder
                    .build()
                    .map_err(|why| Error::new(http::describe(why)))?,
            ));
        }
        Ok(Self {
            list,
            current: 0.into(),
            settings,
            clock,
        })
    }

    /// Tries each server until one responds.
    pub(super) async fn get(
        &self,
        path: &[&str],
        query: &[(&str, &str)],
    ) -> Result<Vec<u8>, Failure> {
        let first = self.current.load(Ordering::Relaxed);
        let mut result = Ok(Vec::new());
        for (index, (base, client)) in self
            .list
            .iter()
            .enumerate()
            .cycle()
            .skip(first)
            .take(self.list.len())
        {
            self.current.store(index, Ordering::Relaxed);
            let mut url = base.clone();
            if let Ok(mut segments) = url.path_segments_mut() {
                segments.pop_if_empty().extend(path);
            }
            if !query.is_empty() {
                url.query_pairs_mut().extend_pairs(query);
            }
            result = classify(base, self.send(client, url).await);
            if !matches!(&result, Err(Failure::Outage(why) | Failure::Refused(why)) if why.is_unavailable())
            {
                break;
            }
        }
        result
    }

    async fn send(&self, client: &Client, url: Url) -> io::Result<(StatusCode, Vec<u8>)> {
        http::resolve(&url).await?;
        // reqwest moves a login from the URL to a header.
        let has_login = !url.username().is_empty() || url.password().is_some();
        let request = client.get(url).header(
            "accept",
            "application/vnd.schemaregistry.v1+json, application/json",
        );
        let login = self
            .settings
            .user_info
            .as_ref()
            .and_then(|info| info.expose().split_once(':'));
        let request = match (has_login, login, &self.settings.token) {
            (false, Some((user, password)), _) => request.basic_auth(user, Some(password)),
            (false, _, Some(token)) => request.bearer_auth(token.expose()),
            _ => request,
        };
        let response = task::timeout(
            &*self.clock,
            TIMEOUT,
            http::send(request, MAX_RESPONSE_BYTES),
        )
        .await;
        response.unwrap_or_else(|| Err(io::Error::other(format!("no response within {TIMEOUT:?}"))))
    }
}

async fn connector(settings: Settings, fs: &dyn FileSystem, now_ms: u64) -> io::Result<Connector> {
    let ca = settings.ca.or_else(|| system_ca_bundle().map(Source::file));
    let material = Material::read_sources(fs, settings.cert, settings.key, ca).await?;
    if settings.skips_host_check {
        return Connector::without_host_check(&material, now_ms);
    }
    Connector::new(&material, now_ms)
}

/// The body of an error is left out, because it may repeat the login.
fn classify(url: &Url, response: io::Result<(StatusCode, Vec<u8>)>) -> Result<Vec<u8>, Failure> {
    let registry = format!("the schema registry at {}", without_login(url));
    let failed = |why: String| Error::unavailable(format!("{registry} {why}"));
    Err(match response {
        Ok((status, body)) => match status.as_u16() {
            200 => return Ok(body),
            404 => Failure::Refused(error!("not found in {registry}")),
            401 => Failure::Outage(failed(format!(
                "needs a valid login or token (HTTP status {status})"
            ))),
            // These can concern a single schema.
            400 | 403 | 422 | 500 => {
                Failure::Refused(failed(format!("responded with HTTP status {status}")))
            }
            _ => Failure::Outage(failed(format!("is unavailable: {}", http::explain(status)))),
        },
        Err(why) if why.kind() == io::ErrorKind::FileTooLarge => Failure::Invalid(Error::new(why)),
        Err(why) => Failure::Outage(failed(format!("is unavailable: {why}"))),
    })
}
