//! Incoming connections.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use sq_meta::BrokerId;
use sq_sim::task::{Restarts, boxed, job, timeout};
use sq_sim::{Instant, Listener, Stream};
use tokio::sync::{Semaphore, mpsc};

use super::frame::{self, Frame, FrameReader, Keepalive};
use super::handshake::{self, Hello};
use super::{
    Answer, Endpoint, Handler, MAX_QUEUED_BYTES, PeerError, Process, Recipient, Ticket, UNASSIGNED,
    batch,
};

/// The maximum number of connections that have not yet authenticated.
pub(super) const MAX_HANDSHAKES: usize = 256;
pub(super) const ACCEPT_BACKOFF: Duration = Duration::from_millis(100);
const WARNING_INTERVAL: Duration = Duration::from_mins(1);

impl Endpoint {
    /// Serves connections until shutdown.
    pub(crate) fn listen(self: &Arc<Self>, mut listener: Box<dyn Listener>) {
        let (this, mut restarts) = (
            Arc::clone(self),
            Restarts::new(&self.local.clock, "peer_listener"),
        );
        self.spawn(boxed(async move {
            while restarts
                .run(boxed(this.accept_all(&mut *listener)))
                .await
                .is_none()
            {}
        }));
    }

    async fn accept_all(self: &Arc<Self>, listener: &mut dyn Listener) {
        let handshakes = Arc::new(Semaphore::new(MAX_HANDSHAKES));
        let last_warning = Arc::new(Mutex::new(None));
        while let Ok(permit) = Arc::clone(&handshakes).acquire_owned().await {
            let (mut stream, remote) = match listener.accept().await {
                Ok(accepted) => accepted,
                Err(error) => {
                    self.warn(&last_warning, None, &error);
                    self.local.clock.sleep(ACCEPT_BACKOFF).await;
                    continue;
                }
            };
            let (this, last_warning) = (Arc::clone(self), Arc::clone(&last_warning));
            self.spawn(job(&*self.local.clock, "peer_connection", async move {
                let accepting = handshake::accept(&this.local, &mut stream);
                let hello = timeout(&*this.local.clock, handshake::TIMEOUT, accepting).await;
                drop(permit);
                if let Some(Ok(Some((hello, _)))) = &hello
                    && hello.from != UNASSIGNED.0
                    && let Err(error) = this.refuse_older(&hello.address, hello.claim()).await
                {
                    return this.warn(&last_warning, Some(remote), &error);
                }
                match hello {
                    Some(Ok(Some((hello, process)))) => this.start_serving(stream, hello, process),
                    None | Some(Ok(None) | Err(PeerError::Unreachable(_))) => {}
                    // A seed is first asked whether it is a client listener.
                    Some(Err(error)) if error == handshake::other_protocol() => {}
                    Some(Err(error)) => this.warn(&last_warning, Some(remote), &error),
                }
            }));
        }
    }

    /// Hands the connection to a task of its plane.
    fn start_serving(
        self: &Arc<Self>,
        stream: Box<dyn Stream>,
        hello: Hello,
        process: Arc<Process>,
    ) {
        let (this, is_data) = (Arc::clone(self), hello.is_data);
        let serving = job(&*self.local.clock, "peer_connection", async move {
            let serving = this.serve(stream, &hello);
            let serving = process.replaced.run_until_cancelled(serving);
            let ended = serving.await;
            tracing::debug!(broker = hello.from, ?ended, "peer connection closed");
        });
        self.spawn_in(is_data, serving);
    }

    fn warn(
        &self,
        last: &Mutex<Option<Instant>>,
        remote: Option<SocketAddr>,
        error: &dyn std::error::Error,
    ) {
        let (now, mut last) = (self.local.clock.now(), last.lock());
        if last.is_none_or(|last| now - last >= WARNING_INTERVAL) {
            *last = Some(now);
            let remote = remote.map(tracing::field::display);
            tracing::warn!(remote, %error, "did not accept a peer connection");
        }
    }

    async fn serve(&self, stream: Box<dyn Stream>, hello: &Hello) -> io::Result<()> {
        let from = BrokerId(hello.from);
        let mut address = (from != UNASSIGNED).then_some(&hello.address);
        let (reader, writer) = tokio::io::split(stream);
        let (out, frames) = mpsc::unbounded_channel();
        let keepalive = Keepalive::default();
        let local = Arc::new(self.local.clone());
        // Each running call holds a reference.
        let is_busy = || Arc::strong_count(&local) > frame::BUSY_CALLS;
        let (recipient, answers) = mpsc::unbounded_channel::<(u64, Answer)>();
        let recipient: Arc<dyn Recipient> = Arc::new(recipient);
        let receive = async {
            let capacity = Arc::new(Semaphore::new(MAX_QUEUED_BYTES));
            let mut reader = FrameReader::new(reader, &keepalive);
            loop {
                let (id, request) = reader.next().await?;
                let request = request.ok_or(io::ErrorKind::InvalidData)?;
                // A broker that moved must be reachable before its new address can be committed.
                // An old copy of it hangs up after the handshake, and must not take its place.
                if let Some(address) = address.take() {
                    self.set_address(from, address);
                }
                if hello.is_data && id >= batch::BATCH {
                    self.start_batch(from, id - batch::BATCH, &request, &capacity, &recipient)
                        .await?;
                    continue;
                }
                let permit = Arc::clone(&capacity)
                    .acquire_many_owned(frame::cost(request.len()))
                    .await;
                let handler = self.wait_for_handler(hello.is_data).await;
                let response = handler
                    .ok_or(io::ErrorKind::NotConnected)?
                    .handle(from, request);
                let (out, local) = (out.clone(), Arc::clone(&local));
                sq_sim::task::spawn(async move {
                    let _ = out.send(Frame::new(&local, id, response.await, permit.ok()));
                });
            }
        };
        tokio::select! {
            biased;
            ended = keepalive.run(&self.local, &out) => ended,
            ended = self.acknowledge(answers, &recipient, &out) => ended,
            ended = frame::write_frames(&*self.local.clock, writer, frames, is_busy) => ended,
            ended = receive => ended,
        }
    }

    async fn start_batch(
        &self,
        from: BrokerId,
        first_id: u64,
        payload: &Bytes,
        capacity: &Arc<Semaphore>,
        recipient: &Arc<dyn Recipient>,
    ) -> io::Result<()> {
        let requests = batch::decode(payload)?;
        let cost = |request: &Bytes| frame::cost(request.len());
        let room = Arc::clone(capacity).acquire_many_owned(requests.iter().map(cost).sum());
        let mut room = room.await.map_err(io::Error::other)?;
        self.wait_for_handler(true).await;
        let handler = self.batch_handler.lock().clone();
        let handler = handler.ok_or(io::ErrorKind::NotConnected)?;
        for (id, request) in (first_id..).zip(requests) {
            let mut ticket = Ticket::new(self.local.id, Some(Arc::clone(recipient)), id);
            ticket.permit = room.split(cost(&request) as usize);
            let must_copy = batch::must_copy(&request, payload);
            handler.handle(from, request, must_copy, ticket);
        }
        Ok(())
    }

    /// Sends the answers to batched requests. One that gets no response ends the connection.
    async fn acknowledge(
        &self,
        mut answers: mpsc::UnboundedReceiver<(u64, Answer)>,
        recipient: &Arc<dyn Recipient>,
        out: &mpsc::UnboundedSender<Frame>,
    ) -> io::Result<()> {
        let send = |id, payload| drop(out.send(Frame::new(&self.local, id, vec![payload], None)));
        // Each running request holds a reference.
        let is_busy = || Arc::strong_count(recipient) > frame::BUSY_CALLS;
        let mut gathered = Vec::new();
        while frame::gather(&mut answers, &mut gathered, is_busy).await {
            let (mut queued, mut done) = (Vec::new(), Vec::new());
            for (id, answer) in gathered.drain(..) {
                match answer {
                    Answer::Queued => queued.push(id),
                    Answer::Final(Ok(response)) if response.is_empty() => done.push(id),
                    Answer::Final(response) => send(id, response.map_err(io::Error::other)?),
                }
            }
            for (kind, ids) in [(batch::QUEUED, queued), (batch::DONE, done)] {
                if !ids.is_empty() {
                    send(kind, batch::encode_ids(ids));
                }
            }
        }
        Ok(())
    }

    async fn wait_for_handler(&self, is_data: bool) -> Option<Arc<dyn Handler>> {
        let mut slot = self.handler(is_data).subscribe();
        slot.wait_for(Option::is_some).await.ok()?.clone()
    }
}
