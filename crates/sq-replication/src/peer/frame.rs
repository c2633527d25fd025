//! Framing and keepalives, the same in both directions.
//!
//! ```text
//!   length    4   of the payload; all ones for "the response was too large", without a payload
//!   call id   8   0 for a keepalive; `batch.rs` has the ids with the highest bit
//!   payload   …
//! ```

use std::io::{self, IoSlice};
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::Duration;

use bytes::{BufMut, Bytes};
use sq_sim::{Clock, Instant};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, BufReader};
use tokio::sync::{OwnedSemaphorePermit, mpsc};

use super::{Local, MAX_FRAME_BYTES};

const HEADER_LEN: usize = 12;
const OVERSIZED: u32 = u32::MAX;
const KEEPALIVE_ID: u64 = 0;
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(1);
/// Counted in intervals, not elapsed time, so that a pause of this process closes nothing.
const MAX_SILENT_INTERVALS: i64 = 4;
const READ_BUFFER_BYTES: usize = 64 << 10;
/// The most that is allocated on the strength of a length field alone.
const INITIAL_PAYLOAD_BYTES: usize = 4 << 20;
/// A frame has two buffers or more, and a system call takes 1,024.
const FRAMES_PER_WRITE: usize = 512;
// What is gathered at once must fit one list of ids.
const _: () = assert!(FRAMES_PER_WRITE <= super::batch::MAX_REQUESTS);

/// With more calls than this in flight, a connection lets other tasks add to its next write.
pub(crate) const BUSY_CALLS: usize = 8;
/// The least a request counts against a queue limit, which bounds the number of small ones.
const MIN_COST_BYTES: usize = 1 << 10;

/// A frame waiting to be written.
pub(super) struct Frame {
    header: [u8; HEADER_LEN],
    parts: Vec<Bytes>,
    /// Set when a link delay is configured.
    due: Option<Instant>,
    _permit: Option<OwnedSemaphorePermit>,
}

impl Frame {
    pub(super) fn new(
        local: &Local,
        id: u64,
        parts: Vec<Bytes>,
        permit: Option<OwnedSemaphorePermit>,
    ) -> Self {
        let (len, parts) = match u32::try_from(total_len(&parts)) {
            Ok(len) if len as usize <= MAX_FRAME_BYTES => (len, parts),
            _ => (OVERSIZED, Vec::new()),
        };
        let mut header = [0; HEADER_LEN];
        let mut out = header.as_mut_slice();
        out.put_u32(len);
        out.put_u64(id);
        let due = (!local.link_delay.is_zero()).then(|| local.clock.now() + local.link_delay);
        Self {
            header,
            parts,
            due,
            _permit: permit,
        }
    }
}

pub(super) fn total_len(parts: &[Bytes]) -> usize {
    parts.iter().map(Bytes::len).sum()
}

/// The semaphore permits that a request of `len` bytes takes.
pub(super) fn cost(len: usize) -> u32 {
    u32::try_from(len.max(MIN_COST_BYTES)).unwrap_or(u32::MAX)
}

/// Moves the queued items to `items`, waiting for the first. Returns false once the queue is closed.
///
/// The first item wakes this task ahead of those that are about to queue more. So if `is_busy`, the
/// runnable tasks go first, and again while they add many. No timer is involved, and a lone
/// call goes out at once.
pub(super) async fn gather<T>(
    queue: &mut mpsc::UnboundedReceiver<T>,
    items: &mut Vec<T>,
    is_busy: impl Fn() -> bool,
) -> bool {
    if queue.recv_many(items, FRAMES_PER_WRITE).await == 0 {
        return false;
    }
    let mut expects_more = is_busy();
    while expects_more && items.len() < FRAMES_PER_WRITE {
        sq_sim::rounds::yield_now().await;
        let (before, room) = (items.len(), FRAMES_PER_WRITE - items.len());
        items.extend(std::iter::from_fn(|| queue.try_recv().ok()).take(room));
        expects_more = items.len() > before + BUSY_CALLS;
    }
    true
}

/// Writes frames until the stream fails, gathering queued ones into one system call.
pub(super) async fn write_frames(
    clock: &dyn Clock,
    mut stream: impl AsyncWrite + Unpin,
    mut queue: mpsc::UnboundedReceiver<Frame>,
    is_busy: impl Fn() -> bool,
) -> io::Result<()> {
    let mut frames = Vec::new();
    while gather(&mut queue, &mut frames, &is_busy).await {
        for group in frames.chunk_by(|a, b| a.due == b.due) {
            if let Some(due) = group.first().and_then(|frame| frame.due)
                && due > clock.now()
            {
                clock.sleep(due - clock.now()).await;
            }
            let mut slices = Vec::new();
            for frame in group {
                slices.push(IoSlice::new(&frame.header));
                slices.extend(frame.parts.iter().map(|part| IoSlice::new(part)));
            }
            let mut rest = slices.as_mut_slice();
            while !rest.is_empty() {
                match stream.write_vectored(rest).await? {
                    0 => return Err(io::ErrorKind::WriteZero.into()),
                    written => IoSlice::advance_slices(&mut rest, written),
                }
            }
            // TLS holds back what did not fit in the socket.
            stream.flush().await?;
        }
        frames.clear();
    }
    Ok(())
}

/// Detects a connection that silently drops data.
#[derive(Default)]
pub(super) struct Keepalive {
    silent_intervals: AtomicI64,
}

impl Keepalive {
    /// Sends keepalives, and fails once the reader has waited too long for a byte.
    pub(super) async fn run(
        &self,
        local: &Local,
        out: &mpsc::UnboundedSender<Frame>,
    ) -> io::Result<()> {
        loop {
            local.clock.sleep(KEEPALIVE_INTERVAL).await;
            if self.silent_intervals.fetch_add(1, Ordering::Relaxed) >= MAX_SILENT_INTERVALS {
                return Err(io::ErrorKind::TimedOut.into());
            }
            let _ = out.send(Frame::new(local, KEEPALIVE_ID, Vec::new(), None));
        }
    }

    fn reset(&self) {
        self.silent_intervals.store(0, Ordering::Relaxed);
    }

    /// Silence proves nothing while this side is not reading.
    fn suspend(&self) {
        self.silent_intervals.store(i64::MIN, Ordering::Relaxed);
    }
}

pub(super) struct FrameReader<'a, R> {
    stream: BufReader<R>,
    keepalive: &'a Keepalive,
}

impl<'a, R: AsyncRead + Unpin> FrameReader<'a, R> {
    pub(super) fn new(stream: R, keepalive: &'a Keepalive) -> Self {
        Self {
            stream: BufReader::with_capacity(READ_BUFFER_BYTES, stream),
            keepalive,
        }
    }

    /// Returns the next call id and payload. The payload is `None` if it was too large to send.
    pub(super) async fn next(&mut self) -> io::Result<(u64, Option<Bytes>)> {
        loop {
            self.keepalive.reset();
            let (len, id) = (self.stream.read_u32().await?, self.stream.read_u64().await?);
            let payload = match len {
                OVERSIZED => None,
                _ => Some(self.read_payload(len as usize).await?),
            };
            if id != KEEPALIVE_ID {
                self.keepalive.suspend();
                return Ok((id, payload));
            }
        }
    }

    async fn read_payload(&mut self, len: usize) -> io::Result<Bytes> {
        if len > MAX_FRAME_BYTES {
            let message = format!("frame of {len} bytes exceeds the limit of {MAX_FRAME_BYTES}");
            return Err(io::Error::new(io::ErrorKind::InvalidData, message));
        }
        let mut payload = Vec::with_capacity(len.min(INITIAL_PAYLOAD_BYTES)).limit(len);
        while payload.has_remaining_mut() {
            let arrived = payload.get_ref().len();
            if arrived >= INITIAL_PAYLOAD_BYTES {
                // Doubling would leave as much again in freed buffers, which the allocator keeps for seconds.
                payload.get_mut().reserve_exact(len - arrived);
            }
            if self.stream.read_buf(&mut payload).await? == 0 {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
            self.keepalive.reset();
        }
        Ok(payload.into_inner().into())
    }
}

#[tokio::test(start_paused = true)]
async fn a_busy_connection_gathers_what_runnable_tasks_queue_without_a_timer() {
    for (is_busy, expected) in [(false, 1), (true, 20)] {
        let (sender, mut queue) = mpsc::unbounded_channel();
        let started = sq_sim::SystemClock.now();
        sender.send(0).unwrap();
        let gathering = tokio::spawn(async move {
            let mut items = Vec::new();
            assert!(gather(&mut queue, &mut items, || is_busy).await);
            items
        });
        for item in 1..20 {
            let sender = sender.clone();
            tokio::spawn(async move { sender.send(item) });
        }
        assert_eq!(gathering.await.unwrap(), (0..expected).collect::<Vec<_>>());
        assert_eq!(sq_sim::SystemClock.now(), started);
    }
}

#[tokio::test]
async fn a_large_payload_gets_a_buffer_of_its_own_size() {
    let keepalive = Keepalive::default();
    let mut reader = FrameReader::new(tokio::io::repeat(7), &keepalive);
    for len in [INITIAL_PAYLOAD_BYTES, INITIAL_PAYLOAD_BYTES + 1, 9 << 20] {
        let payload = Vec::from(reader.read_payload(len).await.unwrap());
        assert_eq!((payload.len(), payload.capacity()), (len, len));
    }
}
