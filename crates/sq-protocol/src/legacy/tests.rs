//! Compares each old layout with the oldest that `kafka-protocol` has.

use bytes::Bytes;
use kafka_protocol::messages as kafka;
use kafka_protocol::protocol::{Decodable, Message};

use crate::message::{RequestFrame, RequestHead};
use crate::table::{AnyResponse, ApiId};

/// A message in hex, where `'t` is a string. Only the new layout has the words that start with `+`,
/// and only the old one those that start with `-`.
fn layout(words: &str, is_old: bool) -> Vec<u8> {
    let kept = words.split_whitespace();
    let kept = kept.filter(|word| !word.starts_with(if is_old { '+' } else { '-' }));
    let mut out = Vec::new();
    for word in kept.map(|word| word.trim_start_matches(['+', '-'])) {
        if let Some(text) = word.strip_prefix('\'') {
            out.extend(u16::try_from(text.len()).unwrap().to_be_bytes());
            out.extend(text.bytes());
        } else {
            let digits = (0..word.len()).step_by(2).map(|at| &word[at..at + 2]);
            out.extend(digits.map(|byte| u8::from_str_radix(byte, 16).unwrap()));
        }
    }
    out
}

fn frame(api: ApiId, version: i16, body: &[u8]) -> Bytes {
    let header = [api.key(), version, 0, 7, -1].map(i16::to_be_bytes);
    let tags = vec![0; api.is_flexible(version).into()];
    [header.as_flattened(), &tags, body].concat().into()
}

#[test]
fn old_requests_decode_like_the_oldest_current_version() {
    let topic = "00000001 't 00000002 0003 00000000 00000001 'k ffff 00000064";
    let epochs = "00000001 't 00000001 00000003 +ffffffff 00000005";
    let filter = "02 ffff +03 'User:a ffff 04 03";
    let offsets = "ffffffff 00000001 't 00000001 00000003 fffffffffffffffe -00000009";
    let markers = "-00000001 +02 0000000000000009 0002 01 -00000001 -'t +020274 \
                   -00000001 +02 00000003 +00 00000004 +0000";
    for (api, old, new, words) in [
        (ApiId::ListOffsets, 0, 1, offsets),
        // A trailing byte is not version 1's flag.
        (ApiId::CreateTopics, 0, 2, &format!("{topic} -01 +00")),
        (ApiId::CreateTopics, 1, 2, &format!("{topic} 01")),
        (ApiId::DeleteTopics, 0, 1, "00000001 't 00000064"),
        (ApiId::OffsetForLeaderEpoch, 0, 2, epochs),
        (ApiId::OffsetForLeaderEpoch, 1, 2, epochs),
        (ApiId::WriteTxnMarkers, 0, 1, markers),
        (ApiId::DescribeAcls, 0, 1, filter),
        (ApiId::DescribeAcls, 0, 1, "02 ' +03 ffff '* 04 03"),
        (ApiId::CreateAcls, 0, 1, "00000001 02 't +03 'u '* 04 03"),
        (ApiId::DeleteAcls, 0, 1, &format!("00000001 {filter}")),
        (ApiId::DescribeConfigs, 0, 1, "00000001 02 't ffffffff +00"),
    ] {
        let [expected, found] = [new, old].map(|version| {
            let frame = frame(api, version, &layout(words, version == old));
            let (_, request) = RequestFrame::new(frame).unwrap().decode().unwrap();
            format!("{request:?}")
        });
        assert_eq!(found, expected, "{api:?} v{old}");
    }
}

fn assert_response<M>(api: ApiId, version: i16, words: &str)
where
    M: Decodable + Message + Into<AnyResponse>,
{
    let body = M::decode(&mut Bytes::from(layout(words, false)), M::VERSIONS.min).unwrap();
    let head = RequestHead {
        api,
        version,
        correlation_id: 7,
    };
    let encoded = head.encode_response(body.into()).unwrap().chunks().concat();
    assert_eq!(encoded[8..], layout(words, true), "{api:?} v{version}");
}

#[test]
fn old_responses_leave_out_the_newer_fields() {
    use ApiId as A;
    let offsets = "00000001 't 00000002 \
                   00000000 0000 +0000000000000064 -00000001 0000000000000000 \
                   00000001 0003 +ffffffffffffffff +ffffffffffffffff -00000000";
    assert_response::<kafka::ListOffsetsResponse>(A::ListOffsets, 0, offsets);
    let created = "+00000000 00000001 't 0024";
    for (version, message) in [(0, "+'exists"), (1, "'exists")] {
        let words = format!("{created} {message}");
        assert_response::<kafka::CreateTopicsResponse>(A::CreateTopics, version, &words);
    }
    assert_response::<kafka::DeleteTopicsResponse>(A::DeleteTopics, 0, created);
    for (version, epoch) in [(0, "+00000005"), (1, "00000005")] {
        let words =
            format!("+00000000 00000001 't 00000001 0000 00000003 {epoch} 0000000000000009");
        let api = A::OffsetForLeaderEpoch;
        assert_response::<kafka::OffsetForLeaderEpochResponse>(api, version, &words);
    }
    let markers = "-00000001 +02 0000000000000009 -00000001 -'t +020274 \
                   -00000001 +02 00000003 002f +00000000";
    assert_response::<kafka::WriteTxnMarkersResponse>(A::WriteTxnMarkers, 0, markers);
    let acls = "00000000 0000 ffff 00000001 02 't +03 00000001 'u '* 04 03";
    assert_response::<kafka::DescribeAclsResponse>(A::DescribeAcls, 0, acls);
    let created = "00000000 00000001 002a 'invalid";
    assert_response::<kafka::CreateAclsResponse>(A::CreateAcls, 0, created);
    let deleted = "00000000 00000001 0000 ffff 00000001 002a 'why 02 't +03 'u '* 04 03";
    assert_response::<kafka::DeleteAclsResponse>(A::DeleteAcls, 0, deleted);
    let configs = "00000000 00000001 0000 ffff 02 't 00000002 \
                   'default 'v 00 +05 -01 00 +00000000 'secret ffff 01 +04 -00 01 +00000000";
    assert_response::<kafka::DescribeConfigsResponse>(A::DescribeConfigs, 0, configs);
}
