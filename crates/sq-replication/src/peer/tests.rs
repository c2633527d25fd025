//! Two endpoints on an in-memory network, in virtual time.

use sq_sim::SystemClock;
use tokio::io::{join, sink};

use super::fuzz::{check_any_bytes, local};
use super::*;
use sq_sim::test_network::TestNetwork;

const SERVER: BrokerId = BrokerId(0);
const APPEND: Channel = Channel::Data(Lane::Append);

/// Echoes a request after as many seconds as its first byte says.
#[derive(Default)]
struct Echo(Mutex<Vec<u8>>);

impl Handler for Echo {
    fn handle(
        &self,
        _: BrokerId,
        request: Bytes,
    ) -> Pin<Box<dyn Future<Output = Vec<Bytes>> + Send>> {
        self.0.lock().push(request[0]);
        Box::pin(async move {
            SystemClock
                .sleep(Duration::from_secs(request[0].into()))
                .await;
            if request == "\0huge" {
                mebibytes(129)
            } else {
                vec![request, Bytes::new()]
            }
        })
    }
}

fn mebibytes(count: usize) -> Vec<Bytes> {
    vec![Bytes::from(vec![0; 1 << 20]); count]
}

fn seconds(count: u8) -> Vec<Bytes> {
    vec![vec![count].into()]
}

async fn pair(network: &TestNetwork, client: Local) -> (Arc<Endpoint>, Arc<Endpoint>, Arc<Echo>) {
    let server = Endpoint::new(Local {
        network: network.host(0),
        ..local(0)
    });
    let echo = Arc::new(Echo::default());
    *server.batch_handler.lock() = Some(echo.clone());
    server.data_handler.send_replace(Some(echo.clone()));
    server.listen(
        server
            .local
            .network
            .listen(&server.local.address)
            .await
            .unwrap(),
    );
    let client = Endpoint::new(Local {
        network: network.host(1),
        ..client
    });
    client.set_address(SERVER, &server.local.address);
    (server, client, echo)
}

/// Shakes hands as version 0.1.3 does, in the place of a member. Returns an endpoint for its own calls.
pub(crate) async fn older_broker(member: &Endpoint) -> Arc<Endpoint> {
    let local = Local {
        gate: None,
        ..member.local.clone()
    };
    let mut listener = local.network.listen(&local.address).await.unwrap();
    let endpoint = Endpoint::new(local.clone());
    endpoint.spawn(Box::pin(async move {
        while let Ok((mut stream, _)) = listener.accept().await {
            let refusal = refusal::Refusal {
                kind: refusal::Kind::Older,
                message: "no".into(),
            };
            let decide =
                |hello: &handshake::Hello, _| (hello.to == local.id.0).then_some(()).ok_or(refusal);
            let _ = handshake::answer(&local, &mut stream, decide).await;
        }
    }));
    for (id, address) in member.addresses() {
        endpoint.set_address(id, &address);
    }
    endpoint
}

#[tokio::test(start_paused = true)]
async fn requests_arrive_in_order_and_run_concurrently() {
    let link_delay = Duration::from_secs(1);
    let (server, client, echo) = pair(
        &TestNetwork::default(),
        Local {
            link_delay,
            ..local(1)
        },
    )
    .await;
    for (caller, expected) in [(&client, 31), (&server, 30)] {
        let started = SystemClock.now();
        let calls = [30, 10, 20].map(|n| (n, caller.call(SERVER, APPEND, seconds(n))));
        for (n, call) in calls.into_iter().rev() {
            assert_eq!(call.await.unwrap(), vec![n]);
        }
        assert_eq!(std::mem::take(&mut *echo.0.lock()), [30, 10, 20]);
        assert_eq!(started.elapsed().as_secs(), expected);
    }
}

#[tokio::test(start_paused = true)]
async fn frames_and_queues_are_bounded_per_lane() {
    let (_server, client, _) = pair(&TestNetwork::default(), local(1)).await;
    assert_eq!(
        client
            .call(SERVER, APPEND, mebibytes(9))
            .await
            .unwrap()
            .len(),
        9 << 20
    );
    for request in [mebibytes(129), vec!["\0huge".into()]] {
        assert_eq!(
            client.call(SERVER, APPEND, request).await,
            Err(PeerError::TooLarge)
        );
    }
    let _queued = [128, 128].map(|size| client.call(SERVER, APPEND, mebibytes(size)));
    assert_eq!(
        client.call(SERVER, APPEND, seconds(0)).await,
        Err(PeerError::Busy)
    );
    client
        .call(SERVER, Channel::Data(Lane::Control), seconds(0))
        .await
        .unwrap();
}

#[tokio::test(start_paused = true)]
async fn silent_broken_and_refused_connections_fail_their_calls() {
    let network = TestNetwork::default();
    let (server, client, _) = pair(&network, local(1)).await;
    let call = |n| client.call(SERVER, APPEND, seconds(n));
    call(0).await.unwrap();
    network.isolate(&[0]);
    assert!(matches!(call(0).await, Err(PeerError::Disconnected(_))));
    assert!(matches!(call(0).await, Err(PeerError::Unreachable(_))));
    network.isolate(&[]);
    let pending = call(100);
    call(0).await.unwrap();
    server.shut_down().await;
    let stopped = SystemClock.now();
    assert!(matches!(pending.await, Err(PeerError::Disconnected(_))));
    assert!(matches!(call(0).await, Err(PeerError::Refused(_))));
    assert_eq!(stopped.elapsed(), Duration::ZERO);
}

#[tokio::test(start_paused = true)]
async fn the_handshake_checks_secret_cluster_broker_and_version() {
    for (client, to, reason) in [
        (
            Local {
                secret: None,
                ..local(1)
            },
            SERVER,
            "secrets differ",
        ),
        (
            Local {
                secret: Some(Secret::new("other")),
                ..local(1)
            },
            SERVER,
            "secrets differ",
        ),
        (
            Local {
                cluster_id: "other".into(),
                ..local(1)
            },
            SERVER,
            "belongs to cluster",
        ),
        (
            Local {
                id: UNASSIGNED,
                ..local(1)
            },
            SERVER,
            "has not joined",
        ),
        (local(1), BrokerId(7), "is broker 0, not broker 7"),
    ] {
        let (server, client, echo) = pair(&TestNetwork::default(), client).await;
        client.set_address(to, &server.local.address);
        let error = client.call(to, APPEND, seconds(0)).await.unwrap_err();
        assert!(error.to_string().contains(reason), "{error}");
        assert!(echo.0.lock().is_empty());
    }
    let error = handshake::accept(&local(0), &mut join(&b"SQPR\0\x02\0\0"[..], sink()))
        .await
        .unwrap_err();
    assert!(error.to_string().contains("version 2"), "{error}");
}

#[tokio::test(start_paused = true)]
async fn either_key_of_a_secret_is_accepted() {
    let with = |id, secret| Local {
        secret: Some(secret),
        ..local(id)
    };
    let two_keys = |fallback: &[u8]| Secret::new("decoded").with_fallback(fallback);
    for (fallback, matches) in [(&b"secret"[..], true), (b"other", false)] {
        let (_server, client, _) = pair(&TestNetwork::default(), with(1, two_keys(fallback))).await;
        let outcome = client.call(SERVER, APPEND, seconds(0)).await;
        assert_eq!(outcome.err(), (!matches).then(handshake::wrong_secret));
    }
    let (server, client) = (with(0, two_keys(b"raw")), local(1));
    for (key, matches) in [("decoded", true), ("raw", true), ("", false)] {
        let (mut near, mut far) = tokio::io::duplex(4096);
        let (initiated, accepted) = tokio::join!(
            handshake::initiate(&client, key.as_bytes(), &mut near, SERVER, true),
            handshake::accept(&server, &mut far)
        );
        assert_eq!((initiated.is_ok(), accepted.is_ok()), (matches, matches));
    }
}

#[tokio::test]
async fn corrupt_input_is_rejected() {
    for seed in [
        &include_bytes!("../../fuzz/corpus/peer/handshake")[..],
        include_bytes!("../../fuzz/corpus/peer/frame"),
    ] {
        for bit in 0..seed.len() * 8 {
            let mut input = seed.to_vec();
            input[bit / 8] ^= 1 << (bit % 8);
            check_any_bytes(&input).await;
            check_any_bytes(&seed[..bit / 8]).await;
        }
    }
}

/// Acknowledges a request after as many seconds as its first byte says, with the other bytes of a short one.
impl BatchHandler for Echo {
    fn handle(&self, _: BrokerId, request: Bytes, _: bool, mut ticket: Ticket) {
        self.0.lock().push(request[0]);
        tokio::spawn(async move {
            SystemClock
                .sleep(Duration::from_secs(request[0].into()))
                .await;
            let response = (request.len() < 100).then(|| request.slice(1..));
            ticket.finish(Ok(response.unwrap_or_default()));
        });
    }
}

fn append(
    client: &Arc<Endpoint>,
    request: impl Into<Bytes>,
) -> Boxed<'static, Result<Bytes, PeerError>> {
    let (ticket, response) = Ticket::awaited(SERVER);
    client.send_append(request.into(), ticket);
    Box::pin(response)
}

#[tokio::test(start_paused = true)]
async fn batches_keep_their_place_among_other_calls() {
    let (_server, client, echo) = pair(&TestNetwork::default(), local(1)).await;
    let sent: Vec<u8> = (0..=250).rev().cycle().take(1500).collect();
    let calls: Vec<_> = sent
        .iter()
        .map(|&n| match n % 100 {
            0 => (
                Box::pin(client.call(SERVER, Channel::Data(Lane::Append), vec![vec![n].into()]))
                    as Boxed<'_, _>,
                vec![n],
            ),
            1 => (append(&client, vec![n, 7]), vec![7]),
            _ => (append(&client, vec![n]), vec![]),
        })
        .collect();
    for (call, expected) in calls {
        assert_eq!(call.await.unwrap(), expected);
    }
    assert_eq!(*echo.0.lock(), sent);
}

#[tokio::test(start_paused = true)]
async fn a_slow_request_holds_up_nothing_in_its_batch() {
    let (_server, client, _) = pair(&TestNetwork::default(), local(1)).await;
    let (started, large) = (SystemClock.now(), Bytes::from(vec![0; 500 << 10]));
    // Together, these batches exceed the lane.
    for _ in 0..MAX_QUEUED_BYTES / large.len() + 2 {
        drop(append(&client, vec![200]));
        append(&client, large.clone()).await.unwrap();
    }
    assert_eq!(started.elapsed().as_secs(), 0);
}

#[tokio::test(start_paused = true)]
async fn a_broken_connection_fails_the_rest_of_a_batch() {
    let (server, client, _) = pair(&TestNetwork::default(), local(1)).await;
    append(&client, vec![0]).await.unwrap();
    let [slow, fast] = [200, 1].map(|n| append(&client, vec![n]));
    fast.await.unwrap();
    server.shut_down().await;
    assert!(matches!(slow.await, Err(PeerError::Disconnected(_))));
    client.shut_down().await;
    assert_eq!(append(&client, vec![0]).await, Err(PeerError::ShutDown));
}
