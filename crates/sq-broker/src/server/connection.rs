//! A client connection: a reader and a writer that run in one task.
//!
//! The reader starts each request as soon as memory is available; appends and topic changes run in
//! arrival order. The writer sends responses in request order. A waiting fetch therefore delays later
//! responses, but not later appends.

use std::future::poll_fn;
use std::io;
use std::net::SocketAddr;
use std::pin::pin;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use futures_util::FutureExt;
use sq_protocol::frame::{self, FrameError, Unsent};
use sq_protocol::message::{RequestError, RequestFrame, RequestHead};
use sq_protocol::table::{AnyRequest, ApiId};
use sq_security::{Principal, Session};
use sq_sim::task::timeout;
use sq_util::budget::{Budget, MemoryPermit};
use sq_util::request_memory::{RequestMemory, SMALL_BYTES};
use sq_util::work_timer::WorkTimer;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::watch;

use super::coordinator_link::CoordinatorLink;
use super::lease::{Admission, Expiry, Lease};
use super::listing::Repeatable;
use super::login::{self, LoginEnv, LoginError, Renewal};
use super::metering::Metering;
use super::reply::{PendingResponse, Reply, ReplyError, ReplyMemory, Responder};
use super::response_queue::{InFlight, RequestPermits, ResponseQueue};
use super::timeouts::ProgressTimeout;
use super::write_targets::WriteTargets;
use crate::append_admission::Producer;
use crate::broker::Broker;
use crate::handlers::audit;
use crate::handlers::authorize::{self, Verdict};
use crate::handlers::{self, Authorizer, Caller, FetchCursor, ReadAhead, RequestContext, Started};
use crate::metrics::{Metrics, RequestStart};
use crate::old_clients::Cause;
use crate::quota::Slot;
use crate::share::Sessions;
use crate::wakeups::{SharedTimer, WhenWoken};

/// The maximum requests in flight per connection.
const MAX_IN_FLIGHT: usize = 256;

/// A response of up to this size may share a write with the next.
const GATHERED_BYTES: usize = 1 << 10;
/// Bounds their memory, which no budget counts.
const GATHERED_CHUNKS: usize = 64;

/// How long a connection may be silent while nothing is pending. Kafka's
/// `connections.max.idle.ms`.
const MAX_IDLE: Duration = Duration::from_mins(10);

/// How often client progress and memory pressure are checked.
const CHECK: Duration = Duration::from_secs(1);

/// How long a revoked connection may take to send its pending responses. One of them may confirm the new password.
const REVOKED_DRAIN: Duration = Duration::from_secs(2);

/// Why a connection ended, other than a clean close between requests.
#[derive(Debug, thiserror::Error)]
pub(super) enum ConnectionError {
    /// Invalid framing.
    #[error(transparent)]
    Frame(#[from] FrameError),
    /// An invalid request.
    #[error(transparent)]
    Request(#[from] RequestError),
    #[error(transparent)]
    Login(#[from] LoginError),
    #[error("{0} was deleted or has a new password")]
    Revoked(Principal),
    #[error(
        "the session of {0} expired, and the client did not authenticate again; see security.session_lifetime_ms"
    )]
    Expired(Principal),
    /// A request came too slowly.
    #[error(
        "request stalled: received {arrived} of {length} bytes in {} s",
        taken.as_secs()
    )]
    Arrival {
        /// Its length in bytes.
        length: usize,
        /// Bytes that had arrived.
        arrived: usize,
        /// How long its last part took.
        taken: Duration,
    },
    /// The idle timeout expired.
    #[error("idle for {} s", MAX_IDLE.as_secs())]
    Idle,
    #[error("gave up a listing, because the client has left or the broker is stopping")]
    Abandoned,
    /// A failure that no response can report.
    #[error(transparent)]
    Reply(#[from] ReplyError),
    /// The client read a response too slowly.
    #[error(
        "response stalled: the client read {sent} of {length} bytes in {} s",
        taken.as_secs()
    )]
    Delivery {
        /// Its length in bytes.
        length: usize,
        /// Bytes sent.
        sent: usize,
        /// The elapsed time.
        taken: Duration,
    },
    /// The connection failed.
    #[error(transparent)]
    Io(#[from] io::Error),
}

impl ConnectionError {
    /// Whether the client sent invalid input.
    pub(super) fn is_malformed(&self) -> bool {
        matches!(self, Self::Frame(_) | Self::Request(_) | Self::Login(_))
    }

    /// Whether the client disconnected or went idle.
    pub(super) fn is_disconnect(&self) -> bool {
        match self {
            Self::Io(e)
            | Self::Frame(FrameError::Io(e))
            | Self::Login(LoginError::Frame(FrameError::Io(e))) => matches!(
                e.kind(),
                io::ErrorKind::ConnectionReset
                    | io::ErrorKind::BrokenPipe
                    | io::ErrorKind::ConnectionAborted
                    // Many TLS clients leave without a `close_notify`.
                    | io::ErrorKind::UnexpectedEof
            ),
            Self::Idle | Self::Abandoned => true,
            _ => false,
        }
    }
}

/// A complete request and the memory that it holds.
struct Arrived {
    frame: Result<RequestFrame, RequestError>,
    start: Option<RequestStart>,
    memory: RequestPermits,
}

impl Arrived {
    /// The memory that the handler releases. The connection keeps that of a large request, because
    /// its response may be as large.
    fn memory_for_handler(&mut self) -> MemoryPermit {
        let is_kept = |frame: &RequestFrame| !handlers::releases_request_early(frame.head().api);
        if self.memory.bytes.bytes() > SMALL_BYTES && self.frame.as_ref().is_ok_and(is_kept) {
            return MemoryPermit::nothing();
        }
        std::mem::replace(&mut self.memory.bytes, MemoryPermit::nothing())
    }
}

/// State shared by a connection's reader and writer.
pub(super) struct Connection {
    pub(super) broker: Arc<Broker>,
    session: Arc<Session>,
    expiry: Expiry,
    /// Ends the waits of all requests in flight.
    pub(super) respond_now: watch::Sender<bool>,
    /// The last return of a topic before it was opened.
    return_seen: u64,
    write_targets: parking_lot::Mutex<WriteTargets>,
    commits: Box<audit::Commits>,
    link: parking_lot::Mutex<CoordinatorLink>,
    cursor: Arc<Mutex<FetchCursor>>,
    ahead: Arc<ReadAhead>,
    /// Bytes of this connection's requests in flight.
    memory: Budget,
    /// The broker's request memory, as this connection's user may take it.
    pub(super) node_memory: Box<RequestMemory>,
    responses: ResponseQueue,
    idle_timer: SharedTimer,
    pub(super) produce_timer: SharedTimer,
    metering: Metering,
    producer: Producer,
    share_sessions: Arc<Sessions>,
}

/// Serves one Kafka connection over any byte stream, until it ends or `stop` turns true.
///
/// # Errors
/// The stream failed or stalled, or carried an invalid request.
pub async fn serve_connection(
    broker: &Arc<Broker>,
    peer: SocketAddr,
    reader: impl AsyncRead + Unpin,
    writer: impl AsyncWrite + Unpin,
    stop: watch::Receiver<bool>,
) -> io::Result<()> {
    let slot = Slot::unlimited(broker.clock.now());
    let client = (Session::anonymous(peer), &slot);
    let served = Box::pin(serve(broker, client, reader, writer, stop)).await;
    served.map_err(io::Error::other)
}

/// Like [`serve_connection`], for a client that is authenticated.
#[cfg(test)]
pub(crate) async fn serve_user(
    broker: Arc<Broker>,
    user: Principal,
    stream: tokio::io::DuplexStream,
    stop: watch::Sender<bool>,
) {
    let mut session = Session::anonymous(([127, 0, 0, 1], 1).into());
    session.principal = user;
    let (slot, (reader, writer)) = (
        Slot::unlimited(broker.clock.now()),
        tokio::io::split(stream),
    );
    let _ = Box::pin(serve(
        &broker,
        (session, &slot),
        reader,
        writer,
        stop.subscribe(),
    ))
    .await;
}

/// Serves a connection until the client closes it, an error occurs or the broker stops.
pub(super) async fn serve<R, W>(
    broker: &Arc<Broker>,
    (mut session, slot): (Session, &Slot),
    mut reader: R,
    mut writer: W,
    mut stop: watch::Receiver<bool>,
) -> Result<(), ConnectionError>
where
    R: AsyncRead + Unpin,
    W: AsyncWrite + Unpin,
{
    let mut buffer = BytesMut::new();
    let track = || broker.metrics.as_deref().map(Metrics::track_connection);
    // A new login does not end the connection's use of them.
    let shares = Arc::<Sessions>::default();
    if !session.requires_sasl {
        let (connection, _open) = (
            Connection::new(broker, session, Expiry::default(), &shares),
            track(),
        );
        // Boxed, so that connections with a login do not have room for it too.
        return Box::pin(connection.run((&mut reader, &mut writer), &mut buffer, slot, stop))
            .await
            .map(drop);
    }
    let (mut renewal, mut open) = (None, None);
    loop {
        let stream = tokio::io::join(&mut reader, &mut writer);
        let login = login::authenticate(
            LoginEnv::of(broker, slot),
            &session,
            renewal,
            stream,
            &mut buffer,
        );
        let lease = tokio::select! {
            biased;
            _ = stop.wait_for(|stop| *stop) => None,
            result = Box::pin(login) => result?,
        };
        let Some(Lease { grant, expiry }) = lease else {
            return Ok(());
        };
        session.log_in(&grant);
        // The audit log leaves repeated logins out.
        tracing::debug!(peer = %session.peer, principal = %session.principal, "authenticated");
        broker
            .security
            .record_login(&session, grant.mechanism.name());
        open.get_or_insert_with(track);
        let connection = Connection::new(broker, session.clone(), expiry, &shares);
        let (close, closing) = watch::channel(false);
        let stream = (&mut reader, &mut writer);
        let running = Box::pin(connection.run(stream, &mut buffer, slot, closing));
        let revoked = broker.security.revoked(&grant);
        let Some(handshake) = connection
            .supervise(running, revoked, &close, &mut stop)
            .await?
        else {
            return Ok(());
        };
        renewal = Some(Renewal {
            handshake,
            previous: grant,
        });
    }
}

/// A response, and the part of its request's memory that covers it.
type Answer = (Reply, Option<RequestPermits>);

/// The handshake with which the client asked to authenticate again, or `None` if the connection is over.
type Ended = Result<Option<RequestFrame>, ConnectionError>;

impl Connection {
    fn new(broker: &Arc<Broker>, session: Session, expiry: Expiry, shares: &Arc<Sessions>) -> Self {
        Self {
            broker: Arc::clone(broker),
            node_memory: Box::new(broker.request_memory.of(session.principal.as_str())),
            session: Arc::new(session),
            expiry,
            respond_now: watch::Sender::new(false),
            commits: Box::default(),
            link: CoordinatorLink::new(broker.clock.now()).into(),
            return_seen: broker.topics.current().last_return,
            write_targets: parking_lot::Mutex::default(),
            cursor: Arc::new(Mutex::new(FetchCursor::default())),
            ahead: Arc::default(),
            memory: Budget::new(broker.settings.limits.connection_in_flight_bytes),
            responses: ResponseQueue::new(MAX_IN_FLIGHT),
            idle_timer: SharedTimer::default(),
            produce_timer: SharedTimer::default(),
            metering: Metering::default(),
            producer: broker.append_admission.producer(),
            share_sessions: Arc::clone(shares),
        }
    }

    /// Awaits `running`, and tells it to `close` when the broker stops or the login is revoked.
    async fn supervise(
        &self,
        mut running: impl Future<Output = Ended> + Unpin,
        revoked: impl Future<Output = ()>,
        close: &watch::Sender<bool>,
        stop: &mut watch::Receiver<bool>,
    ) -> Ended {
        let is_revoked = tokio::select! {
            biased;
            () = revoked => true,
            _ = stop.wait_for(|stop| *stop) => false,
            ended = &mut running => return ended,
        };
        close.send_replace(true);
        self.respond_now.send_replace(true);
        if !is_revoked {
            return running.await;
        }
        tokio::select! {
            biased;
            _ = running => {}
            () = self.broker.clock.sleep(REVOKED_DRAIN) => {}
        }
        Err(ConnectionError::Revoked(self.session.principal.clone()))
    }

    /// Serves requests until the reader ends, and sends all their responses.
    async fn run(
        &self,
        (reader, writer): (impl AsyncRead + Unpin, impl AsyncWrite + Unpin),
        buffer: &mut BytesMut,
        slot: &Slot,
        stop: watch::Receiver<bool>,
    ) -> Ended {
        let closing = stop.clone();
        let reading = async {
            let outcome = self.read_all(reader, buffer, slot, stop).await;
            if !matches!(outcome, Ok(Some(_))) {
                // No more requests will arrive, so waiting fetches respond at once.
                self.respond_now.send_replace(true);
            }
            self.responses.end();
            outcome
        };
        let (reading, writing) = (pin!(reading), pin!(self.write_all(writer)));
        let (mut reading, mut writing) = (WhenWoken::new(reading), WhenWoken::new(writing));
        let mut read = None;
        let mut poll = |context: &mut Context<'_>| {
            loop {
                if let Poll::Ready(written) = writing.poll_unpin(context) {
                    // The writer finishes before the reader only on an error.
                    return Poll::Ready(written.and_then(|()| read.take().unwrap_or(Ok(None))));
                }
                if self.responses.take_reader_turn() {
                    reading.set_woken();
                }
                if read.is_none()
                    && let Poll::Ready(outcome) = reading.poll_unpin(context)
                {
                    read = Some(outcome);
                }
                if !self.responses.take_writer_turn() {
                    return Poll::Pending;
                }
                writing.set_woken();
            }
        };
        let ended = poll_fn(|context| {
            let polled = WorkTimer::time(self.metering.timer().as_ref(), || poll(context));
            if self.responses.is_settled() {
                slot.activity.settle(|| self.broker.clock.now());
            }
            polled
        })
        .await;
        if ended
            .as_ref()
            .map_or_else(ConnectionError::is_disconnect, Option::is_none)
            && !*closing.borrow()
        {
            self.share_sessions.set_closed_by_client();
        }
        ended
    }

    async fn read_all<R: AsyncRead + Unpin>(
        &self,
        mut reader: R,
        buffer: &mut BytesMut,
        slot: &Slot,
        mut stop: watch::Receiver<bool>,
    ) -> Ended {
        let mut own_stop = stop.clone();
        // An error means that the stop sender was dropped.
        let stopped = pin!(own_stop.wait_for(|stop| *stop).map(drop));
        let mut stopped = WhenWoken::new(stopped);
        // `stopped` learns of a stop a moment after the last request may have. The next would overtake a batch that was refused for it.
        while !*stop.borrow() {
            slot.activity.set_answering();
            sq_sim::rounds::cooperate().await;
            let next = tokio::select! {
                biased;
                () = &mut stopped => return Ok(None),
                next = self.next_length(&mut reader, buffer) => next?,
                () = self.coordinator_moved() => return Ok(None),
            };
            let Some(length) = next else { return Ok(None) };
            slot.activity.set_reading();
            let mut arrived = tokio::select! {
                biased;
                arrived = self.read_request(&mut reader, buffer, length) => arrived?,
                () = &mut stopped => return Ok(None),
            };
            if arrived.frame.is_ok() && !slot.admit(&self.session.principal) {
                return Ok(None);
            }
            let mut bytes = arrived.memory_for_handler();
            if matches!(&arrived.frame, Ok(frame) if frame.head().api == ApiId::Produce) {
                self.admit_append(length, &mut bytes, &mut stop).await;
            }
            let Arrived {
                frame,
                start,
                memory,
            } = arrived;
            let is_handshake =
                matches!(&frame, Ok(frame) if frame.head().api == ApiId::SaslHandshake);
            let admission = self.expiry.admit(is_handshake, || self.broker.clock.now());
            let (pending, listing) = match (admission, frame) {
                (Admission::Close, _) => {
                    return Err(ConnectionError::Expired(self.session.principal.clone()));
                }
                (Admission::Reauthenticate, Ok(frame)) => return Ok(Some(frame)),
                (_, Ok(frame)) => {
                    login::note_software(slot, &frame);
                    self.begin(frame, bytes, &mut stop).await?
                }
                (_, Err(error)) => (self.refuse(error)?, None),
            };
            let mut room = pin!(self.responses.room());
            let has_room = tokio::select! {
                biased;
                () = &mut room => true,
                _ = stop.wait_for(|stop| *stop) => false,
            };
            if !has_room {
                // Earlier responses may be waiting for data.
                self.respond_now.send_replace(true);
                room.await;
            }
            self.responses.push(InFlight {
                pending,
                start,
                listing,
                memory,
            });
        }
        Ok(None)
    }

    /// Completes once the connection is idle, and its only use was a transaction coordinator that has moved.
    async fn coordinator_moved(&self) {
        let Some(moved) = self.link.lock().moved(&self.broker) else {
            return std::future::pending().await;
        };
        moved.await;
        self.responses.settled().await;
    }

    /// Waits until a produce request may start. Its `memory` is released once its batches are stored.
    async fn admit_append(
        &self,
        length: usize,
        memory: &mut MemoryPermit,
        stop: &mut watch::Receiver<bool>,
    ) {
        let _paused = self.share_sessions.pause();
        let admission = &self.broker.append_admission;
        tokio::select! {
            biased;
            admitted = admission.admit(&self.producer, length) => memory.attach(admitted),
            _ = stop.wait_for(|stop| *stop) => {}
        }
    }

    /// Waits for the next request's length; `None` once the client has closed the connection.
    async fn next_length<R: AsyncRead + Unpin>(
        &self,
        reader: &mut R,
        buffer: &mut BytesMut,
    ) -> Result<Option<usize>, ConnectionError> {
        let (most, clock) = (
            self.broker.settings.limits.max_frame_bytes,
            &self.broker.clock,
        );
        loop {
            let idle = async {
                let deadline = clock.now() + MAX_IDLE;
                self.idle_timer.sleep_until(clock, deadline).await;
            };
            tokio::select! {
                biased;
                length = frame::read_length(reader, buffer, most) => return Ok(length?),
                () = idle => {
                    // A share consumer is silent while it works on its records.
                    if self.responses.is_empty() && !self.share_sessions.hold_locks() {
                        return Err(ConnectionError::Idle);
                    }
                }
            }
        }
    }

    /// Reads a request of known length and reserves its memory.
    async fn read_request<R: AsyncRead + Unpin>(
        &self,
        reader: &mut R,
        buffer: &mut BytesMut,
        length: usize,
    ) -> Result<Arrived, ConnectionError> {
        let _paused = self.share_sessions.pause();
        let mut own = self.memory.take(length).await;
        let (node, clock) = (&self.node_memory, &*self.broker.clock);
        let mut bytes = MemoryPermit::nothing();
        let mut part = length.min(SMALL_BYTES);
        let mut turn = None;
        if buffer.len() < part && node.is_wanted() {
            turn = Some(Box::pin(node.turn(length)).await);
        }
        {
            let mut first = pin!(async {
                self.part(reader, buffer, (length, part), &bytes).await?;
                let client = (&*self.broker.quotas, &self.session.principal);
                let start = buffer.get(frame::LENGTH_PREFIX..frame::LENGTH_PREFIX + part);
                self.metering
                    .admit(client, (start.unwrap_or_default(), length), clock.now())
                    .await;
                Ok::<_, ConnectionError>(())
            });
            poll_fn(|context| {
                let polled = first.as_mut().poll(context);
                // A slow or throttled client must not hold up the others.
                turn.take_if(|_| polled.is_pending());
                polled
            })
            .await?;
        }
        while part < length {
            part = length.min(part * frame::TRUST);
            node.grow(clock, &mut bytes, part, length).await;
            turn = None;
            self.part(reader, buffer, (length, part), &bytes).await?;
        }
        let frame = frame::take_body(buffer, length);
        let metrics = self.broker.metrics.as_ref();
        let start = metrics.and_then(|metrics| metrics.start_request(&frame));
        let frame = RequestHead::parse(&frame).and_then(|head| {
            if let Some(cause) = Cause::of_version(head) {
                self.report_old_client(RequestHead::client_id(&frame), head, cause);
            }
            head.check(frame)
        });
        let weight = frame.as_ref().map_or(0, RequestFrame::weight);
        let api = frame.as_ref().map(|frame| frame.head().api).ok();
        let mut elements = None;
        if matches!(api, Some(ApiId::Fetch | ApiId::ShareFetch)) {
            // It may queue behind idle consumers, and must hold nothing then that producers need.
            turn = None;
            elements = Some(node.take_for_fetch_elements(weight).await);
        }
        node.grow(clock, &mut bytes, length, length).await;
        drop(turn);
        let elements = match elements {
            Some(elements) => elements,
            None => node.take_for_elements(weight).await,
        };
        if weight > 0 {
            // Only this connection uses this budget, so the wait depends only on its own responses.
            drop(own);
            own = self.memory.take(length.saturating_add(weight)).await;
        }
        let memory = RequestPermits {
            own,
            bytes,
            elements,
        };
        Ok(Arrived {
            frame,
            start,
            memory,
        })
    }

    /// Reads the first `part` bytes of a request of `length` bytes.
    async fn part<R: AsyncRead + Unpin>(
        &self,
        reader: &mut R,
        buffer: &mut BytesMut,
        (length, part): (usize, usize),
        held: &MemoryPermit,
    ) -> Result<(), ConnectionError> {
        let clock = &self.broker.clock;
        let before = buffer.len();
        if before >= frame::LENGTH_PREFIX + part {
            return Ok(());
        }
        let mut pace = ProgressTimeout::begin(clock.now());
        loop {
            let reading = frame::read_part(reader, buffer, length, part);
            if let Some(read) = timeout(&**clock, CHECK, reading).await {
                return Ok(read?);
            }
            let (now, arrived) = (clock.now(), buffer.len());
            let blocks_others = held.bytes() > 0 && self.broker.request_memory.is_wanted();
            if pace.is_over(now, arrived - before, blocks_others) {
                return Err(ConnectionError::Arrival {
                    length,
                    arrived,
                    taken: pace.taken(now),
                });
            }
        }
    }

    fn report_old_client(&self, client_id: &[u8], head: RequestHead, cause: Cause) {
        let (clients, now) = (&self.broker.old_clients, self.broker.clock.now());
        clients.report(&self.session, client_id, head, cause, now);
    }

    /// Answers an invalid request if its client can parse an answer.
    fn refuse(&self, error: RequestError) -> Result<PendingResponse, RequestError> {
        let Some(answer) = error.answer() else {
            return Err(error);
        };
        if !error.is_too_old() {
            tracing::info!(peer = %self.session.peer, %error, "unsupported API version; sent UNSUPPORTED_VERSION");
        }
        Ok(PendingResponse::ready(answer))
    }

    /// Decodes, authorizes and starts a request.
    pub(super) async fn begin(
        &self,
        frame: RequestFrame,
        memory: MemoryPermit,
        stop: &mut watch::Receiver<bool>,
    ) -> Result<(PendingResponse, Option<Repeatable>), ConnectionError> {
        let (broker, head) = (&self.broker, frame.head());
        let copy = (!handlers::releases_request_early(head.api)).then(|| frame.clone());
        let (header, mut request) = frame.decode()?;
        self.session
            .set_client_id(header.client_id.as_deref().unwrap_or_default());
        let listing = handlers::as_listing(head.api, &request).zip(copy);
        if !handlers::is_served_in_isolation(head.api) && broker.is_isolated() {
            return Err(io::Error::other("this broker has lost contact with its cluster").into());
        }
        if head.api.has_topic_ids(head.version) {
            handlers::topic_ids::resolve(&broker.topics, &mut request).await;
            if handlers::topic_ids::writes_to_displaced(&broker.topics, &request, self.return_seen)
            {
                return Err(
                    io::Error::other("another topic has taken the name of its topic").into(),
                );
            }
        }
        let verdict = match Authorizer::new(&broker.security, &self.session) {
            Some(auth) => {
                Box::pin(authorize::check(broker, auth, head.version, &mut request)).await
            }
            None => Verdict::Allow,
        };
        let meter = self.metering.current();
        let mut responder = Responder {
            head,
            filter: None,
            listing_turns: listing.is_some().then(|| broker.listing_turns.clone()),
            meter: meter.clone(),
            metrics: broker.metrics.clone(),
            share_sessions: Arc::clone(&self.share_sessions),
        };
        let deferral = self.link.lock().observe(broker, &request);
        match (verdict, deferral) {
            (Verdict::Allow, None) => {}
            (Verdict::Filter(filter), None) => responder.filter = Some(filter),
            (Verdict::Deny(body), _) | (_, Some(body)) => {
                return Ok((
                    PendingResponse::new(responder, Started::Ready(body), None, &*broker.clock)?,
                    None,
                ));
            }
        }
        if let AnyRequest::Produce(write) = &request
            && self
                .write_targets
                .lock()
                .have_moved(&broker.topics.current(), write)
        {
            return Err(io::Error::other("a topic that it writes to was created meanwhile").into());
        }
        let client_id = header.client_id.unwrap_or_default();
        if let Some(cause) = Cause::of_request(&broker.topics, head.version, &request) {
            self.report_old_client(client_id.as_bytes(), head, cause);
        }
        let continues_commits = self.commits.observe(&request, &*broker.clock);
        let context = RequestContext {
            continues_commits,
            version: head.version,
            client_id,
            session: Arc::clone(&self.session),
            meter,
            respond_now: self.respond_now.subscribe(),
            memory,
            share_sessions: Arc::clone(&self.share_sessions),
        };
        let audit = audit::begin(broker, &self.session, continues_commits, &request).await;
        let mut turn = None;
        let caller = || Caller {
            hurry: self.respond_now.subscribe(),
            cursor: Arc::clone(&self.cursor),
            ahead: Arc::clone(&self.ahead),
        };
        let watch_turn = || turn.insert(watch::Sender::new(false)).subscribe();
        let shared = Arc::clone(broker);
        let mut started =
            handlers::dispatch(shared, context, request, caller, watch_turn, stop).await;
        if let Some(audit) = audit {
            started = Box::pin(audit.follow(started)).await;
        }
        if let handlers::Started::Queued(produced) = &mut started {
            produced.add_leader_hints(broker, &self.session, head.version);
        }
        let pending = PendingResponse::new(responder, started, turn, &*broker.clock)?;
        Ok((pending, listing))
    }

    /// Small responses that are ready together leave in one write.
    async fn write_all<W: AsyncWrite + Unpin>(&self, mut writer: W) -> Result<(), ConnectionError> {
        let mut gathered = Vec::new();
        loop {
            let mut next = pin!(self.next_reply());
            let next = match poll_fn(|context| Poll::Ready(next.as_mut().poll(context))).await {
                Poll::Ready(next) => next,
                Poll::Pending => {
                    self.deliver(&mut writer, &mut gathered, None).await?;
                    next.await
                }
            };
            let Ok(Some((reply, kept))) = next else {
                self.deliver(&mut writer, &mut gathered, None).await?;
                return next.map(drop);
            };
            let Reply { encoded, memory } = reply;
            let is_small = encoded.len() <= GATHERED_BYTES && memory.is_empty();
            gathered.append(&mut encoded.into_chunks());
            let has_room = gathered.len() < GATHERED_CHUNKS;
            if !(is_small && has_room && self.responses.is_next_passive()) {
                (self.deliver(&mut writer, &mut gathered, Some((memory, kept)))).await?;
            }
        }
    }

    /// The next response to send, or `None` after the last.
    async fn next_reply(&self) -> Result<Option<Answer>, ConnectionError> {
        while let Some(InFlight {
            pending,
            start,
            listing,
            memory,
        }) = self.responses.pop().await
        {
            let reply = match listing {
                Some(listing) => Box::pin(self.list(pending, listing)).await?,
                None => pending.reply(&self.produce_timer).await?,
            };
            // The rest is released before the write, so that a slow client does not hold it.
            let kept = memory.keep_for(reply.as_ref().map_or(0, Reply::uncharged_bytes));
            self.responses.answered();
            if let (Some(metrics), Some(start)) = (&self.broker.metrics, start) {
                metrics.finish_request(start, reply.as_ref().map_or(0, |r| r.encoded.len()));
            }
            if let Some(reply) = reply {
                return Ok(Some((reply, kept)));
            }
        }
        Ok(None)
    }

    /// Writes and clears `chunks`. They end with the `last` response, if that holds memory.
    async fn deliver<W: AsyncWrite + Unpin>(
        &self,
        writer: &mut W,
        chunks: &mut Vec<Bytes>,
        last: Option<(ReplyMemory, Option<RequestPermits>)>,
    ) -> Result<(), ConnectionError> {
        if chunks.is_empty() {
            return Ok(());
        }
        let (clock, chunks) = (&self.broker.clock, std::mem::take(chunks));
        let (memory, kept) = last.unzip();
        let mut unsent = Unsent::of(&chunks);
        let mut pace = ProgressTimeout::begin(clock.now());
        while timeout(&**clock, CHECK, unsent.send(writer))
            .await
            .transpose()?
            .is_none()
        {
            let (now, sent) = (clock.now(), unsent.sent_bytes());
            // Later requests may hold memory until this response is sent.
            let holds_requests = matches!(kept, Some(Some(_))) || !self.responses.is_settled();
            let blocks_others = (memory.as_ref())
                .is_some_and(|memory| memory.blocks_others(&self.broker.fetch_memory))
                || holds_requests && self.broker.request_memory.is_wanted();
            if pace.is_over(now, sent, blocks_others) {
                return Err(ConnectionError::Delivery {
                    length: chunks.iter().map(Bytes::len).sum(),
                    sent,
                    taken: pace.taken(now),
                });
            }
        }
        Ok(())
    }
}

#[test]
fn limits_match_the_manual() {
    sq_util::testing::assert_limit("Requests in flight per connection", MAX_IN_FLIGHT);
    sq_util::testing::assert_limit("Idle connection, seconds", MAX_IDLE.as_secs());
}
