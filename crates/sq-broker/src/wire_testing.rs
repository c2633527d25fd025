//! A client for unit tests, which reaches a broker through an in-memory stream.

use std::sync::Arc;

use bytes::BytesMut;
use kafka_protocol::messages::AlterClientQuotasRequest;
use kafka_protocol::messages::alter_client_quotas_request::{EntityData, EntryData, OpData};
use kafka_protocol::protocol::{Request, StrBytes};
use sq_client::codec;
use sq_protocol::read_frame;
use sq_security::Principal;
use tokio::io::{AsyncWriteExt, DuplexStream, duplex};
use tokio::sync::watch;

use crate::server::serve_user;
use crate::testing::TestBroker;

pub(crate) struct Client {
    id: &'static str,
    stream: DuplexStream,
    buffer: BytesMut,
    /// Tells the connection that the broker stops.
    pub(crate) stop: watch::Sender<bool>,
}

impl Client {
    pub(crate) fn connect(broker: &TestBroker, id: &'static str) -> Self {
        Self::connect_as(broker, id, Principal::anonymous())
    }

    pub(crate) fn connect_as(broker: &TestBroker, id: &'static str, user: Principal) -> Self {
        let ((stream, theirs), broker) = (duplex(1 << 20), Arc::clone(broker));
        let stop = watch::Sender::new(false);
        tokio::spawn(serve_user(broker, user, theirs, stop.clone()));
        let buffer = BytesMut::new();
        Self {
            id,
            stream,
            buffer,
            stop,
        }
    }

    /// Returns the request's size.
    pub(crate) async fn send<R: Request>(&mut self, version: i16, request: &R) -> u32 {
        let body = codec::encode(request, version, 0, self.id).unwrap();
        self.stream.write_all(&body).await.unwrap();
        body.len().try_into().unwrap()
    }

    pub(crate) async fn receive<R: Request>(&mut self, version: i16) -> R::Response {
        let frame = read_frame(&mut self.stream, &mut self.buffer, usize::MAX).await;
        codec::decode::<R>(frame.unwrap().unwrap(), version, 0).unwrap()
    }

    /// Whether the broker has closed the connection. No response may be pending.
    pub(crate) fn is_closed(&mut self) -> bool {
        let next = read_frame(&mut self.stream, &mut self.buffer, usize::MAX);
        matches!(futures_util::FutureExt::now_or_never(next), Some(Ok(None)))
    }

    pub(crate) async fn call<R: Request>(&mut self, version: i16, request: &R) -> R::Response {
        self.send(version, request).await;
        self.receive::<R>(version).await
    }
}

/// Sets a quota of the client id `flood`.
pub(crate) async fn set_quota(broker: &TestBroker, key: &'static str, value: Option<f64>) {
    let entity = EntityData::default()
        .with_entity_type("client-id".into())
        .with_entity_name(Some("flood".into()));
    let operation = OpData::default()
        .with_key(StrBytes::from_static_str(key))
        .with_value(value.unwrap_or(0.0))
        .with_remove(value.is_none());
    let entry = EntryData::default()
        .with_entity(vec![entity])
        .with_ops(vec![operation]);
    let request = AlterClientQuotasRequest::default().with_entries(vec![entry]);
    let response = Client::connect(broker, "admin").call(1, &request).await;
    assert_eq!(response.entries[0].error_code, 0, "{response:?}");
}
