//! Accepts HTTP connections, bounded in number and time.

use std::collections::VecDeque;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use axum::{Extension, Router};
use hyper::server::conn::http1;
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::service::TowerToHyperService;
use sq_security::tls::Acceptor;
use sq_sim::{Clock, Stream};
use tokio::net::TcpListener;
use tokio_util::task::AbortOnDropHandle;

use crate::quota::oldest_of_largest;

/// Fits in the descriptors that `sq serve` reserves.
const MAX_CONNECTIONS: usize = 64;
const MAX_HEADER_BYTES: usize = 128 << 10;
/// Also ends idle connections.
const HEADER_TIMEOUT: Duration = Duration::from_secs(10);
/// Frees the slot of a client that never reads its response.
const MAX_AGE: Duration = Duration::from_mins(1);
const ACCEPT_BACKOFF: Duration = Duration::from_millis(100);

pub(super) async fn run(
    socket: Arc<TcpListener>,
    tls: Option<Acceptor>,
    router: Router,
    clock: Arc<dyn Clock>,
) {
    let mut connections = VecDeque::<(IpAddr, AbortOnDropHandle<()>)>::new();
    loop {
        let Ok((stream, peer)) = socket.accept().await else {
            clock.sleep(ACCEPT_BACKOFF).await;
            continue;
        };
        connections.retain(|(_, task)| !task.is_finished());
        // Idle sockets must not lock out health checks, nor one host's flood close another's login.
        if connections.len() >= MAX_CONNECTIONS
            && let Some(index) = oldest_of_largest(connections.iter().map(|(address, _)| *address))
            && let Some((_, oldest)) = connections.remove(index)
        {
            oldest.abort();
            let _ = oldest.await;
        }
        let _ = stream.set_nodelay(true);
        let (tls, clock) = (tls.clone(), Arc::clone(&clock));
        let router = router.clone().layer(Extension(peer));
        let task = sq_sim::task::spawn(async move {
            let stream: Box<dyn Stream> = match tls {
                None => Box::new(stream),
                Some(tls) => match tls.accept(stream).await {
                    Ok(stream) => Box::new(stream),
                    Err(error) => return tracing::debug!(%peer, %error, "HTTPS handshake failed"),
                },
            };
            serve(stream, router, &*clock).await;
        });
        connections.push_back((peer.ip(), AbortOnDropHandle::new(task)));
    }
}

async fn serve(stream: Box<dyn Stream>, router: Router, clock: &dyn Clock) {
    let connection = http1::Builder::new()
        .timer(TokioTimer::new())
        .header_read_timeout(HEADER_TIMEOUT)
        .max_buf_size(MAX_HEADER_BYTES)
        .serve_connection(TokioIo::new(stream), TowerToHyperService::new(router));
    let mut connection = std::pin::pin!(connection);
    // The second period lets a response in progress finish.
    for _ in 0..2 {
        tokio::select! {
            biased;
            _ = &mut connection => return,
            () = clock.sleep(MAX_AGE) => connection.as_mut().graceful_shutdown(),
        }
    }
}
