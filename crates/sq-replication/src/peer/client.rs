//! Outgoing calls.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;
use sq_meta::BrokerId;
use sq_sim::task::{isolate, job, timeout};
use sq_sim::{Network, Resolver, Stream};
use tokio::sync::{Semaphore, mpsc};

use super::frame::{self, Frame, FrameReader, Keepalive};
use super::{
    Channel, Claim, Endpoint, Lane, MAX_FRAME_BYTES, MAX_QUEUED_BYTES, PeerError, Process, Ticket,
    UNASSIGNED, batch, handshake,
};

/// A stream after the handshake, and what the server answered.
type Dialed = (Box<dyn Stream>, handshake::Reply);
/// The calls that were sent and await their responses, by id.
type Pending = BTreeMap<u64, Ticket>;

/// Tells apart the causes that [`PeerError`] joins.
pub(super) enum DialError {
    /// Nothing listens at this address.
    Nobody(String),
    Unresolved(String),
    Other(PeerError),
}

impl From<DialError> for PeerError {
    fn from(error: DialError) -> Self {
        match error {
            DialError::Nobody(address) => Self::Refused(address),
            DialError::Unresolved(reason) => Self::Unreachable(reason),
            DialError::Other(error) => error,
        }
    }
}

/// The queue to one peer on one channel.
pub(super) struct Link {
    queue: mpsc::UnboundedSender<Call>,
    capacity: Arc<Semaphore>,
}

struct Call {
    request: Request,
    ticket: Ticket,
}

enum Request {
    Plain(Vec<Bytes>),
    /// Shares a frame with its neighbors in the queue.
    Batched(Bytes),
}

impl Link {
    fn enqueue(&self, request: Request, mut ticket: Ticket) {
        let bytes = match &request {
            Request::Plain(parts) => frame::total_len(parts),
            Request::Batched(request) => request.len(),
        };
        match Arc::clone(&self.capacity).try_acquire_many_owned(frame::cost(bytes)) {
            Ok(permit) => ticket.permit = Some(permit),
            Err(_) => return ticket.finish(Err(PeerError::Busy)),
        }
        let _ = self.queue.send(Call { request, ticket });
    }
}

impl Endpoint {
    /// Enqueues a request. It is sent even if the returned future is dropped.
    pub(crate) fn call(
        self: &Arc<Self>,
        to: BrokerId,
        channel: Channel,
        request: Vec<Bytes>,
    ) -> impl Future<Output = Result<Bytes, PeerError>> + Send + use<> {
        let (ticket, response) = Ticket::awaited(to);
        self.send_plain(channel, request, ticket);
        response
    }

    /// Enqueues a request on another broker's append lane.
    pub(crate) fn send_append(self: &Arc<Self>, request: Bytes, ticket: Ticket) {
        let channel = Channel::Data(Lane::Append);
        if request.len() + batch::OVERHEAD_BYTES <= MAX_FRAME_BYTES {
            self.enqueue(channel, Request::Batched(request), ticket);
        } else {
            self.send_plain(channel, vec![request], ticket);
        }
    }

    /// Enqueues a request that has a frame to itself.
    pub(crate) fn send_plain(
        self: &Arc<Self>,
        channel: Channel,
        request: Vec<Bytes>,
        mut ticket: Ticket,
    ) {
        if self.stop.is_cancelled() {
            ticket.finish(Err(PeerError::ShutDown));
        } else if frame::total_len(&request) > MAX_FRAME_BYTES {
            ticket.finish(Err(PeerError::TooLarge));
        } else if ticket.to == self.local.id && ticket.to != UNASSIGNED {
            self.call_self(channel, &request, ticket);
        } else {
            self.enqueue(channel, Request::Plain(request), ticket);
        }
    }

    fn call_self(&self, channel: Channel, request: &[Bytes], mut ticket: Ticket) {
        let Some(handler) = self.handler(channel.is_data()).borrow().clone() else {
            let error = PeerError::Unreachable("the broker is starting".to_owned());
            return ticket.finish(Err(error));
        };
        let response = handler.handle(self.local.id, concat(request));
        let answering = async move { ticket.finish(Ok(concat(&response.await))) };
        let spawn = || sq_sim::task::spawn(answering);
        self.runtimes.enter(channel.is_data(), spawn);
    }

    fn enqueue(self: &Arc<Self>, channel: Channel, request: Request, ticket: Ticket) {
        let to = ticket.to;
        if let Some(link) = self.links.read().get(&(to, channel)) {
            return link.enqueue(request, ticket);
        }
        let mut links = self.links.write();
        let link = links.entry((to, channel)).or_insert_with(|| {
            let (queue, calls) = mpsc::unbounded_channel();
            let link = Arc::clone(self).run_link(to, channel, calls);
            self.spawn_in(
                channel.is_data(),
                job(&*self.local.clock, "peer_link", link),
            );
            Link {
                queue,
                capacity: Arc::new(Semaphore::new(MAX_QUEUED_BYTES)),
            }
        });
        link.enqueue(request, ticket);
    }

    /// Connects on demand. A failure fails every call queued so far, so none overtakes a lost one.
    async fn run_link(
        self: Arc<Self>,
        to: BrokerId,
        channel: Channel,
        mut calls: mpsc::UnboundedReceiver<Call>,
    ) {
        while let Some(first) = calls.recv().await {
            let connection = isolate(async {
                match self.connect(to, channel).await {
                    Ok((stream, process)) => {
                        self.broken_links.lock().remove(&to);
                        let ended = self.exchange(stream, &process, first, &mut calls).await;
                        let now = self.local.clock.now();
                        self.broken_links.lock().insert(to, now);
                        ended
                    }
                    Err(error) => (error, vec![first.ticket]),
                }
            });
            let panicked = || {
                (
                    PeerError::Disconnected("its task panicked".to_owned()),
                    Vec::new(),
                )
            };
            let (error, mut failed) = connection.await.unwrap_or_else(panicked);
            tracing::debug!(broker = %to, ?channel, %error, "peer link failed");
            failed.extend(std::iter::from_fn(|| calls.try_recv().ok()).map(|call| call.ticket));
            for mut ticket in failed {
                ticket.finish(Err(error.clone()));
            }
        }
    }

    async fn connect(
        &self,
        to: BrokerId,
        channel: Channel,
    ) -> Result<(Box<dyn Stream>, Arc<Process>), PeerError> {
        let address = self.addresses.lock().get(&to).cloned();
        let address = address
            .ok_or_else(|| PeerError::Unreachable(format!("broker {to} has no known address")))?;
        if let Some(gate) = &self.local.gate {
            gate.admit(Claim::empty(to)).map_err(PeerError::Refused)?;
        }
        let dialing = self.dial(&*self.local.network, &address, to, channel.is_data());
        let (stream, reply) = dialing.await?;
        if let Some(refusal) = reply.refusal {
            return Err(PeerError::Refused(refusal.message));
        }
        self.refuse_older(&address, reply.claim).await?;
        // Not `Refused`, which would count the process that is connected as dead.
        let process = self.local.connect(to, reply.claim);
        Ok((stream, process.map_err(PeerError::Unreachable)?))
    }

    /// Opens a connection and closes it. It also fails if only the last known address of a name
    /// works, because a restarted broker would not have that.
    pub(crate) async fn check_connection(&self, to: BrokerId) -> Result<(), String> {
        let address = self.addresses.lock().get(&to).cloned();
        if let Some((resolver, address)) = self.local.network.resolver().zip(address) {
            let prepared = resolver.prepare(&address, handshake::TIMEOUT).await;
            let failure = prepared.err().map(|error| error.to_string());
            if let Some(cause) = resolver.failure(&address).or(failure) {
                return Err(format!("{}: {cause}", address.escape_debug()));
            }
        }
        let connected = self.connect(to, Channel::Heartbeat).await;
        connected.map(drop).map_err(|error| error.to_string())
    }

    pub(super) async fn dial(
        &self,
        network: &dyn Network,
        address: &str,
        to: BrokerId,
        is_data: bool,
    ) -> Result<Dialed, DialError> {
        let (key, fallbacks) = self.local.keys();
        let dial = |key| self.dial_with(key, network, address, to, is_data);
        let mut outcome = dial(key).await;
        for key in fallbacks {
            if !matches!(&outcome, Err(DialError::Other(error)) if *error == handshake::wrong_secret())
            {
                break;
            }
            outcome = dial(key).await;
        }
        outcome
    }

    async fn dial_with(
        &self,
        key: &[u8],
        network: &dyn Network,
        address: &str,
        to: BrokerId,
        is_data: bool,
    ) -> Result<Dialed, DialError> {
        let shown = address.escape_debug().to_string();
        let connecting = async {
            let connected = network.connect(address).await;
            let mut stream = connected.map_err(|error| match error.kind() {
                io::ErrorKind::ConnectionRefused => DialError::Nobody(shown.clone()),
                io::ErrorKind::Unsupported => {
                    DialError::Other(PeerError::Handshake(error.to_string()))
                }
                _ if Resolver::is_unknown_host(&error) => {
                    DialError::Unresolved(format!("{shown}: {error}"))
                }
                _ => DialError::Other(PeerError::Unreachable(format!("{shown}: {error}"))),
            })?;
            let reply = handshake::initiate(&self.local, key, &mut stream, to, is_data).await;
            Ok((stream, reply.map_err(DialError::Other)?))
        };
        let connected = timeout(&*self.local.clock, handshake::TIMEOUT, connecting).await;
        let timed_out = || PeerError::Unreachable(format!("{shown}: timed out"));
        connected.unwrap_or_else(|| Err(DialError::Other(timed_out())))
    }

    /// Uses a connection until it breaks. Returns the error and the unanswered calls.
    async fn exchange(
        &self,
        stream: Box<dyn Stream>,
        process: &Process,
        first: Call,
        calls: &mut mpsc::UnboundedReceiver<Call>,
    ) -> (PeerError, Vec<Ticket>) {
        let (reader, writer) = tokio::io::split(stream);
        let (out, frames) = mpsc::unbounded_channel();
        let keepalive = Keepalive::default();
        let pending = Mutex::new(Pending::new());
        // Outside of `send`, so that a broken connection reports its error to these calls too.
        let mut gathered = vec![first];
        let send = async {
            let mut next_id = 1;
            loop {
                let frames = to_frames(&mut gathered, &mut next_id, &mut pending.lock());
                for (id, parts) in frames {
                    let _ = out.send(Frame::new(&self.local, id, parts, None));
                }
                // Judged now, so that a wide request is gathered even if the last one has been answered.
                let in_flight = pending.lock().len();
                let is_busy = || in_flight > frame::BUSY_CALLS;
                if !frame::gather(calls, &mut gathered, is_busy).await {
                    return;
                }
            }
        };
        let receive = async {
            let mut reader = FrameReader::new(reader, &keepalive);
            loop {
                let (id, response) = reader.next().await?;
                deliver(&mut pending.lock(), id, response)?;
            }
        };
        let ended: io::Result<()> = tokio::select! {
            biased;
            () = send => Ok(()),
            ended = frame::write_frames(&*self.local.clock, writer, frames, || false) => ended,
            ended = receive => ended,
            ended = keepalive.run(&self.local, &out) => ended,
            () = process.replaced.cancelled() => Err(io::Error::other("the broker was restarted")),
        };
        let error = ended.err().map_or(PeerError::ShutDown, |e| {
            PeerError::Disconnected(e.to_string())
        });
        let unanswered = std::mem::take(&mut *pending.lock());
        let unsent = gathered.into_iter().map(|call| call.ticket);
        (error, unanswered.into_values().chain(unsent).collect())
    }
}

/// Numbers the calls, and returns the id and payload of each frame.
fn to_frames(
    calls: &mut Vec<Call>,
    next_id: &mut u64,
    pending: &mut Pending,
) -> Vec<(u64, Vec<Bytes>)> {
    let (mut frames, mut batch) = (Vec::new(), batch::Builder::default());
    for Call { request, ticket } in calls.drain(..) {
        if !matches!(&request, Request::Batched(request) if batch.has_room(request.len())) {
            frames.extend(batch.take(*next_id));
        }
        match request {
            Request::Plain(parts) => frames.push((*next_id, parts)),
            Request::Batched(request) => batch.push(request),
        }
        pending.insert(*next_id, ticket);
        *next_id += 1;
    }
    frames.extend(batch.take(*next_id));
    frames
}

/// Passes a frame from the server to the calls that it answers.
fn deliver(pending: &mut Pending, id: u64, payload: Option<Bytes>) -> io::Result<()> {
    let unknown = io::ErrorKind::InvalidData;
    match (id, payload) {
        (batch::DONE, Some(list)) => {
            for id in batch::decode_ids(&list)?.into_iter().flatten() {
                pending.remove(&id).ok_or(unknown)?.finish(Ok(Bytes::new()));
            }
        }
        (batch::QUEUED, Some(list)) => {
            for run in batch::decode_ids(&list)? {
                pending
                    .range(run)
                    .for_each(|(_, ticket)| ticket.report_queued());
            }
        }
        (id, response) => {
            let response = response.ok_or(PeerError::TooLarge);
            pending.remove(&id).ok_or(unknown)?.finish(response);
        }
    }
    Ok(())
}

fn concat(parts: &[Bytes]) -> Bytes {
    match parts {
        [only] => only.clone(),
        _ => parts.concat().into(),
    }
}
