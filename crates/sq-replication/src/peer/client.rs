//! Outgoing calls.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;
use sq_meta::BrokerId;
use sq_sim::task::{isolate, job, timeout};
use sq_sim::{Network, Stream};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, oneshot};

use super::frame::{self, Frame, FrameReader, Keepalive};
use super::{
    Channel, Claim, Endpoint, MAX_FRAME_BYTES, MAX_QUEUED_BYTES, PeerError, Process, UNASSIGNED,
    handshake,
};

/// A stream after the handshake, and what the server answered.
type Dialed = (Box<dyn Stream>, handshake::Reply);
type Reply = oneshot::Sender<Result<Bytes, PeerError>>;

/// The queue to one peer on one channel.
pub(super) struct Link {
    queue: mpsc::UnboundedSender<Call>,
    capacity: Arc<Semaphore>,
}

struct Call {
    request: Vec<Bytes>,
    reply: Reply,
    /// Held until the response arrives.
    _permit: OwnedSemaphorePermit,
}

impl Endpoint {
    /// Enqueues a request. It is sent even if the returned future is dropped.
    pub(crate) fn call(
        self: &Arc<Self>,
        to: BrokerId,
        channel: Channel,
        request: Vec<Bytes>,
    ) -> impl Future<Output = Result<Bytes, PeerError>> + Send + use<> {
        let (reply, response) = oneshot::channel();
        let queued = if self.stop.is_cancelled() {
            Err(PeerError::ShutDown)
        } else if frame::total_len(&request) > MAX_FRAME_BYTES {
            Err(PeerError::TooLarge)
        } else if to == self.local.id && to != UNASSIGNED {
            self.call_self(channel, &request, reply)
        } else {
            self.enqueue(to, channel, request, reply)
        };
        async move {
            queued?;
            response.await.unwrap_or(Err(PeerError::ShutDown))
        }
    }

    fn call_self(
        &self,
        channel: Channel,
        request: &[Bytes],
        reply: Reply,
    ) -> Result<(), PeerError> {
        let handler = self.handler(channel.is_data()).borrow().clone();
        let handler =
            handler.ok_or_else(|| PeerError::Unreachable("the broker is starting".to_owned()))?;
        let response = handler.handle(self.local.id, concat(request));
        sq_sim::task::spawn(async move {
            let _ = reply.send(Ok(concat(&response.await)));
        });
        Ok(())
    }

    fn enqueue(
        self: &Arc<Self>,
        to: BrokerId,
        channel: Channel,
        request: Vec<Bytes>,
        reply: Reply,
    ) -> Result<(), PeerError> {
        let mut links = self.links.lock();
        let link = links.entry((to, channel)).or_insert_with(|| {
            let (queue, calls) = mpsc::unbounded_channel();
            let link = Arc::clone(self).run_link(to, channel, calls);
            self.spawn(job(&*self.local.clock, "peer_link", link));
            Link {
                queue,
                capacity: Arc::new(Semaphore::new(MAX_QUEUED_BYTES)),
            }
        });
        let cost = frame::cost(frame::total_len(&request));
        let permit = Arc::clone(&link.capacity).try_acquire_many_owned(cost);
        let call = Call {
            request,
            reply,
            _permit: permit.map_err(|_| PeerError::Busy)?,
        };
        link.queue.send(call).map_err(|_| PeerError::ShutDown)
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
                        self.exchange(stream, &process, first, &mut calls).await
                    }
                    Err(error) => (error, vec![first]),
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
            failed.extend(std::iter::from_fn(|| calls.try_recv().ok()));
            for call in failed {
                let _ = call.reply.send(Err(error.clone()));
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
        if !reply.refusal.is_empty() {
            return Err(PeerError::Refused(reply.refusal));
        }
        // Not `Refused`, which would count the process that is connected as dead.
        let process = self.local.connect(to, reply.claim);
        Ok((stream, process.map_err(PeerError::Unreachable)?))
    }

    pub(super) async fn dial(
        &self,
        network: &dyn Network,
        address: &str,
        to: BrokerId,
        is_data: bool,
    ) -> Result<Dialed, PeerError> {
        let (key, fallback) = self.local.keys();
        let dial = |key| self.dial_with(key, network, address, to, is_data);
        match (dial(key).await, fallback) {
            (Err(error), Some(key)) if error == handshake::wrong_secret() => dial(key).await,
            (outcome, _) => outcome,
        }
    }

    async fn dial_with(
        &self,
        key: &[u8],
        network: &dyn Network,
        address: &str,
        to: BrokerId,
        is_data: bool,
    ) -> Result<Dialed, PeerError> {
        let shown = address.escape_debug().to_string();
        let connecting = async {
            let connected = network.connect(address).await;
            let mut stream = connected.map_err(|error| match error.kind() {
                io::ErrorKind::ConnectionRefused => PeerError::Refused(shown.clone()),
                io::ErrorKind::Unsupported => PeerError::Handshake(error.to_string()),
                _ => PeerError::Unreachable(format!("{shown}: {error}")),
            })?;
            let reply = handshake::initiate(&self.local, key, &mut stream, to, is_data).await?;
            Ok((stream, reply))
        };
        let connected = timeout(&*self.local.clock, handshake::TIMEOUT, connecting).await;
        connected.unwrap_or_else(|| Err(PeerError::Unreachable(format!("{shown}: timed out"))))
    }

    /// Uses a connection until it breaks. Returns the error and the unanswered calls.
    async fn exchange(
        &self,
        stream: Box<dyn Stream>,
        process: &Process,
        first: Call,
        calls: &mut mpsc::UnboundedReceiver<Call>,
    ) -> (PeerError, Vec<Call>) {
        let (reader, writer) = tokio::io::split(stream);
        let (out, frames) = mpsc::unbounded_channel();
        let keepalive = Keepalive::default();
        let pending = Mutex::new(BTreeMap::<u64, Call>::new());
        // Outside of `send`, so that a broken connection reports its error to these calls too.
        let mut gathered = vec![first];
        let send = async {
            let (mut id, is_busy) = (0, || pending.lock().len() > frame::BUSY_CALLS);
            loop {
                for mut call in gathered.drain(..) {
                    id += 1;
                    let request = std::mem::take(&mut call.request);
                    pending.lock().insert(id, call);
                    let _ = out.send(Frame::new(&self.local, id, request, None));
                }
                if !frame::gather(calls, &mut gathered, is_busy).await {
                    return;
                }
            }
        };
        let receive = async {
            let mut reader = FrameReader::new(reader, &keepalive);
            loop {
                let (id, response) = reader.next().await?;
                let call = pending
                    .lock()
                    .remove(&id)
                    .ok_or(io::ErrorKind::InvalidData)?;
                let _ = call.reply.send(response.ok_or(PeerError::TooLarge));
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
        (error, unanswered.into_values().chain(gathered).collect())
    }
}

fn concat(parts: &[Bytes]) -> Bytes {
    match parts {
        [only] => only.clone(),
        _ => parts.concat().into(),
    }
}
