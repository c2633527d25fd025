//! Tells the operator about clients that are too old. Most of them report only a closed connection.

use std::collections::BTreeSet;
use std::net::IpAddr;

use parking_lot::Mutex;
use sq_config::CompressionType;
use sq_protocol::batch::{BatchError, too_old};
use sq_protocol::fetch::ZSTD_SINCE;
use sq_protocol::message::RequestHead;
use sq_protocol::table::{AnyRequest, ApiId};
use sq_security::Session;
use sq_sim::Instant;
use sq_util::log_throttle::LogThrottle;
use sq_util::quote::quote;

use crate::topics::Topics;

/// The clients that are remembered. Warnings about further ones are throttled instead.
const MAX_CLIENTS: usize = 1_000;

/// A way of being too old.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Cause {
    MessageFormat,
    Zstd,
    SharePreview,
}

impl Cause {
    /// For a version that is no longer served.
    pub(crate) fn of_version(head: RequestHead) -> Option<Self> {
        match head.api {
            _ if !head.is_too_old() => None,
            ApiId::Produce | ApiId::Fetch => Some(Self::MessageFormat),
            _ => Some(Self::SharePreview),
        }
    }

    /// For a served version whose handler will refuse the records.
    pub(crate) fn of_request(topics: &Topics, version: i16, request: &AnyRequest) -> Option<Self> {
        match request {
            // A producer writes all its batches in one format.
            AnyRequest::Produce(request) => {
                let first = request.topic_data.first()?.partition_data.first()?;
                match too_old(first.records.as_deref()?, version)? {
                    BatchError::ZstdTooEarly { .. } => Some(Self::Zstd),
                    _ => Some(Self::MessageFormat),
                }
            }
            AnyRequest::Fetch(request) if version < ZSTD_SINCE => {
                let current = topics.current();
                let named = request.topics.iter();
                let mut found = named.filter_map(|topic| current.by_name(&topic.topic));
                found
                    .any(|topic| topic.compression == CompressionType::Zstd)
                    .then_some(Self::Zstd)
            }
            _ => None,
        }
    }

    fn problem_and_remedy(self) -> (&'static str, &'static str) {
        const SET_VERSION: &str = "Set its Kafka version to 2.1.0 or later (kafka_version in Telegraf's \
            consumer, Config.Version in sarama, api_version in kafka-python), or upgrade it";
        match self {
            Self::MessageFormat => (
                "it uses a message format from before Kafka 0.11",
                SET_VERSION,
            ),
            Self::Zstd => ("its request version cannot carry zstd records", SET_VERSION),
            Self::SharePreview => (
                "it uses the early access version of share groups",
                "Upgrade it to a client for Kafka 4.1 or later",
            ),
        }
    }
}

/// The clients that have been reported. Many share a default client id, so the address counts too.
#[derive(Debug, Default)]
pub(crate) struct OldClients {
    reported: Mutex<BTreeSet<(IpAddr, String, Cause)>>,
    overflow: LogThrottle,
}

impl OldClients {
    /// Logs a warning, unless this client has had one for this cause.
    pub(crate) fn report(
        &self,
        session: &Session,
        client_id: &[u8],
        head: RequestHead,
        cause: Cause,
        now: Instant,
    ) {
        let client_id = quote(&String::from_utf8_lossy(client_id));
        if self.should_log((session.peer.ip(), client_id.clone(), cause), now) {
            let (problem, remedy) = cause.problem_and_remedy();
            tracing::warn!(?client_id, peer = %session.peer, principal = ?session.principal.as_str(),
                api = ?head.api, version = head.version, "client is too old: {problem}. {remedy}");
        }
    }

    fn should_log(&self, client: (IpAddr, String, Cause), now: Instant) -> bool {
        let mut reported = self.reported.lock();
        if reported.len() < MAX_CLIENTS {
            return reported.insert(client);
        }
        !reported.contains(&client) && self.overflow.should_log(now).is_some()
    }
}

#[test]
fn memory_and_warnings_stay_bounded_with_ever_new_client_ids() {
    use sq_sim::Clock;
    let (clients, clock) = (OldClients::default(), sq_sim::VirtualClock::new());
    let logs = |id: &usize| {
        let client = ([127, 0, 0, 1].into(), id.to_string(), Cause::Zstd);
        clients.should_log(client, clock.now())
    };
    assert_eq!((0..3 * MAX_CLIENTS).filter(logs).count(), MAX_CLIENTS + 1);
    assert_eq!(clients.reported.lock().len(), MAX_CLIENTS);
    clock.advance(std::time::Duration::from_mins(1));
    assert!(!logs(&0) && logs(&usize::MAX));
}
