//! The memory of responses that their clients do not read.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use futures_util::FutureExt;
use futures_util::future::join_all;
use kafka_protocol::messages::add_partitions_to_txn_request::AddPartitionsToTxnTopic;
use kafka_protocol::messages::metadata_request::MetadataRequestTopic;
use kafka_protocol::messages::{
    AddPartitionsToTxnRequest, InitProducerIdRequest, ListTransactionsRequest, MetadataRequest,
    RequestHeader,
};
use kafka_protocol::protocol::{Encodable, Request, StrBytes};
use sq_sim::VirtualClock;
use sq_util::listing_memory::Listing;
use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream, duplex, split};
use tokio::sync::watch;
use tokio::task::JoinHandle;

use super::serve_connection;
use crate::testing::{self, TestBroker, block_on, disk, pass};
use crate::turns::LISTING_TURNS;

const MIB: usize = 1 << 20;
/// Twenty of these make a response that fits a pool once, but not twice.
const NAME_BYTES: usize = 30_000;

struct Client {
    stream: DuplexStream,
    served: JoinHandle<io::Result<()>>,
}

fn frame<R: Request>(version: i16, request: &R) -> Bytes {
    let header = RequestHeader::default()
        .with_request_api_key(R::KEY)
        .with_request_api_version(version);
    let mut body = BytesMut::new();
    header
        .encode(&mut body, R::header_version(version))
        .unwrap();
    request.encode(&mut body, version).unwrap();
    let length = u32::try_from(body.len()).unwrap().to_be_bytes();
    [&length[..], &body[..]].concat().into()
}

fn long_name(number: usize) -> StrBytes {
    format!("{number:0NAME_BYTES$}").into()
}

impl Client {
    /// Connects and sends a request. The stream buffers little.
    fn send(broker: &TestBroker, request: Bytes) -> Self {
        let ((stream, theirs), broker) = (duplex(4_096), TestBroker::clone(broker));
        let served = tokio::spawn(async move {
            let ((reader, writer), (_running, stop)) = (split(theirs), watch::channel(false));
            let (reader, peer) = (
                std::io::Cursor::new(request).chain(reader),
                ([127, 0, 0, 1], 1),
            );
            serve_connection(&broker, peer.into(), reader, writer, stop).await
        });
        Self { stream, served }
    }

    /// The length of a response that has begun.
    fn peek(&mut self) -> Option<u32> {
        self.stream.read_u32().now_or_never().map(Result::unwrap)
    }

    /// Reads a response, whose length may have been read before.
    async fn receive(&mut self, length: Option<u32>) -> usize {
        let length = match length {
            Some(length) => length,
            None => self.stream.read_u32().await.unwrap(),
        };
        let mut body = vec![0; length as usize];
        self.stream.read_exact(&mut body).await.unwrap()
    }
}

/// A broker with twenty long transactional ids.
async fn start() -> (TestBroker, VirtualClock) {
    let clock = VirtualClock::new();
    let broker = testing::broker(&disk(1).await, &clock, |config| {
        config.limits.max_frame_bytes = MIB;
        config.limits.connection_in_flight_bytes = MIB;
        config.limits.node_in_flight_bytes = 4 * MIB;
    })
    .await;
    for number in 0..20 {
        let request = InitProducerIdRequest::default()
            .with_transactional_id(Some(long_name(number).into()))
            .with_transaction_timeout_ms(1_000);
        Client::send(&broker, frame(4, &request))
            .receive(None)
            .await;
    }
    (broker, clock)
}

/// Sends a request on ten connections. Returns how many responses begin while none is read, after
/// checking that other clients are served and that all responses arrive in the end.
async fn count_unread(broker: &TestBroker, clock: &VirtualClock, request: &Bytes) -> usize {
    let mut clients: Vec<_> = (0..10)
        .map(|_| Client::send(broker, request.clone()))
        .collect();
    pass(clock, Duration::from_secs(5)).await;
    let lengths: Vec<_> = clients.iter_mut().map(Client::peek).collect();
    let few = ListTransactionsRequest::default().with_producer_id_filters(vec![(-1).into()]);
    for other in [frame(0, &few), frame(9, &MetadataRequest::default())] {
        Client::send(broker, other).receive(None).await;
    }
    let reads = clients.iter_mut().zip(&lengths);
    let sizes = join_all(reads.map(|(client, length)| client.receive(*length))).await;
    assert!(
        sizes.iter().all(|size| *size > 20 * NAME_BYTES),
        "{sizes:?}"
    );
    lengths.iter().flatten().count()
}

#[test]
fn unread_listings_wait_for_memory() {
    block_on(async {
        let (broker, clock) = start().await;
        let request = frame(0, &ListTransactionsRequest::default());
        assert_eq!(count_unread(&broker, &clock, &request).await, 1);
        let pool = broker.request_memory.listings().pool(Listing::Admin);
        assert_eq!(pool.free_bytes(), MIB);
    });
}

#[test]
fn other_tasks_run_between_costly_listings() {
    block_on(async {
        let (broker, _clock) = start().await;
        // A response repeats the name.
        for (name, is_costly) in [("?".into(), false), (long_name(0), true)] {
            let topic = MetadataRequestTopic::default().with_name(Some(name.into()));
            let request = frame(
                9,
                &MetadataRequest::default().with_topics(Some(vec![topic])),
            );
            let send = |_| Client::send(&broker, request.clone());
            let (mut waiting, mut most): (Vec<_>, _) = ((0..20).map(send).collect(), 0);
            while !waiting.is_empty() {
                tokio::task::yield_now().await;
                let answered = waiting.extract_if(.., |client| client.peek().is_some());
                most = most.max(answered.count());
            }
            // The runtime may wake the tasks that have yielded twice before it polls this one.
            assert_eq!(most <= 2 * LISTING_TURNS, is_costly, "{most}");
        }
    });
}

#[test]
fn an_unread_response_keeps_the_memory_of_its_request() {
    block_on(async {
        let (broker, clock) = start().await;
        let topic = |number| AddPartitionsToTxnTopic::default().with_name(long_name(number).into());
        let request = AddPartitionsToTxnRequest::default()
            .with_v3_and_below_topics((0..20).map(topic).collect());
        let unread = count_unread(&broker, &clock, &frame(3, &request)).await;
        assert!((1..=4).contains(&unread), "{unread}");
    });
}

#[test]
fn a_listing_ends_with_its_client_and_a_stalled_reader_makes_room() {
    block_on(async {
        let (broker, clock) = start().await;
        let request = frame(0, &ListTransactionsRequest::default());
        let stalled = Client::send(&broker, request.clone());
        pass(&clock, Duration::from_secs(2)).await;
        let [mut leaving, mut waiting] = [0, 1].map(|_| Client::send(&broker, request.clone()));
        leaving.stream.shutdown().await.unwrap();
        pass(&clock, Duration::from_secs(10)).await;
        assert!(leaving.served.is_finished() && !stalled.served.is_finished());
        assert_eq!(waiting.peek(), None);
        pass(&clock, Duration::from_secs(25)).await;
        assert!(stalled.served.is_finished());
        assert!(waiting.receive(None).await > 20 * NAME_BYTES);
    });
}

#[tokio::test]
async fn an_idle_stream_holds_no_buffer() {
    let ((mut client, mut stream), mut buffer) = (duplex(MIB), BytesMut::new());
    for length in [10, 8_188, 20_000, 200_000] {
        let body = vec![7; length as usize];
        for _ in 0..3 {
            client.write_u32(length).await.unwrap();
            client.write_all(&body).await.unwrap();
        }
        for _ in 0..3 {
            let read = sq_protocol::read_frame(&mut stream, &mut buffer, MIB).await;
            assert_eq!(read.unwrap().unwrap(), body);
        }
        assert!(
            sq_protocol::read_frame(&mut stream, &mut buffer, MIB)
                .now_or_never()
                .is_none()
        );
        assert_eq!(buffer.capacity(), 0);
    }
}

/// Records the length of each write.
struct Writes(Vec<usize>);

impl tokio::io::AsyncWrite for Writes {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(cx, &[io::IoSlice::new(bytes)])
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        _: &mut Context<'_>,
        parts: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let len = parts.iter().map(|part| part.len()).sum();
        self.0.push(len);
        Poll::Ready(Ok(len))
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.poll_flush(cx)
    }
}

#[test]
fn responses_that_are_ready_together_share_a_write() {
    block_on(async {
        let ((broker, _clock), stop) = (start().await, watch::Sender::new(false));
        let request = frame(
            0,
            &kafka_protocol::messages::DescribeClusterRequest::default(),
        );
        let writes_for = async |requests: &[u8]| {
            let (mut writes, peer) = (Writes(Vec::new()), ([127, 0, 0, 1], 1).into());
            let served = serve_connection(&broker, peer, requests, &mut writes, stop.subscribe());
            (served.await.is_ok(), writes.0)
        };
        let one = writes_for(&request).await.1[0];
        assert_eq!(writes_for(&request.repeat(3)).await, (true, vec![3 * one]));
        let malformed = [&request.repeat(3)[..], &[0xff; 4]].concat();
        assert_eq!(writes_for(&malformed).await, (false, vec![3 * one]));
    });
}

#[test]
fn no_request_starts_between_a_stop_and_its_wake_up() {
    block_on(async {
        let ((broker, _clock), stop) = (start().await, watch::Sender::new(false));
        let request = frame(
            0,
            &kafka_protocol::messages::DescribeClusterRequest::default(),
        );
        let (mut client, reader) = tokio::io::duplex(1 << 10);
        let (mut writes, peer) = (Writes(Vec::new()), ([127, 0, 0, 1], 1).into());
        let served = serve_connection(&broker, peer, reader, &mut writes, stop.subscribe());
        let sent = async {
            client.write_all(&request).await.unwrap();
            tokio::task::yield_now().await;
            stop.send_if_modified(|stop| {
                *stop = true;
                false
            });
            client.write_all(&request.repeat(2)).await.unwrap();
            drop(client);
        };
        tokio::join!(biased; served, sent).0.unwrap();
        assert_eq!(writes.0.iter().sum::<usize>(), 2 * writes.0[0]);
    });
}
