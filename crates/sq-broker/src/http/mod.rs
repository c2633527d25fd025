//! The HTTP port: health checks, metrics and the console.
//!
//! `listener` accepts connections and `routes` dispatches them. `scrape` and `views` read the state
//! of all brokers through `inspector`, limited to what the `login` may see. `search` describes how
//! records are browsed.

mod browse;
mod clients;
mod decode;
mod export;
mod filter;
mod guard;
pub(crate) mod health;
mod inspector;
mod json_text;
mod listener;
mod login;
mod memory;
mod offload;
mod rates;
mod routes;
mod scan;
mod scrape;
mod search;
mod transactions;
mod views;

use std::io;
use std::net::SocketAddr;
use std::sync::{Arc, OnceLock};

use axum::http::StatusCode;
use sq_config::HostPort;
use sq_sim::Clock;
use tokio::net::TcpListener;
use tokio::sync::{Semaphore, watch};
use tokio_util::task::AbortOnDropHandle;

pub(crate) use decode::open_registry;
pub(crate) use inspector::Inspector;

use sq_security::tls::Acceptor;

use crate::metrics::DiskMetrics;
use routes::App;

type Failure = (StatusCode, &'static str);

const NOT_FOUND: Failure = (
    StatusCode::NOT_FOUND,
    "it does not exist, is unavailable, or is hidden by ACLs\n",
);

/// Serves until it is dropped. It starts before the broker, to answer health checks meanwhile.
pub(crate) struct HttpServer {
    app: Arc<App>,
    scheme: &'static str,
    url: String,
    address: SocketAddr,
    acceptor: Option<Acceptor>,
    _task: AbortOnDropHandle<()>,
}

impl HttpServer {
    pub(crate) fn start(
        socket: TcpListener,
        tls: Option<Acceptor>,
        clock: &Arc<dyn Clock>,
        stopping: watch::Receiver<bool>,
    ) -> io::Result<Self> {
        let address = socket.local_addr()?;
        let app = Arc::new(App {
            is_loopback: address.ip().to_canonical().is_loopback(),
            inspector: OnceLock::new(),
            disks: OnceLock::new(),
            stopping,
            stop_checks: Semaphore::new(routes::MAX_STOP_CHECKS),
            logins: login::Logins::default(),
            scrapes: Semaphore::new(routes::MAX_SCRAPES),
        });
        let scheme = if tls.is_some() { "https" } else { "http" };
        let (socket, router, timer) = (
            Arc::new(socket),
            routes::router(Arc::clone(&app)),
            Arc::clone(clock),
        );
        let acceptor = tls.clone();
        let listen =
            move || listener::run(socket.clone(), tls.clone(), router.clone(), timer.clone());
        let task = sq_sim::task::spawn(sq_sim::task::restarting(clock, "http", listen));
        Ok(Self {
            app,
            scheme,
            url: format!("{scheme}://{address}"),
            address,
            acceptor,
            _task: AbortOnDropHandle::new(task),
        })
    }

    /// Supplies the started broker, and the metrics of its disks.
    pub(crate) fn attach(&self, inspector: Arc<Inspector>, disks: Arc<DiskMetrics>) {
        let (settings, address) = (&inspector.broker.settings, self.address);
        if !self.app.is_loopback {
            if !settings.is_secured() {
                tracing::warn!(%address, "the HTTP port shows topic and group names without a login");
                if settings.http.browse_records == Some(true) {
                    tracing::warn!(%address, "http.browse_records shows all records without a login");
                }
            } else if !settings.http.tls {
                tracing::warn!(%address, "the passwords of scrapers are sent unencrypted; set http.tls");
            }
        }
        inspector
            .broker
            .security
            .add_acceptors(self.acceptor.clone());
        let listen = settings.http.listen.as_ref();
        let host = listen.filter(|listen| !listen.is_unspecified());
        let host = host.map_or(&inspector.broker.meta.registration().host, |own| &own.host);
        let url = format!("{}://{}", self.scheme, HostPort::new(host, address.port()));
        let _ = inspector.console_url.set(url);
        let _ = self.app.disks.set(disks);
        let _ = self.app.inspector.set(inspector);
    }

    pub(crate) fn url(&self) -> &str {
        &self.url
    }
}
