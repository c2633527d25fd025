//! The bytes and the failures of peer services.

use prost::Message;

use super::cluster::TestCluster;
use super::*;
use crate::model::messages::{Keys, Request};
use crate::peer::Lane;
use crate::replicator::services::{Codec, Service, Unanswered, decode, encode};

/// The request as version 0.1.4 declares it.
#[derive(Clone, PartialEq, Message)]
struct Released {
    #[prost(message, required, tag = "1")]
    key: SegmentKey,
    #[prost(bytes = "bytes", optional, tag = "8")]
    query: Option<Bytes>,
    #[prost(bytes = "bytes", optional, tag = "9")]
    control: Option<Bytes>,
    #[prost(bytes = "bytes", optional, tag = "10")]
    follow: Option<Bytes>,
    #[prost(bytes = "bytes", optional, tag = "11")]
    share: Option<Bytes>,
}

#[test]
fn requests_have_the_released_bytes() {
    assert_eq!(encode(8, &"hi".into()), b"\x0a\x00\x42\x02hi"[..]);
    for tag in 8..=11 {
        for len in [0, 1, 300] {
            let request = Bytes::from(vec![7; len]);
            let field = |own| (tag == own).then(|| request.clone());
            let released = Released {
                key: SegmentKey::default(),
                query: field(8),
                control: field(9),
                follow: field(10),
                share: field(11),
            };
            let message = encode(tag, &request);
            assert_eq!(message, released.encode_to_vec());
            assert_eq!(decode(&message), Some((tag, request)));
            assert!((0..message.len()).all(|end| decode(&message.slice(..end)).is_none()));
        }
    }
    for call in [
        Call::Roll(()),
        Call::Sizes(Keys::default()),
        Call::Rates(()),
    ] {
        let request = Request {
            key: SegmentKey::default(),
            call: Some(call),
        };
        assert_eq!(decode(&request.encode_to_vec().into()), None);
    }
}

const fn service(tag: u32) -> Service<u64, u64> {
    Service {
        tag,
        lane: Lane::Control,
        feature: None,
        request: Codec::PROTOBUF,
        response: Codec::DELIMITED,
    }
}

#[tokio::test(start_paused = true)]
async fn a_call_tells_unsupported_from_silent() {
    static SLEEP: Service<u64, u64> = service(40);
    let mut cluster = TestCluster::start(&[0; 3], &[0], 4096).await;
    cluster.kill(2).await;
    let owner = Arc::new(());
    cluster
        .replicator(1)
        .services()
        .serve(&SLEEP, &owner, |_, _, seconds| {
            Box::pin(async move {
                cluster::pass(seconds).await;
                Some(seconds)
            })
        });
    let call = async |service: &Service<u64, u64>, to, seconds| {
        let services = cluster.replicator(0).services();
        services
            .call(service, BrokerId(to), &seconds, Duration::from_secs(2))
            .await
    };
    assert_eq!(call(&SLEEP, 1, 0).await, Ok(0));
    assert_eq!(call(&SLEEP, 1, 3).await, Err(Unanswered::Silent));
    assert_eq!(call(&SLEEP, 2, 0).await, Err(Unanswered::Silent));
    assert_eq!(call(&service(41), 1, 0).await, Err(Unanswered::Unsupported));
    drop(owner);
    assert_eq!(call(&SLEEP, 1, 0).await, Err(Unanswered::Unsupported));
}
