//! Serves an accepted socket: the TLS handshake, the initial identity and the close.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use sq_config::PrincipalRules;
use sq_security::tls::{self, Acceptor, ServerStream};
use sq_security::{Principal, Session};
use sq_util::log_throttle::LogThrottle;
use sq_util::quote::quote;
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::sync::watch;

use super::connection::{self, ConnectionError};
use super::handshakes::Handshakes;
use crate::broker::Broker;
use crate::quota::{Slot, Stage};

/// The maximum reads, of up to 16 KiB each, that discard unread input at close.
const MAX_DISCARDS: usize = 1024;

/// How long a closing connection tries to send TLS's `close_notify`.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);

/// How a listener serves its connections. The default is anonymous plaintext.
#[derive(Debug, Default)]
pub(super) struct Endpoint {
    pub(super) name: Option<Arc<str>>,
    pub(super) requires_sasl: bool,
    pub(super) tls: Option<Acceptor>,
    pub(super) principal_rules: PrincipalRules,
    pub(super) failures: FailureLog,
    pub(super) handshakes: Handshakes,
}

/// Throttles each cause separately, so that a port scan does not hide a rejected certificate.
#[derive(Debug, Default)]
pub(super) struct FailureLog([LogThrottle; 32]);

impl FailureLog {
    fn throttle(&self, cause: &str) -> Option<&LogThrottle> {
        self.0
            .get(crc32c::crc32c(cause.as_bytes()) as usize % self.0.len())
    }
}

impl Endpoint {
    pub(super) fn first_stage(&self) -> Stage {
        if self.requires_sasl || self.tls.is_some() {
            Stage::Silent
        } else {
            Stage::Unused
        }
    }

    pub(super) fn session(&self, peer: SocketAddr) -> Session {
        let mut session = Session::anonymous(peer);
        session.listener.clone_from(&self.name);
        session.requires_sasl = self.requires_sasl;
        session
    }

    pub(super) async fn serve(
        &self,
        broker: &Arc<Broker>,
        stream: TcpStream,
        (peer, slot): (SocketAddr, &Slot),
        stop: watch::Receiver<bool>,
    ) {
        // A response is one write, so Nagle's algorithm would only delay it.
        if let Err(error) = stream.set_nodelay(true) {
            tracing::debug!(%peer, %error, "TCP_NODELAY not set");
        }
        let session = self.session(peer);
        let outcome = if let Some(acceptor) = &self.tls {
            Box::pin(self.serve_tls(broker, acceptor, stream, (session, slot), stop)).await
        } else {
            let (mut reader, mut writer) = stream.into_split();
            let outcome = Box::pin(serve_halves(
                broker,
                (session, slot),
                &mut reader,
                &mut writer,
                stop,
            ))
            .await;
            drop(writer);
            outcome.inspect(|()| discard_unread(reader.as_ref()))
        };
        log_outcome(broker, peer, outcome);
    }

    /// Names the client after its certificate, unless SASL will.
    pub(super) async fn handshake(
        &self,
        acceptor: &Acceptor,
        stream: TcpStream,
        session: &mut Session,
    ) -> io::Result<ServerStream<TcpStream>> {
        let stream = acceptor.accept(stream).await?;
        if let Some(subject) = tls::client_subject(&stream)? {
            match self.principal_rules.user_name(&subject) {
                Some(name) => session.principal = Principal::user(&name),
                None if self.requires_sasl => {}
                None => {
                    return Err(io::Error::other(format!(
                        "no rule in tls.principal_mapping_rules gives a name to the subject {:?}",
                        quote(&subject)
                    )));
                }
            }
        }
        Ok(stream)
    }

    async fn serve_tls(
        &self,
        broker: &Arc<Broker>,
        acceptor: &Acceptor,
        stream: TcpStream,
        (mut session, slot): (Session, &Slot),
        mut stop: watch::Receiver<bool>,
    ) -> Result<(), ConnectionError> {
        let clock = &*broker.clock;
        let accepting = Box::pin(async {
            let has_begun =
                sq_sim::task::timeout(clock, tls::HANDSHAKE_TIMEOUT, stream.readable()).await;
            has_begun.ok_or(io::ErrorKind::TimedOut)??;
            slot.advance(Stage::Handshaking);
            let address = session.peer.ip();
            let accepting = self.handshake(acceptor, stream, &mut session);
            let accepted = self.handshakes.run(clock, address, accepting).await;
            accepted.inspect(|_| slot.advance(Stage::Negotiating))
        });
        let accepted = tokio::select! {
            biased;
            _ = stop.wait_for(|stop| *stop) => return Ok(()),
            accepted = accepting => accepted,
        };
        let mut stream = match accepted {
            Ok(stream) => stream,
            Err(error) => {
                if !tls::is_disconnect(&error)
                    && let Some(throttle) = self.failures.throttle(&error.to_string())
                    && let Some(left_out) = throttle.should_log(broker.clock.now())
                {
                    let (listener, peer) = (self.name.as_deref(), session.peer);
                    tracing::warn!(listener, %peer, %error, left_out, "TLS handshake failed");
                }
                return Ok(());
            }
        };
        if !session.requires_sasl && session.principal != Principal::anonymous() {
            broker.security.record_login(&session, "certificate");
        }
        let outcome = {
            let (mut reader, mut writer) = tokio::io::split(&mut stream);
            serve_halves(broker, (session, slot), &mut reader, &mut writer, stop).await
        };
        tokio::select! {
            biased;
            _ = stream.shutdown() => {}
            () = broker.clock.sleep(CLOSE_TIMEOUT) => {}
        }
        outcome.inspect(|()| discard_unread(stream.get_ref().0.get_ref()))
    }
}

/// Plaintext and TLS connections share one compiled copy of the connection loop.
fn serve_halves<'a>(
    broker: &'a Arc<Broker>,
    client: (Session, &'a Slot),
    reader: &'a mut (dyn AsyncRead + Send + Unpin),
    writer: &'a mut (dyn AsyncWrite + Send + Unpin),
    stop: watch::Receiver<bool>,
) -> impl Future<Output = Result<(), ConnectionError>> {
    connection::serve(broker, client, reader, writer, stop)
}

fn log_outcome(broker: &Broker, peer: SocketAddr, outcome: Result<(), ConnectionError>) {
    match outcome {
        Ok(()) => tracing::debug!(%peer, "connection closed"),
        Err(error) if error.is_disconnect() => {
            tracing::debug!(%peer, %error, "connection lost");
        }
        // It has had its warning, and keeps reconnecting.
        Err(ConnectionError::Request(error)) if error.is_too_old() => {
            tracing::debug!(%peer, %error, "connection closed");
        }
        Err(error) => {
            // Port scans must not hide the errors of real clients.
            let throttle = if error.is_malformed() {
                &broker.malformed_warnings
            } else {
                &broker.closure_warnings
            };
            if let Some(left_out) = throttle.should_log(broker.clock.now()) {
                tracing::warn!(%peer, %error, left_out, "connection closed");
            }
        }
    }
}

/// Closing a socket with unread bytes resets the connection, which drops responses in transit.
pub(super) fn discard_unread(stream: &TcpStream) {
    let mut buffer = [0; 16 * 1024];
    for _ in 0..MAX_DISCARDS {
        // Bypasses the runtime, whose readiness state may be stale.
        if !matches!(rustix::io::read(stream, &mut buffer), Ok(1..)) {
            return;
        }
    }
}
