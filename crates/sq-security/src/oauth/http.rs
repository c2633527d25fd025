//! Requests to one URL of an issuer.

use std::io;
use std::path::Path;
use std::time::Duration;

use reqwest::{Client, RequestBuilder, StatusCode, Url};
use sq_macros::boxed;
use sq_sim::FileSystem;
use sq_util::{atomic_file, text};

pub(super) use crate::http::explain;
use crate::http::{client_builder, describe, is_loopback, resolve};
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
        fs: &dyn FileSystem,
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
        let builder = client_builder(&url, &connector).timeout(TIMEOUT);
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

pub(super) async fn send(request: RequestBuilder) -> io::Result<(StatusCode, Vec<u8>)> {
    let (client, request) = request.build_split();
    let request = request.map_err(describe)?;
    resolve(request.url()).await?;
    crate::http::send(
        RequestBuilder::from_parts(client, request),
        MAX_RESPONSE_BYTES,
    )
    .await
}

/// Reads a bearer token that another program keeps current, as Kubernetes does.
#[boxed]
pub async fn read_token_file(fs: &dyn FileSystem, path: &Path) -> io::Result<String> {
    let failed =
        |why: &dyn std::fmt::Display| io::Error::other(format!("{}: {why}", path.display()));
    let content = atomic_file::read_whole(fs, path, MAX_MESSAGE_BYTES).await;
    let content = content.map_err(|error| failed(&error))?;
    let content = content.ok_or_else(|| failed(&"no such file"))?;
    let content = text::decode(&content, text::Comments::None).map_err(|error| failed(&error))?;
    let token = content.trim();
    if token.is_empty() || !token.bytes().all(|byte| byte.is_ascii_graphic()) {
        return Err(failed(&"expected a token on one line"));
    }
    Ok(token.to_owned())
}
