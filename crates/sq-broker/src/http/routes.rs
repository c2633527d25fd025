//! Maps paths to responses.

use std::net::SocketAddr;
use std::sync::{Arc, OnceLock};

use axum::extract::rejection::QueryRejection;
use axum::extract::{Path, Query, State};
use axum::http::StatusCode;
use axum::http::header::{self, HeaderMap, HeaderValue};
use axum::response::{IntoResponse, Response};
use axum::routing::{get, post};
use axum::{Extension, Json, Router, middleware};
use serde::Deserialize;
use serde_json::{Value, json};
use sq_config::Settings;
use sq_meta::BrokerId;
use tokio::sync::{Semaphore, watch};

use super::guard::{self, Audience};
use super::inspector::Inspector;
use super::login::Logins;
use super::search::Page;
use super::views::{Params, View};
use super::{Failure, NOT_FOUND, browse, memory, scrape};
use crate::metrics::DiskMetrics;

/// Each scrape holds a summary of all groups.
pub(super) const MAX_SCRAPES: usize = 4;
/// Each visits every partition, and needs no login.
pub(super) const MAX_STOP_CHECKS: usize = 1;

const PROMETHEUS_TEXT: &str = "text/plain; version=0.0.4; charset=utf-8";
const JAVASCRIPT: &str = "text/javascript; charset=utf-8";
const CONTENT_POLICY: &str = "default-src 'self'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'; require-trusted-types-for 'script'";

/// The path, content type and text of each file in `console/`.
macro_rules! assets {
    ($($script:literal)*) => {
        &[
            ("/", "text/html; charset=utf-8", include_str!("console/index.html")),
            ("/style.css", "text/css", include_str!("console/style.css")),
            ("/icon.svg", "image/svg+xml", include_str!("console/icon.svg")),
            $((concat!("/", $script, ".js"), JAVASCRIPT, include_str!(concat!("console/", $script, ".js"))),)*
        ]
    };
}

const ASSETS: &[(&str, &str, &str)] = assets!(
    "admin" "app" "charts" "clients" "export" "freshness" "groups" "health" "login" "mirrors" "pages" "patch"
    "payload" "place" "records" "table" "ui" "undo"
);

const MALFORMED: Failure = (
    StatusCode::BAD_REQUEST,
    "A number or an option in the address is not valid.\n",
);
const UNAUTHORIZED: Failure = (
    StatusCode::UNAUTHORIZED,
    "a valid user name and password are required\n",
);

pub(super) struct App {
    pub(super) is_loopback: bool,
    pub(super) inspector: OnceLock<Arc<Inspector>>,
    pub(super) disks: OnceLock<Arc<DiskMetrics>>,
    pub(super) stopping: watch::Receiver<bool>,
    pub(super) stop_checks: Semaphore,
    pub(super) logins: Logins,
    pub(super) scrapes: Semaphore,
}

impl App {
    fn inspector(&self) -> Result<&Arc<Inspector>, Failure> {
        self.inspector
            .get()
            .ok_or((StatusCode::SERVICE_UNAVAILABLE, "the broker is starting\n"))
    }

    /// Fails with the reason why the broker is not ready.
    fn readiness(&self) -> Result<(), String> {
        let inspector = self.inspector.get().ok_or(
            "the broker is starting\na cluster member starts only once a majority of the voters is running",
        )?;
        if *self.stopping.borrow() {
            return Err("the broker is stopping".to_owned());
        }
        if let Some(disks) = self.disks.get() {
            disks.monitor.readiness()?;
        }
        inspector.broker.rollout.readiness()
    }

    fn inspector_for(
        &self,
        audience: Audience,
        peer: SocketAddr,
        headers: &HeaderMap,
    ) -> Result<&Arc<Inspector>, Failure> {
        let inspector = self.inspector()?;
        match guard::refusal(&inspector.broker.settings, audience, peer.ip(), headers) {
            Some(reason) => Err((StatusCode::FORBIDDEN, reason)),
            None => Ok(inspector),
        }
    }
}

/// Why this port shows no records, if it does not.
fn browsing_refusal(settings: &Settings, is_loopback: bool) -> Option<&'static str> {
    match settings.http.browse_records {
        Some(false) => Some(
            "Browsing is off, because http.browse_records is false. Set it to true and restart the broker.\n",
        ),
        _ if settings.is_secured() => None,
        None if !is_loopback => Some(
            "Browsing is off, because this port needs no login and is not on loopback. \
             Turn on authentication, or set http.browse_records = true to show all records to anyone who can reach the port.\n",
        ),
        _ => None,
    }
}

pub(super) fn router(app: Arc<App>) -> Router {
    let mut router = Router::new()
        .route("/healthz", get("ok\n"))
        .route("/readyz", get(ready))
        .route("/safe-to-stop", get(safe_to_stop))
        .route("/metrics", get(metrics))
        .route("/api/session", post(log_in).delete(log_out))
        .route("/api/search", get(search))
        .route("/api/{view}", get(view))
        .fallback((
            StatusCode::NOT_FOUND,
            "not found; try /, /metrics, /healthz, /readyz or /safe-to-stop\n",
        ));
    for &(path, content_type, body) in ASSETS {
        router = router.route(path, get(([(header::CONTENT_TYPE, content_type)], body)));
    }
    router
        .layer(middleware::map_response(add_headers))
        .with_state(app)
}

async fn add_headers(mut response: Response) -> Response {
    for (name, value) in [
        (header::CONTENT_SECURITY_POLICY, CONTENT_POLICY),
        (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
        (header::CACHE_CONTROL, "no-store"),
    ] {
        response
            .headers_mut()
            .insert(name, HeaderValue::from_static(value));
    }
    response
}

async fn ready(State(app): State<Arc<App>>) -> (StatusCode, String) {
    match app.readiness() {
        Ok(()) => (StatusCode::OK, "ready\n".to_owned()),
        Err(reason) => (StatusCode::SERVICE_UNAVAILABLE, reason + "\n"),
    }
}

/// A misspelt parameter must not get the answer for another broker.
#[derive(Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct StopParams {
    broker: Option<u32>,
    ignore_permanent: bool,
}

async fn safe_to_stop(
    State(app): State<Arc<App>>,
    Extension(peer): Extension<SocketAddr>,
    Query(params): Query<StopParams>,
    headers: HeaderMap,
) -> Result<(StatusCode, String), Failure> {
    let this = &app
        .inspector_for(Audience::Scrapers, peer, &headers)?
        .broker;
    let broker = params.broker.map_or(this.meta.broker(), BrokerId);
    let _turn = app.stop_checks.acquire().await;
    Ok(
        match this
            .rollout
            .check_stop(broker, params.ignore_permanent)
            .await
        {
            Ok(check) if check.safe => (StatusCode::OK, format!("{check}\n")),
            Ok(check) => (StatusCode::SERVICE_UNAVAILABLE, format!("{check}\n")),
            Err(error) => (StatusCode::NOT_FOUND, format!("{error}\n")),
        },
    )
}

async fn metrics(
    State(app): State<Arc<App>>,
    Extension(peer): Extension<SocketAddr>,
    headers: HeaderMap,
) -> Result<Response, Failure> {
    let inspector = app.inspector_for(Audience::Scrapers, peer, &headers)?;
    let Some(viewer) = app.logins.viewer(&inspector.broker, &headers, peer).await else {
        // Only here: on the console's paths a challenge would open the browser's own dialog.
        let challenge = [(
            header::WWW_AUTHENTICATE,
            "Basic realm=\"sq\", charset=\"UTF-8\"",
        )];
        return Ok((challenge, UNAUTHORIZED).into_response());
    };
    if !viewer.sees_cluster() {
        return Err((
            StatusCode::FORBIDDEN,
            "metrics require Describe on the cluster\n",
        ));
    }
    let _turn = app.scrapes.acquire().await;
    let mut out = scrape::collect(inspector, &viewer).await;
    memory::export(&inspector.broker, &mut out);
    out.gauge("ready", "Whether /readyz succeeds", app.readiness().is_ok());
    if let Some(disks) = app.disks.get() {
        disks.export(&mut out);
    }
    Ok(([(header::CONTENT_TYPE, PROMETHEUS_TEXT)], out.finish()).into_response())
}

async fn log_in(
    State(app): State<Arc<App>>,
    Extension(peer): Extension<SocketAddr>,
    headers: HeaderMap,
) -> Result<Json<Value>, Failure> {
    let token = app
        .logins
        .log_in(
            &app.inspector_for(Audience::Console, peer, &headers)?.broker,
            &headers,
            peer,
        )
        .await;
    Ok(Json(json!({ "token": token.ok_or(UNAUTHORIZED)? })))
}

async fn log_out(State(app): State<Arc<App>>, headers: HeaderMap) {
    app.logins.log_out(&headers);
}

async fn view(
    State(app): State<Arc<App>>,
    Extension(peer): Extension<SocketAddr>,
    Path(name): Path<String>,
    params: Result<Query<Params>, QueryRejection>,
    headers: HeaderMap,
) -> Result<Json<Value>, Failure> {
    let inspector = app.inspector_for(Audience::Console, peer, &headers)?;
    let viewer = app
        .logins
        .viewer(&inspector.broker, &headers, peer)
        .await
        .ok_or(UNAUTHORIZED)?;
    let Query(params) = params.or(Err(MALFORMED))?;
    let body = View::new(inspector, viewer, params).render(&name).await;
    body.map(Json).ok_or(NOT_FOUND)
}

async fn search(
    State(app): State<Arc<App>>,
    Extension(peer): Extension<SocketAddr>,
    request: Result<Query<browse::Request>, QueryRejection>,
    headers: HeaderMap,
) -> Result<Json<Page>, Failure> {
    let inspector = app.inspector_for(Audience::Console, peer, &headers)?;
    let (broker, settings) = (&inspector.broker, &inspector.broker.settings);
    let viewer = app.logins.viewer(broker, &headers, peer).await;
    let viewer = viewer.ok_or(UNAUTHORIZED)?;
    if let Some(reason) = browsing_refusal(settings, app.is_loopback) {
        return Err((StatusCode::FORBIDDEN, reason));
    }
    let Query(request) = request.or(Err(MALFORMED))?;
    browse::search(inspector, &viewer, &request).await.map(Json)
}

#[test]
fn browsing_needs_a_login_loopback_or_the_setting() {
    // On loopback, and on another address.
    for (is_secured, setting, expected) in [
        (false, None, [true, false]),
        (false, Some(true), [true; 2]),
        (false, Some(false), [false; 2]),
        (true, None, [true; 2]),
        (true, Some(false), [false; 2]),
    ] {
        let mut settings = Settings::default();
        settings.security.authorization = is_secured;
        settings.http.browse_records = setting;
        let refusals = [true, false].map(|loopback| browsing_refusal(&settings, loopback));
        assert_eq!(refusals.map(|refusal| refusal.is_none()), expected);
    }
}
