//! The HTTP client of a cloud's store, which reports the progress of each request to its [`Link`].
//!
//! Uploads have a client of their own. That of `object_store` hides how much of a body it has sent,
//! and has the kernel close a connection whose peer reads slowly.

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU16, Ordering::Relaxed};
use std::task::{Context, Poll};
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use futures_util::stream::{self, BoxStream};
use futures_util::{StreamExt, TryStreamExt};
use hyper::body::{Body, Frame};
use object_store::client::{
    HttpClient, HttpConnector, HttpError, HttpErrorKind, HttpRequest, HttpResponse,
    HttpResponseBody, HttpService, ReqwestConnector,
};
use object_store::{ClientConfigKey as Key, ClientOptions};
use parking_lot::Mutex;
use reqwest::{Certificate, NoProxy, Proxy};

use super::dns::Dns;
use super::link::{Link, Progress, Stalled};
use super::secrets::Secrets;
use super::send_queues;

/// The unit in which a body is sent. A smaller one takes no time to speak of.
const CHUNK_BYTES: usize = 32 << 10;

#[derive(Clone, Debug)]
pub(super) struct Connector {
    /// How long a request may go without progress.
    pub(super) timeout: Duration,
    /// The same for a copy or the completion of an upload, during which a store may be silent.
    pub(super) copy_timeout: Duration,
    pub(super) certificates: Vec<Certificate>,
}

impl HttpConnector for Connector {
    fn connect(&self, options: &ClientOptions) -> object_store::Result<HttpClient> {
        let turn = is_set(options, Key::RandomizeAddresses).then(Default::default);
        let resolving = options.clone().with_dns_resolver(Arc::new(Dns { turn }));
        let client = ReqwestConnector::default().connect(&resolving.with_timeout_disabled())?;
        let uploads = self.upload_client(options);
        Ok(HttpClient::new(Service {
            client,
            uploads: uploads.map_err(|error| object_store::Error::Generic {
                store: "HTTP",
                source: error.into(),
            })?,
            port: AtomicU16::new(0),
            copy_timeout: self.copy_timeout,
            link: Link::new(self.timeout),
        }))
    }
}

impl Connector {
    /// Applies the options that decide how the store is reached. The other client has checked them.
    fn upload_client(&self, options: &ClientOptions) -> reqwest::Result<reqwest::Client> {
        let value = |key| options.get_config_value(&key);
        let is_set = |key| is_set(options, key);
        let mut builder = reqwest::Client::builder()
            .dns_resolver(Dns::default())
            .http1_only()
            .https_only(!is_set(Key::AllowHttp))
            .danger_accept_invalid_certs(is_set(Key::AllowInvalidCertificates))
            .user_agent(value(Key::UserAgent).unwrap_or_else(|| "sq".to_owned()));
        #[cfg(target_os = "linux")]
        {
            builder = builder.tcp_user_timeout(None);
        }
        if let Some(Ok(timeout)) = value(Key::ConnectTimeout).map(|t| humantime::parse_duration(&t))
        {
            builder = builder.connect_timeout(timeout);
        }
        let mut certificates = self.certificates.clone();
        if let Some(url) = value(Key::ProxyUrl) {
            let excluded = value(Key::ProxyExcludes).and_then(|list| NoProxy::from_string(&list));
            builder = builder.proxy(Proxy::all(url)?.no_proxy(excluded));
            let pem = value(Key::ProxyCaCertificate);
            certificates.extend(
                pem.map(|pem| Certificate::from_pem(pem.as_bytes()))
                    .transpose()?,
            );
        }
        if is_set(Key::NoSystemCertificates) {
            builder.tls_certs_only(certificates).build()
        } else {
            builder.tls_certs_merge(certificates).build()
        }
    }
}

fn is_set(options: &ClientOptions, key: Key) -> bool {
    options
        .get_config_value(&key)
        .is_some_and(|value| is_true(&value))
}

pub(super) fn is_true(value: &str) -> bool {
    matches!(
        &*value.to_ascii_lowercase(),
        "1" | "true" | "on" | "yes" | "y"
    )
}

#[derive(Debug)]
struct Service {
    client: HttpClient,
    uploads: reqwest::Client,
    /// The port of the store or its proxy, or 0 before the first upload is answered.
    port: AtomicU16,
    copy_timeout: Duration,
    link: Arc<Link>,
}

#[async_trait]
impl HttpService for Service {
    async fn call(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        let (progress, timeout) = (self.link.begin(), self.link.timeout);
        let secrets = Secrets::of(&request);
        let copy_sources = ["x-amz-copy-source", "x-goog-copy-source"];
        let is_copy = copy_sources
            .into_iter()
            .any(|name| request.headers().contains_key(name));
        // Only the content of an object, or Azure's list of its blocks, comes in pieces.
        let response = if request.body().as_bytes().is_none() {
            self.upload(request, &progress).await?
        } else if is_copy || request.method() == "POST" {
            let response = self.client.execute(request);
            progress.watch(self.copy_timeout, response).await??
        } else {
            let response = self.client.execute(request);
            progress.watch(timeout, response).await??
        };
        let response = response.map(|body| {
            let state = (body.bytes_stream(), progress);
            let chunks = stream::try_unfold(state, move |(mut body, progress)| async move {
                let chunk = progress.watch(timeout, body.try_next()).await??;
                Ok::<_, HttpError>(chunk.map(|chunk| (chunk, (body, progress))))
            });
            HttpResponseBody::new(Chunks(Mutex::new(chunks.fuse().boxed())))
        });
        if response.status().is_success() {
            return Ok(response);
        }
        let (head, body) = response.into_parts();
        let text = secrets.remove_from(&body.bytes().await?);
        Ok(HttpResponse::from_parts(head, text.into()))
    }
}

impl Service {
    async fn upload(
        &self,
        request: HttpRequest,
        progress: &Arc<Progress>,
    ) -> Result<HttpResponse, HttpError> {
        let (head, body) = request.into_parts();
        let (is_small, taken) = (body.content_length() < CHUNK_BYTES, Arc::clone(progress));
        let pieces = HttpResponseBody::new(body).bytes_stream();
        let chunks = pieces.map_ok(|piece: Bytes| {
            let (starts, len) = ((0..piece.len()).step_by(CHUNK_BYTES), piece.len());
            stream::iter(starts)
                .map(move |at| Ok::<_, HttpError>(piece.slice(at..len.min(at + CHUNK_BYTES))))
        });
        let chunks = chunks.try_flatten().inspect(move |_| taken.advance());
        let is_https = head.uri.scheme_str() == Some("https");
        let port = match self.port.load(Relaxed) {
            0 => head
                .uri
                .port_u16()
                .unwrap_or(if is_https { 443 } else { 80 }),
            port => port,
        };
        let request = self.uploads.request(head.method, head.uri.to_string());
        let request = request.headers(head.headers);
        let sent = request.body(reqwest::Body::wrap_stream(chunks)).send();
        let sample = || async move {
            let queues = tokio::task::spawn_blocking(move || send_queues::read(port));
            queues.await.unwrap_or_default()
        };
        let answer = if is_small {
            progress.watch(self.link.timeout, sent).await?
        } else {
            progress.watch_upload(sent, sample).await?
        };
        let answer = answer.map_err(interrupted)?;
        if let Some(peer) = answer.remote_addr() {
            self.port.store(peer.port(), Relaxed);
        }
        let (status, headers) = (answer.status(), answer.headers().clone());
        let body = Chunks(Mutex::new(
            answer.bytes_stream().map_err(interrupted).boxed(),
        ));
        let mut response = HttpResponse::new(HttpResponseBody::new(body));
        (*response.status_mut(), *response.headers_mut()) = (status, headers);
        Ok(response)
    }
}

/// An error after which `object_store` repeats a request that is safe to repeat, as an upload is.
fn interrupted(error: reqwest::Error) -> HttpError {
    HttpError::new(HttpErrorKind::Interrupted, error.without_url())
}

impl From<Stalled> for HttpError {
    fn from(stalled: Stalled) -> Self {
        Self::new(HttpErrorKind::Timeout, stalled)
    }
}

/// A response body. The mutex only makes it `Sync`.
pub(super) struct Chunks(pub(super) Mutex<BoxStream<'static, Result<Bytes, HttpError>>>);

impl Body for Chunks {
    type Data = Bytes;
    type Error = HttpError;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, HttpError>>> {
        let chunk = self.0.get_mut().poll_next_unpin(context);
        chunk.map_ok(Frame::data)
    }
}
