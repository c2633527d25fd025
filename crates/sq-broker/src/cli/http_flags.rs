//! The HTTP flags of `sq serve`.

use std::io::{self, Write};
use std::sync::Arc;

use clap::Args;
use sq_config::{HostPort, Settings};
use sq_security::tls::{Acceptor, Usage};
use sq_sim::{Clock, OsFileSystem};
use tokio::net::{TcpListener, lookup_host};
use tokio::sync::watch;

use super::ServeError;
use crate::cluster::sockets::explain_bind;
use crate::http::HttpServer;
use crate::retrying_fs::retrying;

/// Precedes the URL on standard output, where `sq dev` reads it.
pub(super) const GREETING: &str = "console and metrics at ";

#[derive(Clone, Debug, Args)]
pub(super) struct HttpFlags {
    /// Serve the console, /metrics, /healthz and /readyz on this address [default: off].
    #[arg(long, value_name = "HOST:PORT")]
    pub(super) http: Option<HostPort>,
    /// Use a free port if that one is taken. For `sq dev`.
    #[arg(long, hide = true)]
    http_fallback: bool,
}

impl HttpFlags {
    pub(super) async fn start(
        &self,
        settings: &Settings,
        clock: &Arc<dyn Clock>,
        stopping: watch::Receiver<bool>,
    ) -> Result<Option<HttpServer>, ServeError> {
        let Some(address) = &settings.http.listen else {
            return Ok(None);
        };
        let started = async {
            let socket = match bind(address.socket_host(), address.port).await {
                Err(_) if self.http_fallback => bind(address.socket_host(), 0).await?,
                socket => socket?,
            };
            let tls = if settings.http.tls {
                let fs = Arc::new(retrying(OsFileSystem::blocking_pool()));
                let usage = Usage::http(&settings.listeners);
                Some(Acceptor::start(&settings.listeners.tls, usage, fs, clock.clone()).await?)
            } else {
                None
            };
            HttpServer::start(socket, tls, clock, stopping).map(Some)
        };
        started.await.map_err(|error| ServeError::Listen {
            address: address.clone(),
            error: explain_bind(error, "--http"),
        })
    }
}

/// Prefers IPv4, as the client listeners do.
async fn bind(host: &str, port: u16) -> io::Result<TcpListener> {
    let mut addresses: Vec<_> = lookup_host((host, port)).await?.collect();
    addresses.sort_by_key(std::net::SocketAddr::is_ipv6);
    TcpListener::bind(&*addresses).await
}

pub(super) fn greet(url: &str) {
    let _ = writeln!(io::stdout(), "{GREETING}{url}");
}
