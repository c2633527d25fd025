//! The `mirror` fuzz target: any bytes as an answer of the source.

use bytes::Bytes;
use kafka_protocol::messages as kafka;
use kafka_protocol::protocol::Request;
use sq_protocol::batch::{BatchHeader, checksum};
use sq_protocol::schema::{check_response, highest_checked_version};

use crate::copy::batch::Comparison;
use crate::copy::cursor::{Answer, Cursor, Local};
use crate::copy::outcomes::Lookahead;

/// The first byte selects a response or a partition's records, and the second a version or an offset.
pub fn run(input: &[u8]) {
    let [kind, variant, bytes @ ..] = input else {
        return;
    };
    let version = i16::from(*variant % 16);
    match kind % 14 {
        0 => response::<kafka::ApiVersionsRequest>(bytes, version),
        1 => response::<kafka::SaslHandshakeRequest>(bytes, version),
        2 => response::<kafka::SaslAuthenticateRequest>(bytes, version),
        3 => response::<kafka::MetadataRequest>(bytes, version),
        4 => response::<kafka::DescribeConfigsRequest>(bytes, version),
        5 => response::<kafka::FetchRequest>(bytes, version),
        6 => response::<kafka::ListOffsetsRequest>(bytes, version),
        7 => response::<kafka::ListGroupsRequest>(bytes, version),
        8 => response::<kafka::OffsetFetchRequest>(bytes, version),
        9 => response::<kafka::ListConfigResourcesRequest>(bytes, version),
        10 => {
            response::<kafka_protocol::messages::DescribeShareGroupOffsetsRequest>(bytes, version);
        }
        11 => response::<sq_protocol::admin::cluster::ClusterAdminRequest>(bytes, version),
        _ => records(bytes.to_vec(), (*variant).into()),
    }
}

fn response<R: Request>(frame: &[u8], version: i16) {
    let version = version.min(highest_checked_version(R::KEY).unwrap_or(0));
    if let (Ok(()), Some(id)) = (check_response(frame, R::KEY, version), frame.first_chunk()) {
        let (frame, id) = (Bytes::copy_from_slice(frame), i32::from_be_bytes(*id));
        drop(sq_client::codec::decode::<R>(frame, version, id));
    }
}

/// Whatever the source sends, the new batches are contiguous and nothing beyond them is deleted.
fn records(mut bytes: Vec<u8>, end: u64) {
    // Right checksums let the fuzzer reach what follows them.
    let mut rest = &mut *bytes;
    while let Some(size) = BatchHeader::parse(rest).and_then(|header| header.size())
        && let Some((batch, after)) = std::mem::take(&mut rest).split_at_mut_checked(size)
    {
        let crc = checksum(batch).to_be_bytes();
        batch
            .iter_mut()
            .skip(17)
            .zip(crc)
            .for_each(|(to, b)| *to = b);
        rest = after;
    }
    let answer = Answer {
        offsets: end / 2..2 * end,
        stable: 2 * end,
        may_drop_markers: !end.is_multiple_of(4),
        records: bytes.into(),
        aborted: (end % 2 == 1).then(|| vec![(0, end)]),
    };
    let local = Local {
        offsets: 0..end,
        delete_retention_ms: end.is_multiple_of(3).then_some(0),
        open: end.is_multiple_of(5).then_some(0).into_iter().collect(),
    };
    let Ok(plan) = Cursor::new(end, 0, 0).plan(&answer, &local, &mut Lookahead::default(), 0)
    else {
        return;
    };
    let mut at = end;
    for batch in &plan.new {
        assert!(batch.offsets.start == at && batch.offsets.end > at);
        at = batch.offsets.end;
    }
    assert!(plan.delete_before.is_none_or(|start| start <= end / 2));
    if let Some(first) = plan.new.first() {
        let mut comparison = Comparison::new(plan.known, true);
        drop(comparison.check(&(end.saturating_sub(1)..end), &first.bytes, Some(true)));
    }
}

#[cfg(test)]
proptest::proptest! {
    #[test]
    fn any_bytes_are_refused_or_decoded(input in proptest::collection::vec(0..4_u8, 0..100), kind: u8) {
        run(&[&[kind, kind / 16][..], &input].concat());
    }
}
