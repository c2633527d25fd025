//! Request round trips in every version.

use bytes::Bytes;
use kafka_protocol::messages as kafka;
use kafka_protocol::protocol::Decodable;
use proptest::prelude::{ProptestConfig, any, proptest};
use sq_protocol::message::RequestError;
use sq_protocol::table::{AnyRequest, ApiId};

use super::make::{every_version, raw, request};
use crate::wire::decode;

proptest! {
    #![proptest_config(ProptestConfig::with_cases(sq_sim::test_scale(16, 256)))]

    #[test]
    fn every_version_of_every_request_round_trips(seed in any::<u64>()) {
        for (api, version) in every_version() {
            let (body, frame) = request(seed, api, version);
            let (head, decoded) = decode(frame).unwrap_or_else(|e| panic!("{api:?} {version}: {e}"));
            assert_eq!((head.api, head.version, head.correlation_id), (api, version, 77));
            assert_eq!(format!("{decoded:?}"), format!("{body:?}"), "{api:?} {version}");
        }
    }

    /// librdkafka 2.1.1 and later append three bytes to a request for all topics. Kafka ignores
    /// them; rejecting them breaks topic listing.
    #[test]
    fn trailing_bytes_after_a_request_are_ignored(seed in any::<u64>(), extra in any::<[u8; 3]>()) {
        for (api, version) in every_version() {
            let (body, frame) = request(seed, api, version);
            let frame = [&frame[..], &extra].concat();
            let (_, decoded) = decode(frame.into()).unwrap();
            assert_eq!(format!("{decoded:?}"), format!("{body:?}"), "{api:?} {version}");
        }
    }
}

#[test]
fn produce_records_are_decoded_without_copying() {
    let mut found = 0;
    for seed in 0..20 {
        let (_, frame) = request(seed, ApiId::Produce, 11);
        let within = frame.as_ptr_range();
        let AnyRequest::Produce(body) = decode(frame).unwrap().1 else {
            unreachable!()
        };
        for part in body
            .topic_data
            .iter()
            .flat_map(|topic| &topic.partition_data)
        {
            if let Some(records) = part.records.as_ref().filter(|records| !records.is_empty()) {
                assert!(within.contains(&records.as_ptr()));
                found += 1;
            }
        }
    }
    assert!(found > 0);
}

#[test]
fn an_unsupported_api_or_version_fails_without_a_response() {
    for (key, version) in [
        (-1, 0),
        (8, 11),
        (9999, 0),
        (1, 3),
        (1, 19),
        (3, -1),
        (3, 99),
        (0, -1),
        (0, 14),
    ] {
        let error = decode(raw(key, version, false, &[0; 40])).unwrap_err();
        let text = error.to_string();
        assert!(
            text.contains("77") && text.contains("not supported"),
            "{text}"
        );
        assert!(error.answer().is_none(), "{key} {version}");
    }
    for length in 0..8 {
        let error = decode(Bytes::from(vec![0; length])).unwrap_err();
        assert!(matches!(error, RequestError::NoHeader { length: l } if l == length));
    }
}

/// A client with a newer `ApiVersions` than the broker must get a version 0 response, whatever it
/// sent, and the connection must stay usable.
#[test]
fn api_versions_of_an_unknown_version_is_answered_in_version_0() {
    for version in [6, 127, i16::MAX, -1] {
        for rest in [&b""[..], b"\x00\xff\xff\xff\xff\x0f", &[7; 100]] {
            let error = decode(raw(18, version, false, rest)).unwrap_err();
            let answer = error.answer().unwrap();
            let mut bytes = Bytes::from(answer.chunks().concat());
            assert_eq!(
                bytes.split_to(4)[..],
                u32::to_be_bytes(answer.len() as u32 - 4)
            );
            assert_eq!(bytes.split_to(4)[..], 77_u32.to_be_bytes());
            let body = kafka::ApiVersionsResponse::decode(&mut bytes, 0).unwrap();
            assert!(bytes.is_empty());
            assert_eq!(body.error_code, 35);
            let own = body.api_keys.iter().find(|key| key.api_key == 18).unwrap();
            assert_eq!((own.min_version, own.max_version), (0, 5));
        }
    }
}

/// Produce 0 to 2 are advertised so that librdkafka compresses. They are rejected in their own
/// response layout, without parsing the message sets.
#[test]
fn old_produce_requests_are_refused_in_their_own_layout() {
    let old_messages = [0x55; 90];
    for version in 0..=2_i16 {
        let mut body = Vec::new();
        body.extend(1_i16.to_be_bytes()); // acks
        body.extend(1000_i32.to_be_bytes()); // timeout
        body.extend(2_i32.to_be_bytes()); // topics
        for (name, partitions) in [("a", &[3, 4][..]), ("orders", &[0])] {
            body.extend((name.len() as i16).to_be_bytes());
            body.extend(name.as_bytes());
            body.extend((partitions.len() as i32).to_be_bytes());
            for partition in partitions {
                body.extend(i32::to_be_bytes(*partition));
                body.extend((old_messages.len() as i32).to_be_bytes());
                body.extend(old_messages);
            }
        }
        let answer = decode(raw(0, version, false, &body))
            .unwrap_err()
            .answer()
            .unwrap();

        let mut wanted = Vec::new();
        wanted.extend(77_i32.to_be_bytes());
        wanted.extend(2_i32.to_be_bytes());
        for (name, partitions) in [("a", &[3, 4][..]), ("orders", &[0])] {
            wanted.extend((name.len() as i16).to_be_bytes());
            wanted.extend(name.as_bytes());
            wanted.extend((partitions.len() as i32).to_be_bytes());
            for partition in partitions {
                wanted.extend(i32::to_be_bytes(*partition));
                wanted.extend(35_i16.to_be_bytes());
                wanted.extend((-1_i64).to_be_bytes());
                if version == 2 {
                    wanted.extend((-1_i64).to_be_bytes());
                }
            }
        }
        if version >= 1 {
            wanted.extend(0_i32.to_be_bytes());
        }
        let bytes = answer.chunks().concat();
        assert_eq!(bytes[4..], wanted, "version {version}");
        assert_eq!(bytes[..4], (wanted.len() as u32).to_be_bytes());

        // Neither acks=0 nor a malformed request gets a response.
        body[1] = 0;
        assert!(
            decode(raw(0, version, false, &body))
                .unwrap_err()
                .answer()
                .is_none()
        );
        body[1] = 1;
        body.pop();
        assert!(
            decode(raw(0, version, false, &body))
                .unwrap_err()
                .answer()
                .is_none()
        );
    }
}
