//! Scripted brokers. Broker `N` listens on `bN:9092`.

use std::sync::Arc;
use std::time::Duration;
use std::{fmt, io};

use async_trait::async_trait;
use bytes::{BufMut, Bytes, BytesMut};
use kafka_protocol::messages::api_versions_response::ApiVersion;
use kafka_protocol::messages::{
    ApiKey, ApiVersionsRequest, ApiVersionsResponse, RequestHeader, ResponseHeader,
};
use kafka_protocol::protocol::{
    Decodable, Encodable, HeaderVersion, decode_request_header_from_buffer,
};
use parking_lot::Mutex;
use sq_config::HostPort;
use sq_protocol::admin::cluster::{ClusterAdminResponse, KEY};
use sq_protocol::read_frame;
use sq_protocol::table::PRIVATE_APIS_TAG;
use sq_sim::{Clock, Listener, Network, Stream, SystemClock, VirtualClock};
use tokio::io::{AsyncWriteExt, duplex};

use crate::{Config, Credentials, Dialer};

pub(super) const TIMEOUT: Duration = Duration::from_secs(10);

/// The versions that every broker advertises.
const APIS: [(ApiKey, i16); 6] = [
    (ApiKey::ApiVersions, 3),
    (ApiKey::Metadata, 9),
    (ApiKey::ListOffsets, 7),
    (ApiKey::FindCoordinator, 3),
    (ApiKey::SaslHandshake, 1),
    (ApiKey::SaslAuthenticate, 2),
];

pub(super) enum Reply {
    Send(Vec<u8>),
    SendAndClose(Vec<u8>),
    Nothing,
}

/// A request that a broker has received.
pub(super) struct Received {
    pub(super) broker: i32,
    pub(super) api: ApiKey,
    pub(super) header: RequestHeader,
}

impl Received {
    pub(super) fn frame<M: Encodable + HeaderVersion>(&self, response: &M) -> Vec<u8> {
        let (mut body, version) = (BytesMut::new(), self.header.request_api_version);
        let header = ResponseHeader::default().with_correlation_id(self.header.correlation_id);
        header
            .encode(&mut body, M::header_version(version))
            .unwrap();
        response.encode(&mut body, version).unwrap();
        let mut frame = Vec::new();
        frame.put_i32(body.len().try_into().unwrap());
        frame.put(body);
        frame
    }

    pub(super) fn reply<M: Encodable + HeaderVersion>(&self, response: &M) -> Reply {
        Reply::Send(self.frame(response))
    }
}

type Script = dyn FnMut(&Received) -> Reply + Send;

#[derive(Default)]
pub(super) struct State {
    /// Brokers that refuse connections.
    pub(super) down: Vec<i32>,
    /// Brokers whose connections never open.
    pub(super) unreachable: Vec<i32>,
    /// Whether the brokers list sq's own APIs on request, unlike released ones.
    pub(super) lists_own_apis: bool,
    /// The broker of each connection that was opened.
    pub(super) connections: Vec<i32>,
    /// The broker, API and version of each request that the script has answered.
    pub(super) requests: Vec<(i32, ApiKey, i16)>,
}

#[derive(Clone)]
pub(super) struct Brokers {
    pub(super) clock: VirtualClock,
    pub(super) state: Arc<Mutex<State>>,
    script: Arc<Mutex<Script>>,
}

impl fmt::Debug for Brokers {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Brokers")
    }
}

pub(super) fn address(broker: i32) -> HostPort {
    HostPort::new(format!("b{broker}"), 9092)
}

impl Brokers {
    /// `script` answers every request but `ApiVersions`.
    pub(super) fn new(script: impl FnMut(&Received) -> Reply + Send + 'static) -> Self {
        Self {
            clock: VirtualClock::new(),
            state: Arc::default(),
            script: Arc::new(Mutex::new(script)),
        }
    }

    pub(super) fn dialer(&self) -> Dialer {
        Dialer {
            checks_responses: false,
            client_id: Dialer::CLIENT_ID,
            network: Arc::new(self.clone()),
            clock: Arc::new(self.clock.clone()),
            credentials: Credentials::default(),
            timeout: TIMEOUT,
        }
    }

    pub(super) fn config(&self, bootstrap: &[i32]) -> Config {
        Config {
            bootstrap: bootstrap.iter().copied().map(address).collect(),
            dialer: self.dialer(),
        }
    }

    /// The brokers that received `api`, in order.
    pub(super) fn asked(&self, api: ApiKey) -> Vec<i32> {
        let state = self.state.lock();
        let requests = state.requests.iter().filter(|request| request.1 == api);
        requests.map(|request| request.0).collect()
    }

    /// Runs `test`, and advances the clock whenever every task waits.
    pub(super) fn run<T>(&self, test: impl Future<Output = T>) -> T {
        let advance = async {
            // A paused runtime ends this sleep only when it is idle.
            SystemClock.sleep(Duration::from_millis(1)).await;
            while self.clock.advance_to_next().is_some() {
                SystemClock.sleep(Duration::from_millis(1)).await;
            }
        };
        let mut runtime = tokio::runtime::Builder::new_current_thread();
        let runtime = runtime.enable_time().start_paused(true).build().unwrap();
        runtime.block_on(async {
            tokio::select! {
                biased;
                output = test => output,
                () = advance => panic!("the client waits without a timeout"),
            }
        })
    }

    fn answer(&self, broker: i32, mut frame: Bytes) -> Reply {
        if frame.starts_with(&KEY.to_be_bytes()) {
            // The response says which version has arrived.
            let header = RequestHeader::decode(&mut frame, 1).unwrap();
            let response = ClusterAdminResponse::of(&Ok::<_, ()>(header.request_api_version));
            let request = Received {
                broker,
                api: ApiKey::ApiVersions,
                header,
            };
            return request.reply(&response);
        }
        let header = decode_request_header_from_buffer(&mut frame).unwrap();
        let api = ApiKey::try_from(header.request_api_key).unwrap();
        let request = Received {
            broker,
            api,
            header,
        };
        if api == ApiKey::ApiVersions {
            let apis = APIS.map(|(api, max)| {
                ApiVersion::default()
                    .with_api_key(api as i16)
                    .with_max_version(max)
            });
            let mut apis = Vec::from(apis);
            let body =
                ApiVersionsRequest::decode(&mut frame, request.header.request_api_version).unwrap();
            if self.state.lock().lists_own_apis
                && body.unknown_tagged_fields.contains_key(&PRIVATE_APIS_TAG)
            {
                apis.extend(sq_protocol::response::private_api_versions());
            }
            return request.reply(&ApiVersionsResponse::default().with_api_keys(apis));
        }
        let version = request.header.request_api_version;
        self.state.lock().requests.push((broker, api, version));
        (self.script.lock())(&request)
    }
}

#[async_trait]
impl Network for Brokers {
    async fn listen(&self, _: &str) -> io::Result<Box<dyn Listener>> {
        Err(io::ErrorKind::Unsupported.into())
    }

    async fn connect(&self, to: &str) -> io::Result<Box<dyn Stream>> {
        let broker = (1..=3).find(|id| address(*id).to_string() == to).unwrap();
        if self.state.lock().down.contains(&broker) {
            return Err(io::ErrorKind::ConnectionRefused.into());
        }
        if self.state.lock().unreachable.contains(&broker) {
            std::future::pending::<()>().await;
        }
        self.state.lock().connections.push(broker);
        let (client, mut server) = duplex(1 << 16);
        let brokers = self.clone();
        tokio::spawn(async move {
            let mut received = BytesMut::new();
            while let Ok(Some(frame)) = read_frame(&mut server, &mut received, 1 << 16).await {
                match brokers.answer(broker, frame) {
                    Reply::Send(bytes) => server.write_all(&bytes).await.unwrap(),
                    Reply::SendAndClose(bytes) => return server.write_all(&bytes).await.unwrap(),
                    Reply::Nothing => {}
                }
            }
        });
        Ok(Box::new(client))
    }
}
