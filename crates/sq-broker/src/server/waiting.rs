//! Answers `sq cluster status`, and requests for the peer address, while a starting member waits
//! for a quorum. A broker that is not a member yet answers only the latter, so that brokers whose
//! seeds are client addresses can agree on a founder.
//!
//! Logins and ACLs use the metadata that the member has stored. Any other request closes the
//! connection, so that its client tries another broker.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use bytes::BytesMut;
use sq_protocol::admin::cluster::{AdminCommand, admin};
use sq_protocol::admin::command::Command;
use sq_protocol::message::RequestFrame;
use sq_protocol::table::{AnyRequest, ApiId};
use sq_security::Session;
use sq_sim::{Clock, SystemClock};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio::sync::{oneshot, watch};
use tokio_util::task::AbortOnDropHandle;

use super::endpoint::Endpoint;
use super::listener::{ACCEPT_PAUSE, Server};
use super::login::{self, LoginEnv};
use crate::broker::Waiting;
use crate::handlers::cluster_admin;
use crate::quota::{Slot, oldest_of_largest};

/// Clients of a broker that starts normally wait in the listen backlog instead.
const GRACE: Duration = Duration::from_secs(3);
const MAX_CONNECTIONS: usize = 256;

/// The connections, oldest first.
#[derive(Default)]
struct Pool(Vec<(IpAddr, AbortOnDropHandle<()>)>);

impl Pool {
    /// A full pool closes a connection, so that silent ones keep nobody out.
    async fn spawn(&mut self, peer: SocketAddr, task: impl Future<Output = ()> + Send + 'static) {
        self.0.retain(|(_, task)| !task.is_finished());
        if self.0.len() >= MAX_CONNECTIONS
            && let Some(index) = oldest_of_largest(self.0.iter().map(|(address, _)| *address))
        {
            drop(self.0.remove(index));
        }
        let task = AbortOnDropHandle::new(sq_sim::task::spawn(task));
        self.0.push((peer.ip(), task));
        // A closed connection frees its descriptor only when its task runs.
        tokio::task::yield_now().await;
    }
}

impl Server {
    /// Runs until it is dropped. Returns `None` if the broker will not wait for others.
    /// `enrolling` is `None` if ACLs apply.
    pub(crate) async fn serve_starting(
        &mut self,
        enrolling: Option<watch::Receiver<Option<String>>>,
        waiting: oneshot::Receiver<Waiting>,
    ) -> Option<!> {
        let waiting = tokio::select! {
            biased;
            waiting = waiting => waiting.ok()?,
            Some(never) = self.serve_enrolling(enrolling) => match never {},
        };
        self.serve_waiting(waiting).await
    }

    /// There are no users or ACLs yet, so listeners with a login or TLS answer nothing.
    async fn serve_enrolling(
        &mut self,
        enrolling: Option<watch::Receiver<Option<String>>>,
    ) -> Option<!> {
        let mut enrolling = enrolling?;
        let address = enrolling.wait_for(Option::is_some).await.ok()?.clone()?;
        let mut connections = Pool::default();
        SystemClock.sleep(GRACE).await;
        loop {
            let (accepted, endpoint) = tokio::select! {
                biased;
                accepted = self.accept() => accepted,
            };
            match accepted {
                Ok(_) if endpoint.requires_sasl || endpoint.tls.is_some() => {}
                Ok((stream, peer)) => {
                    let telling = tell_peer_address(stream, address.clone());
                    connections.spawn(peer, async { drop(telling.await) }).await;
                }
                Err(_) => SystemClock.sleep(ACCEPT_PAUSE).await,
            }
        }
    }

    async fn serve_waiting(&mut self, broker: Waiting) -> ! {
        let (broker, mut connections) = (Arc::new(broker), Pool::default());
        let mut liveness = broker.cluster.liveness();
        broker.clock.sleep(GRACE).await;
        loop {
            // With a quorum the broker is about to serve.
            if liveness.borrow_and_update().in_session {
                let _ = liveness.changed().await;
                continue;
            }
            let (accepted, endpoint) = tokio::select! {
                biased;
                _ = liveness.changed() => continue,
                accepted = self.accept() => accepted,
            };
            match accepted {
                Ok((stream, peer)) => {
                    let serving = serve(Arc::clone(&broker), endpoint, stream, peer);
                    connections.spawn(peer, serving).await;
                }
                Err(_) => broker.clock.sleep(ACCEPT_PAUSE).await,
            }
        }
    }
}

async fn tell_peer_address(mut stream: TcpStream, address: String) -> Result<()> {
    let mut buffer = BytesMut::new();
    let frame = tokio::select! {
        biased;
        frame = sq_protocol::read_frame(&mut stream, &mut buffer, login::MAX_FRAME_BYTES) => frame?,
        () = SystemClock.sleep(login::TIMEOUT) => None,
    };
    let frame = frame.filter(|frame| login::is_for(ApiId::ClusterAdmin, frame));
    let frame = RequestFrame::new(frame.context("the broker is not in a cluster yet")?)?;
    let head = frame.head();
    if let (_, AnyRequest::ClusterAdmin(request)) = frame.decode()?
        && matches!(
            serde_json::from_slice(request.json()),
            Ok(AdminCommand::PeerAddress)
        )
    {
        let response = admin::PeerAddress::reply(address);
        let response = head.encode_response(response.into())?;
        sq_protocol::write_frame(&mut stream, &response).await?;
    }
    Ok(())
}

async fn serve(broker: Arc<Waiting>, endpoint: Arc<Endpoint>, stream: TcpStream, peer: SocketAddr) {
    let serving = async {
        let mut session = endpoint.session(peer);
        let Some(acceptor) = &endpoint.tls else {
            return answer(&broker, session, stream).await;
        };
        let stream = endpoint.handshake(acceptor, stream, &mut session).await?;
        answer(&broker, session, stream).await
    };
    tokio::select! {
        biased;
        Err(error) = Box::pin(serving) => tracing::debug!(%peer, %error, "connection closed"),
        () = broker.clock.sleep(login::TIMEOUT) => {}
    }
}

async fn answer(
    broker: &Waiting,
    mut session: Session,
    mut stream: impl AsyncRead + AsyncWrite + Unpin,
) -> Result<!> {
    let mut buffer = BytesMut::new();
    if session.requires_sasl {
        let env = LoginEnv {
            security: &broker.security,
            settings: &broker.settings,
            clock: &*broker.clock,
            slot: &Slot::unlimited(broker.clock.now()),
        };
        let lease = login::authenticate(env, &session, None, &mut stream, &mut buffer).await?;
        let grant = lease.context("not authenticated")?.grant;
        session.log_in(&grant);
        broker
            .security
            .record_login(&session, grant.mechanism.name());
    }
    loop {
        let frame =
            sq_protocol::read_frame(&mut stream, &mut buffer, login::MAX_FRAME_BYTES).await?;
        let frame = frame.context("the client left")?;
        let response = if login::is_for(ApiId::ClusterAdmin, &frame) {
            let frame = RequestFrame::new(frame)?;
            let head = frame.head();
            let (_, AnyRequest::ClusterAdmin(request)) = frame.decode()? else {
                bail!("the broker is waiting for a quorum");
            };
            let response = cluster_admin::handle_waiting(broker, &session, &request).await;
            head.encode_response(response.into())?
        } else {
            login::answer_api_versions(frame).context("the broker is waiting for a quorum")?
        };
        sq_protocol::write_frame(&mut stream, &response).await?;
    }
}
