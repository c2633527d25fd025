//! Requests to one URL of an issuer.

use std::error::Error;
use std::io;
use std::net::IpAddr;
use std::path::Path;
use std::time::Duration;

use reqwest::{Client, RequestBuilder, StatusCode, Url, redirect};
use sq_sim::FileSystem;
use sq_util::{atomic_file, text};

use crate::sasl::bearer::MAX_MESSAGE_BYTES;
use crate::tls::{Connector, Material, Source, system_ca_bundle};

pub(super) const MAX_RESPONSE_BYTES: usize = 1 << 20;

/// A login may wait for two requests, within its own limit of 20 seconds.
const TIMEOUT: Duration = Duration::from_secs(5);

pub(super) struct Endpoint {
    pub(super) url: Url,
    pub(super) client: Client,
    pub(super) connector: Connector,
}

impl Endpoint {
    /// `ca` replaces the system's CAs.
    pub(super) async fn new(
        url: &str,
        ca: Option<Source>,
        fs: &impl FileSystem,
        now_ms: u64,
    ) -> io::Result<Self> {
        let url = Url::parse(url).map_err(|error| io::Error::other(format!("bad URL: {error}")))?;
        let connector = match url.scheme() {
            "http" => Connector::trusting_nobody()?,
            "https" => {
                let ca = ca.or_else(|| system_ca_bundle().map(Source::file));
                Connector::new(&Material::read_sources(fs, None, None, ca).await?, now_ms)?
            }
            _ => return Err(io::Error::other("expected an https:// or http:// URL")),
        };
        let mut builder = Client::builder()
            .tls_backend_preconfigured(connector.config())
            // A redirect could lead the secret, or the trust in the keys, to another host.
            .redirect(redirect::Policy::none())
            .http1_only()
            // Firewalls refuse requests without one.
            .user_agent(concat!("sq/", env!("CARGO_PKG_VERSION")))
            .timeout(TIMEOUT);
        if is_loopback(&url) {
            builder = builder.no_proxy();
        }
        let client = builder.build().map_err(describe)?;
        Ok(Self {
            url,
            client,
            connector,
        })
    }

    /// Whether others on the network can read and change the requests.
    pub(super) fn is_exposed(&self) -> bool {
        self.url.scheme() == "http" && !is_loopback(&self.url)
    }
}

fn is_loopback(url: &Url) -> bool {
    let host = url.host_str().unwrap_or_default().trim_matches(['[', ']']);
    host == "localhost" || host.parse().is_ok_and(|ip: IpAddr| ip.is_loopback())
}

pub(super) async fn send(request: RequestBuilder) -> io::Result<(StatusCode, Vec<u8>)> {
    let (mut response, mut body) = (request.send().await.map_err(describe)?, Vec::new());
    while let Some(chunk) = response.chunk().await.map_err(describe)? {
        if body.len() + chunk.len() > MAX_RESPONSE_BYTES {
            let message = format!("the response is larger than {MAX_RESPONSE_BYTES} bytes");
            return Err(io::Error::other(message));
        }
        body.extend_from_slice(&chunk);
    }
    Ok((response.status(), body))
}

pub(super) fn explain(status: StatusCode) -> String {
    if status.is_redirection() {
        return format!("HTTP status {status}; sq follows no redirects, so set the final URL");
    }
    format!("HTTP status {status}")
}

/// Reads a bearer token that another program keeps current, as Kubernetes does.
pub async fn read_token_file(fs: &impl FileSystem, path: &Path) -> io::Result<String> {
    let failed =
        |why: &dyn std::fmt::Display| io::Error::other(format!("{}: {why}", path.display()));
    let content = atomic_file::read_whole(fs, path, MAX_MESSAGE_BYTES).await;
    let content = content.map_err(|error| failed(&error))?;
    let content = content.ok_or_else(|| failed(&"no such file"))?;
    let content = text::decode(&content).unwrap_or_default();
    let token = content.trim();
    if token.is_empty() || !token.bytes().all(|byte| byte.is_ascii_graphic()) {
        return Err(failed(&"expected a token on one line"));
    }
    Ok(token.to_owned())
}

/// Leaves out the URL, which may hold a secret.
fn describe(error: reqwest::Error) -> io::Error {
    let error = error.without_url();
    let causes = std::iter::successors(Some(&error as &dyn Error), |error| (*error).source());
    let causes: Vec<_> = causes.map(ToString::to_string).collect();
    io::Error::other(causes.join(": "))
}
