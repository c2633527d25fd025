//! Peer services: calls between the layers above replication, which it only carries.
//!
//! 1. The **caller** checks the cluster's feature level, and sends the request on the service's lane.
//!    The message is a replication request with an empty key and one field, whose number is the tag.
//! 2. The **server** passes that field to the handler of the tag, in the order of arrival.
//! 3. It sends the handler's response. Without a handler or a response, it sends an empty message.
//!
//! Rules:
//! - A call between brokers above replication is a `Service`, so that it waits for its feature level.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use prost::Message;
use prost::encoding::{self, DecodeContext};
use sq_meta::{BrokerId, Feature};

use crate::context::Context;
use crate::peer::{Handler, Lane};

const EMPTY_KEY: [u8; 2] = [0x0a, 0];

/// The declaration of a peer service. No field may change once it is released.
#[derive(Debug)]
pub struct Service<Q, A> {
    /// Unique, and 8 to 11 or at least 32. The other numbers belong to replication's own calls.
    pub tag: u32,
    /// The connection that its calls use.
    pub lane: Lane,
    /// What the feature level must allow, so that every broker knows it.
    pub feature: Option<Feature>,
    /// The encoding of requests.
    pub request: Codec<Q>,
    /// The encoding of responses. It should reject an empty message.
    pub response: Codec<A>,
}

/// The encoding of a service's requests or responses.
#[derive(Debug)]
pub struct Codec<T> {
    /// Encodes a value.
    pub encode: fn(&T) -> Bytes,
    /// Returns `None` for a malformed message.
    pub decode: fn(Bytes) -> Option<T>,
}

impl<T: Message + Default> Codec<T> {
    /// Protocol Buffers. An empty message is the default value.
    pub const PROTOBUF: Self = Self {
        encode: |value| value.encode_to_vec().into(),
        decode: |bytes| T::decode(bytes).ok(),
    };
    /// Protocol Buffers behind a length, so that no value is an empty message.
    pub const DELIMITED: Self = Self {
        encode: |value| value.encode_length_delimited_to_vec().into(),
        decode: |bytes| T::decode_length_delimited(bytes).ok(),
    };
}

impl Codec<Bytes> {
    /// Any bytes except none, for a response whose type depends on the request.
    pub const OPAQUE: Self = Self {
        encode: Bytes::clone,
        decode: |bytes| (!bytes.is_empty()).then_some(bytes),
    };
}

/// Why a call has no response.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Unanswered {
    /// The broker is unreachable or slow, or its response is malformed.
    Silent,
    /// The feature level is too low, or the broker does not know the request, is starting or refuses it.
    Unsupported,
}

/// Answers a request for its owner. It is called in arrival order, and the futures run concurrently.
type Respond<T, Q, A> = fn(Arc<T>, BrokerId, Q) -> BoxFuture<'static, Option<A>>;

/// One broker's side of all peer services.
#[derive(Debug)]
pub struct Services {
    context: Arc<Context>,
    pub(super) handlers: Handlers,
}

impl Services {
    pub(super) fn new(context: &Arc<Context>) -> Self {
        Self {
            context: Arc::clone(context),
            handlers: Handlers::default(),
        }
    }

    /// Answers the service's calls until `owner` is dropped. Only a tag's first handler is kept.
    pub fn serve<T: Send + Sync + 'static, Q, A>(
        &self,
        service: &'static Service<Q, A>,
        owner: &Arc<T>,
        respond: Respond<T, Q, A>,
    ) {
        let owner = Arc::downgrade(owner);
        self.handlers.set(
            service.tag,
            Arc::new(Server {
                service,
                owner,
                respond,
            }),
        );
    }

    /// Calls the service on a broker, and waits for at most `timeout`.
    ///
    /// # Errors
    /// [`Unanswered`]. Nothing is sent below the service's feature level.
    pub async fn call<Q, A>(
        &self,
        service: &Service<Q, A>,
        to: BrokerId,
        request: &Q,
        timeout: Duration,
    ) -> Result<A, Unanswered> {
        if Some(self.context.cluster.applied().feature_level())
            < service.feature.map(Feature::level)
        {
            return Err(Unanswered::Unsupported);
        }
        let request = encode(service.tag, &(service.request.encode)(request));
        let sent = self.context.cluster.call(to, service.lane, vec![request]);
        let response = sq_sim::task::timeout(&*self.context.clock, timeout, sent).await;
        let response = response.and_then(Result::ok).ok_or(Unanswered::Silent)?;
        let failure = if response.is_empty() {
            Unanswered::Unsupported
        } else {
            Unanswered::Silent
        };
        (service.response.decode)(response).ok_or(failure)
    }
}

pub(super) fn encode(tag: u32, request: &Bytes) -> Bytes {
    let mut message = EMPTY_KEY.to_vec();
    encoding::bytes::encode(tag, request, &mut message);
    message.into()
}

/// The tag and the request, if the message is for a service.
pub(super) fn decode(message: &Bytes) -> Option<(u32, Bytes)> {
    let mut field = message.slice_ref(message.strip_prefix(&EMPTY_KEY)?);
    let (tag, wire_type) = encoding::decode_key(&mut field).ok()?;
    let mut request = matches!(tag, 8..=11 | 32..).then(Bytes::new)?;
    encoding::bytes::merge(
        wire_type,
        &mut request,
        &mut field,
        DecodeContext::default(),
    )
    .ok()?;
    Some((tag, request))
}

/// The handler of each tag.
#[derive(Clone, Default)]
pub(super) struct Handlers(Arc<Mutex<BTreeMap<u32, Arc<dyn Handler>>>>);

impl Handlers {
    pub(super) fn set(&self, tag: u32, handler: Arc<dyn Handler>) {
        let mut all = self.0.lock();
        assert!(!all.contains_key(&tag), "two services have tag {tag}");
        all.entry(tag).or_insert(handler);
    }

    /// `None` unless the message is for a service.
    pub(super) fn handle(
        &self,
        from: BrokerId,
        message: &Bytes,
    ) -> Option<BoxFuture<'static, Vec<Bytes>>> {
        let (tag, request) = decode(message)?;
        let handler = self.0.lock().get(&tag).cloned();
        Some(match handler {
            Some(handler) => handler.handle(from, request),
            None => Box::pin(async { Vec::new() }),
        })
    }
}

impl fmt::Debug for Handlers {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_set().entries(self.0.lock().keys()).finish()
    }
}

struct Server<T, Q: 'static, A: 'static> {
    service: &'static Service<Q, A>,
    /// Weak, because the broker owns its handlers.
    owner: Weak<T>,
    respond: Respond<T, Q, A>,
}

impl<T: Send + Sync + 'static, Q, A> Handler for Server<T, Q, A> {
    fn handle(&self, from: BrokerId, request: Bytes) -> BoxFuture<'static, Vec<Bytes>> {
        let asked = self
            .owner
            .upgrade()
            .zip((self.service.request.decode)(request));
        let response = asked.map(|(owner, request)| (self.respond)(owner, from, request));
        let encode = self.service.response.encode;
        Box::pin(async move {
            match response {
                Some(response) => response.await.iter().map(encode).collect(),
                None => Vec::new(),
            }
        })
    }
}
