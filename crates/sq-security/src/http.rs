//! HTTP requests that carry or return secrets, to token issuers and schema registries.

use std::error::Error;
use std::io;
use std::net::IpAddr;

use reqwest::dns::{Addrs, Name, Resolve, Resolving};
use reqwest::{Client, ClientBuilder, RequestBuilder, StatusCode, Url, redirect};
use sq_macros::boxed;
use sq_sim::Resolver;

use crate::tls::Connector;

struct Dns;

impl Resolve for Dns {
    fn resolve(&self, name: Name) -> Resolving {
        Box::pin(async move {
            let addresses = Resolver::system().resolve(name.as_str()).await?;
            Ok(Box::new(addresses.into_iter()) as Addrs)
        })
    }
}

/// The caller applies a timeout.
pub fn client_builder(url: &Url, connector: &Connector) -> ClientBuilder {
    let builder = Client::builder()
        .tls_backend_preconfigured(connector.config())
        // A redirect could lead the secret, or the trust in the response, to another host.
        .redirect(redirect::Policy::none())
        .dns_resolver(Dns)
        .http1_only()
        // Firewalls refuse requests without one.
        .user_agent(concat!("sq/", env!("CARGO_PKG_VERSION")));
    if is_loopback(url) {
        builder.no_proxy()
    } else {
        builder
    }
}

pub(crate) fn is_loopback(url: &Url) -> bool {
    let host = url.host_str().unwrap_or_default().trim_matches(['[', ']']);
    host == "localhost" || host.parse().is_ok_and(|ip: IpAddr| ip.is_loopback())
}

/// Resolves the URL's host, so that a slow name server does not use up a request's timeout.
#[boxed]
pub async fn resolve(url: &Url) -> io::Result<()> {
    // Behind a proxy, the name may not resolve here at all.
    let has_proxy = [url.scheme(), "all"]
        .into_iter()
        .map(|scheme| format!("{scheme}_proxy"))
        .flat_map(|name| [name.to_uppercase(), name])
        .any(|name| std::env::var_os(name).is_some_and(|value| !value.is_empty()));
    let Some(host) = url.domain().filter(|_| !has_proxy) else {
        return Ok(());
    };
    let address = format!("{host}:0");
    Resolver::system()
        .prepare(&address, Resolver::FIRST_LOOKUP_TIMEOUT)
        .await
}

#[boxed]
pub async fn send(request: RequestBuilder, max_bytes: usize) -> io::Result<(StatusCode, Vec<u8>)> {
    let (mut response, mut body) = (request.send().await.map_err(describe)?, Vec::new());
    while let Some(chunk) = response.chunk().await.map_err(describe)? {
        if body.len() + chunk.len() > max_bytes {
            let message = format!("the response is larger than {max_bytes} bytes");
            return Err(io::Error::new(io::ErrorKind::FileTooLarge, message));
        }
        body.extend_from_slice(&chunk);
    }
    Ok((response.status(), body))
}

pub fn explain(status: StatusCode) -> String {
    if status.is_redirection() {
        return format!("HTTP status {status}; sq follows no redirects, so set the final URL");
    }
    format!("HTTP status {status}")
}

/// Leaves out the URL, which may hold a secret.
pub fn describe(error: reqwest::Error) -> io::Error {
    let error = error.without_url();
    let causes = std::iter::successors(Some(&error as &dyn Error), |error| (*error).source());
    let causes: Vec<_> = causes.map(ToString::to_string).collect();
    io::Error::other(causes.join(": "))
}
