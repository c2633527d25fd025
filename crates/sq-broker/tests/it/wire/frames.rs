//! Framing under partial reads and writes.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::task::{Context, Poll};

use bytes::{Bytes, BytesMut};
use kafka_protocol::messages::TopicName;
use proptest::prelude::{ProptestConfig, any, proptest};
use sq_protocol::frame::{read_body, read_length};
use sq_protocol::table::ApiId;
use sq_protocol::{
    FetchResponse, FetchedPartition, FetchedTopic, FrameError, read_frame, write_frame,
};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use crate::alloc::measure;
use crate::wire::encode;

/// A stream that reads or writes at most `step` bytes at a time.
struct Trickle {
    bytes: Vec<u8>,
    at: usize,
    step: usize,
}

impl Trickle {
    fn of(bytes: Vec<u8>, step: usize) -> Self {
        Self { bytes, at: 0, step }
    }
}

impl AsyncRead for Trickle {
    fn poll_read(
        self: Pin<&mut Self>,
        _: &mut Context<'_>,
        out: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        let end = this
            .bytes
            .len()
            .min(this.at + this.step.min(out.remaining()));
        out.put_slice(&this.bytes[this.at..end]);
        this.at = end;
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for Trickle {
    fn poll_write(
        self: Pin<&mut Self>,
        _: &mut Context<'_>,
        data: &[u8],
    ) -> Poll<io::Result<usize>> {
        let this = self.get_mut();
        let taken = data.len().min(this.step);
        this.bytes.extend_from_slice(&data[..taken]);
        Poll::Ready(Ok(taken))
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let all: Vec<u8> = slices
            .iter()
            .flat_map(|slice| slice.iter().copied())
            .collect();
        self.poll_write(context, &all)
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }
}

/// Frames until the stream ends or fails.
fn read_all(bytes: Vec<u8>, step: usize, max: usize) -> (Vec<Bytes>, Option<FrameError>) {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .build()
        .unwrap();
    runtime.block_on(async {
        let mut stream = Trickle::of(bytes, step);
        let (mut buf, mut frames) = (BytesMut::new(), Vec::new());
        loop {
            match read_frame(&mut stream, &mut buf, max).await {
                Ok(Some(frame)) => frames.push(frame),
                Ok(None) => return (frames, None),
                Err(error) => return (frames, Some(error)),
            }
        }
    })
}

fn framed(frames: &[Vec<u8>]) -> Vec<u8> {
    let one = |frame: &Vec<u8>| [&(frame.len() as u32).to_be_bytes()[..], frame].concat();
    frames.iter().flat_map(one).collect()
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(sq_sim::test_scale(32, 256)))]

    #[test]
    fn frames_round_trip_at_any_read_size(
        frames in proptest::collection::vec(proptest::collection::vec(any::<u8>(), 0..300), 0..6),
        step in 1_usize..500,
        cut in any::<u16>(),
    ) {
        let bytes = framed(&frames);
        let (read, error) = read_all(bytes.clone(), step, 300);
        assert!(error.is_none());
        assert_eq!(read, frames);

        let cut = usize::from(cut) % (bytes.len() + 1);
        let (read, error) = read_all(bytes[..cut].to_vec(), step, 300);
        assert_eq!(read, frames[..read.len()]);
        let whole = framed(&frames[..read.len()]).len();
        match error {
            None => assert_eq!(whole, cut),
            Some(FrameError::Truncated { have, .. }) => assert_eq!(whole + have, cut),
            Some(other) => panic!("{other}"),
        }
    }

    #[test]
    fn a_response_is_written_in_full_despite_short_writes(
        records in proptest::collection::vec(proptest::collection::vec(any::<u8>(), 0..50), 0..100),
        step in 1_usize..200,
    ) {
        let partitions = records.chunks(3).map(|records| FetchedPartition {
            records: records.iter().cloned().map(Bytes::from).collect(),
            ..FetchedPartition::default()
        });
        let topic = FetchedTopic {
            name: TopicName("orders".into()),
            partitions: partitions.collect(),
            ..FetchedTopic::default()
        };
        let response = FetchResponse { topics: vec![topic], ..FetchResponse::default() };
        let encoded = encode(ApiId::Fetch, 11, response);
        let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
        let mut stream = Trickle::of(Vec::new(), step);
        runtime.block_on(write_frame(&mut stream, &encoded)).unwrap();
        assert_eq!(stream.bytes, encoded.chunks().concat());
    }
}

#[test]
fn a_zero_length_write_is_an_error() {
    let encoded = encode(ApiId::Fetch, 11, FetchResponse::default());
    let runtime = tokio::runtime::Builder::new_current_thread()
        .build()
        .unwrap();
    let error = runtime.block_on(write_frame(&mut Trickle::of(Vec::new(), 0), &encoded));
    assert_eq!(error.unwrap_err().kind(), io::ErrorKind::WriteZero);
}

#[test]
fn invalid_frame_lengths_get_descriptive_errors() {
    for (length, message) in [
        (-1, "negative frame length -1"),
        (i32::MIN, "negative frame length -2147483648"),
        (1001, "frame length 1001 exceeds the limit of 1000 bytes"),
        (
            i32::MAX,
            "frame length 2147483647 exceeds the limit of 1000 bytes",
        ),
    ] {
        let (frames, error) = read_all(length.to_be_bytes().to_vec(), 9, 1000);
        assert!(frames.is_empty());
        assert_eq!(error.unwrap().to_string(), message);
    }
    for (begin, word) in [
        (&b"GET / HTTP/1.1"[..], "HTTP"),
        (b"\x16\x03\x01\x02\x00\x01", "TLS"),
    ] {
        let error = read_all(begin.to_vec(), 99, 1000).1.unwrap();
        assert!(matches!(error, FrameError::TooLarge { .. }));
        assert!(error.to_string().contains(word), "{error}");
    }
    let (frames, error) = read_all(framed(&[vec![7; 1000]]), 99, 1000);
    assert!(error.is_none());
    assert_eq!(frames, [vec![7; 1000]]);
}

/// A connection that announces a frame of 100 MB and then goes silent must not hold 100 MB.
#[test]
fn an_announced_frame_gets_memory_only_as_it_arrives() {
    const ANNOUNCED: usize = 100 << 20;
    for arrived in [0, 10, 1000, 100_000, 1_000_000] {
        let mut bytes = (ANNOUNCED as u32).to_be_bytes().to_vec();
        bytes.resize(4 + arrived, 1);
        let ((_, error), asked) = measure(|| read_all(bytes, 10_000, ANNOUNCED));
        assert!(matches!(error, Some(FrameError::Truncated { .. })));
        assert!(
            asked.largest <= 80_000 + 6 * arrived,
            "{asked:?} for {arrived} bytes"
        );
    }
}

#[test]
fn consecutive_frames_are_read_without_copying() {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .build()
        .unwrap();
    runtime.block_on(async {
        let mut stream = Trickle::of(framed(&[vec![1; 50], vec![2; 60]]), 1000);
        let mut buf = BytesMut::new();
        let first = read_frame(&mut stream, &mut buf, 100)
            .await
            .unwrap()
            .unwrap();
        let second = read_frame(&mut stream, &mut buf, 100)
            .await
            .unwrap()
            .unwrap();
        assert_eq!(first.as_ptr().wrapping_add(54), second.as_ptr());
    });
}

#[test]
fn the_read_buffer_shrinks_after_a_large_frame() {
    // Regression: a connection kept its largest read buffer, and each later small frame pinned it too.
    let runtime = tokio::runtime::Builder::new_current_thread()
        .build()
        .unwrap();
    runtime.block_on(async {
        let frames = [vec![1; 1_000_000], vec![2; 60]];
        let mut stream = Trickle::of(framed(&frames), usize::MAX);
        let mut buf = BytesMut::new();
        for frame in frames {
            let read = read_frame(&mut stream, &mut buf, 1_000_000).await.unwrap();
            assert_eq!(read.unwrap(), frame);
            assert!(buf.capacity() <= 64 * 1024, "{}", buf.capacity());
        }
    });
}

#[test]
fn a_dropped_read_loses_nothing() {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .build()
        .unwrap();
    runtime.block_on(async {
        let (mut near, mut far) = tokio::io::duplex(1000);
        let bytes = framed(&[vec![3; 40]]);
        let mut buf = BytesMut::new();
        for piece in bytes.chunks(7) {
            // Each read is cancelled as soon as it would block.
            let read = read_frame(&mut near, &mut buf, 100);
            tokio::select! {
                biased;
                frame = read => panic!("too early: {frame:?}"),
                () = std::future::ready(()) => {}
            }
            tokio::io::AsyncWriteExt::write_all(&mut far, piece)
                .await
                .unwrap();
        }
        let length = read_length(&mut near, &mut buf, 100)
            .await
            .unwrap()
            .unwrap();
        assert_eq!(length, 40);
        let frame = read_body(&mut near, &mut buf, length).await.unwrap();
        assert_eq!(frame, vec![3; 40]);
    });
}
