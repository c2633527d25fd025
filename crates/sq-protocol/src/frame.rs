//! Frames on a byte stream: a big-endian `i32` length, then that many bytes. Memory is allocated as
//! bytes arrive, never on the declared length alone.

use std::io::{self, IoSlice};
use std::mem::MaybeUninit;
use std::pin::Pin;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, ReadBuf};

use super::response::Encoded;

/// Bytes of the length before each frame.
pub const LENGTH_PREFIX: usize = 4;

/// The buffer grows before a read if it has less free space than this.
const LEAST_ROOM: usize = 4 * 1024;

/// The size of a read into an empty buffer.
const FIRST_READ: usize = 8 * 1024;

/// The most that a buffer grows before a frame's bytes have arrived.
pub const READ_CHUNK: usize = 64 * 1024;

/// The maximum growth of a buffer, as a multiple of the bytes received.
pub const TRUST: usize = 4;

/// Slices handed to one vectored write: `IOV_MAX` on Linux and macOS.
const WRITE_SLICES: usize = 1024;

/// A framing error. The connection must be closed.
#[derive(Debug, thiserror::Error)]
pub enum FrameError {
    /// The announced length is negative.
    #[error("negative frame length {length}{}", hint(*length))]
    Negative {
        /// The declared length.
        length: i32,
    },
    /// The announced length is more than is allowed.
    #[error("frame length {length} exceeds the limit of {max} bytes{}", hint(*length))]
    TooLarge {
        /// The declared length.
        length: i32,
        /// The limit in bytes.
        max: usize,
    },
    /// The peer closed the connection inside a frame or inside its length.
    #[error("the connection was closed {have} bytes into a frame of {want}")]
    Truncated {
        /// Bytes that arrived, the length's own four included.
        have: usize,
        /// Bytes expected, as far as known.
        want: usize,
    },
    /// The connection failed.
    #[error(transparent)]
    Io(#[from] io::Error),
}

/// Names the protocols that are most often spoken to a Kafka port by mistake.
fn hint(length: i32) -> &'static str {
    match length.to_be_bytes() {
        [0x16, 0x03, _, _] => " (a TLS client? this listener uses plain text)",
        [b'G', b'E', b'T', b' '] | [b'P', b'O', b'S', b'T'] | [b'H', b'E', b'A', b'D'] => {
            " (an HTTP client? this is a Kafka port)"
        }
        _ => "",
    }
}

/// Reads the next frame's length and checks it against `max`, so that the caller can reserve memory
/// before [`read_body`]. Returns `None` at a clean end of stream. Cancel safe.
///
/// # Errors
/// [`FrameError`]; the connection is to be closed.
pub async fn read_length<R: AsyncRead + Unpin>(
    reader: &mut R,
    buf: &mut BytesMut,
    max: usize,
) -> Result<Option<usize>, FrameError> {
    loop {
        if let Some(prefix) = buf.first_chunk::<LENGTH_PREFIX>() {
            return checked_length(i32::from_be_bytes(*prefix), max).map(Some);
        }
        if !fill(reader, buf, LENGTH_PREFIX).await? {
            return match buf.len() {
                0 => Ok(None),
                have => Err(FrameError::Truncated {
                    have,
                    want: LENGTH_PREFIX,
                }),
            };
        }
    }
}

/// Reads the frame announced by [`read_length`], without copying it out of `buf`. Cancel safe.
///
/// # Errors
/// [`FrameError::Truncated`] if the peer closes the connection first, or [`FrameError::Io`].
pub async fn read_body<R: AsyncRead + Unpin>(
    reader: &mut R,
    buf: &mut BytesMut,
    length: usize,
) -> Result<Bytes, FrameError> {
    read_part(reader, buf, length, length).await?;
    Ok(take_body(buf, length))
}

/// Reads until `buf` holds the first `part` bytes of a frame of `length` bytes. Cancel safe.
///
/// # Errors
/// As for [`read_body`].
pub async fn read_part<R: AsyncRead + Unpin>(
    reader: &mut R,
    buf: &mut BytesMut,
    length: usize,
    part: usize,
) -> Result<(), FrameError> {
    while buf.len() < LENGTH_PREFIX + part {
        if !fill(reader, buf, LENGTH_PREFIX + part).await? {
            return Err(FrameError::Truncated {
                have: buf.len(),
                want: LENGTH_PREFIX + length,
            });
        }
    }
    Ok(())
}

/// Takes a complete frame from `buf`. A large frame takes the allocation with it, so that the
/// connection does not retain it.
pub fn take_body(buf: &mut BytesMut, length: usize) -> Bytes {
    buf.advance(LENGTH_PREFIX.min(buf.len()));
    let body = buf.split_to(length.min(buf.len())).freeze();
    if length > READ_CHUNK {
        *buf = BytesMut::from(&**buf);
    }
    body
}

/// Reads the next frame, of at most `max` bytes: [`read_length`] and [`read_body`] in one.
///
/// # Errors
/// [`FrameError`]; the connection is to be closed.
pub async fn read_frame<R: AsyncRead + Unpin>(
    reader: &mut R,
    buf: &mut BytesMut,
    max: usize,
) -> Result<Option<Bytes>, FrameError> {
    match read_length(reader, buf, max).await? {
        Some(length) => read_body(reader, buf, length).await.map(Some),
        None => Ok(None),
    }
}

/// Writes a response with vectored I/O.
///
/// # Errors
/// An I/O error. The response may be partly written, so the connection must be closed.
pub async fn write_frame<W: AsyncWrite + Unpin>(
    writer: &mut W,
    response: &Encoded,
) -> io::Result<()> {
    Unsent::of(response.chunks()).send(writer).await
}

/// The unwritten part of a response.
#[derive(Debug)]
pub struct Unsent<'a> {
    rest: &'a [Bytes],
    /// Bytes of the first buffer that are written.
    done: usize,
    sent: usize,
}

impl<'a> Unsent<'a> {
    /// Starts sending `chunks`.
    pub fn of(chunks: &'a [Bytes]) -> Self {
        Self {
            rest: chunks,
            done: 0,
            sent: 0,
        }
    }

    /// Bytes written so far.
    pub fn sent_bytes(&self) -> usize {
        self.sent
    }

    /// Writes the rest. Cancel safe.
    ///
    /// # Errors
    /// As for [`write_frame`].
    pub async fn send<W: AsyncWrite + Unpin>(&mut self, writer: &mut W) -> io::Result<()> {
        while !self.rest.is_empty() {
            let chunks = self.rest.iter().take(WRITE_SLICES);
            let mut slices: Vec<_> = chunks.map(|chunk| IoSlice::new(chunk)).collect();
            if let Some(slice) = slices.first_mut() {
                slice.advance(self.done);
            }
            match writer.write_vectored(&slices).await? {
                0 => return Err(io::ErrorKind::WriteZero.into()),
                written => self.note(written),
            }
        }
        writer.flush().await
    }

    fn note(&mut self, written: usize) {
        self.sent += written;
        self.done += written;
        while let Some((first, tail)) = self.rest.split_first()
            && self.done >= first.len()
        {
            self.done -= first.len();
            self.rest = tail;
        }
    }
}

fn checked_length(length: i32, max: usize) -> Result<usize, FrameError> {
    match usize::try_from(length) {
        Err(_) => Err(FrameError::Negative { length }),
        Ok(n) if n > max => Err(FrameError::TooLarge { length, max }),
        Ok(n) => Ok(n),
    }
}

/// Reads once towards `want` bytes in `buf`; false at the end of the stream.
///
/// The buffer grows by up to [`READ_CHUNK`], or by up to [`TRUST`] times what has arrived: a peer that only
/// announces a large frame gets no memory for it.
async fn fill<R: AsyncRead + Unpin>(
    reader: &mut R,
    buf: &mut BytesMut,
    want: usize,
) -> io::Result<bool> {
    if buf.is_empty() {
        return read_first(reader, buf).await;
    }
    let missing = want.saturating_sub(buf.len());
    // A larger frame gets a buffer of its own size. The next length shows that the client pipelines.
    let most = if want > FIRST_READ {
        missing + LENGTH_PREFIX
    } else {
        READ_CHUNK
    };
    if buf.capacity() - buf.len() < most.min(LEAST_ROOM) {
        buf.reserve(most.min((buf.len() * TRUST).max(READ_CHUNK)));
    }
    Ok(reader.read_buf(&mut buf.limit(most)).await? > 0)
}

/// Reads through the stack, so that an idle connection holds no buffer and a small frame pins little.
async fn read_first<R: AsyncRead + Unpin>(reader: &mut R, buf: &mut BytesMut) -> io::Result<bool> {
    std::future::poll_fn(|context| {
        let mut room = [const { MaybeUninit::uninit() }; FIRST_READ];
        let mut read = ReadBuf::uninit(&mut room);
        let polled = Pin::new(&mut *reader).poll_read(context, &mut read);
        *buf = BytesMut::from(read.filled());
        polled.map_ok(|()| !buf.is_empty())
    })
    .await
}
