//! Answers `sq cluster status`, and requests for the peer address, while a starting member waits
//! for a quorum.
//!
//! Logins and ACLs use the metadata that the member has stored. Any other request closes the
//! connection, so that its client tries another broker.

use std::convert::Infallible;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use bytes::BytesMut;
use sq_protocol::message::RequestFrame;
use sq_protocol::table::{AnyRequest, ApiId};
use sq_security::{Principal, Session};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio::task::JoinSet;

use super::endpoint::{self, Endpoint};
use super::listener::{ACCEPT_PAUSE, Server};
use super::login::{self, LoginEnv};
use crate::broker::Waiting;
use crate::handlers::cluster_admin;

/// Clients of a broker that starts normally wait in the listen backlog instead.
const GRACE: Duration = Duration::from_secs(3);
const MAX_CONNECTIONS: usize = 256;

impl Server {
    /// Runs until it is dropped.
    pub(crate) async fn serve_waiting(&mut self, broker: Waiting) -> Infallible {
        let (broker, mut connections) = (Arc::new(broker), JoinSet::new());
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
                Some(_) = connections.join_next() => continue,
                accepted = self.accept(), if connections.len() < MAX_CONNECTIONS => accepted,
            };
            match accepted {
                Ok((stream, peer)) => {
                    connections.spawn(serve(Arc::clone(&broker), endpoint, stream, peer));
                }
                Err(_) => broker.clock.sleep(ACCEPT_PAUSE).await,
            }
        }
    }
}

async fn serve(broker: Arc<Waiting>, endpoint: Arc<Endpoint>, stream: TcpStream, peer: SocketAddr) {
    let serving = async {
        let mut session = endpoint.session(peer);
        let Some(acceptor) = &endpoint.tls else {
            return answer(&broker, session, stream).await;
        };
        let stream = endpoint::handshake(acceptor, stream, &mut session).await?;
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
) -> Result<Infallible> {
    let mut buffer = BytesMut::new();
    if session.requires_sasl {
        let env = LoginEnv {
            security: &broker.security,
            settings: &broker.settings,
            clock: &*broker.clock,
        };
        let lease = login::authenticate(env, &session, None, &mut stream, &mut buffer).await?;
        session.principal = Principal::user(&lease.context("not authenticated")?.grant.user);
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
            let response = cluster_admin::handle_waiting(broker, &session, &request);
            head.encode_response(response.into())?
        } else {
            login::answer_api_versions(frame).context("the broker is waiting for a quorum")?
        };
        sq_protocol::write_frame(&mut stream, &response).await?;
    }
}
