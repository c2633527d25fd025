//! Checks every schema in the API table against the decoder, using requests generated from it.

use bytes::{BufMut, Bytes};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::Kind;
use crate::message::RequestFrame;
use crate::table::{AnyRequest, ApiId};

struct Generator {
    rng: StdRng,
    version: i16,
    flexible: bool,
    out: Vec<u8>,
}

impl Generator {
    fn value(&mut self, kind: Kind, nullable: bool) {
        let length = self.rng.random_range(-i8::from(nullable)..4);
        match kind {
            Kind::Nested(_) if nullable => self.out.put_i8(if length < 0 { -1 } else { 1 }),
            Kind::Fixed(_) | Kind::Nested(_) => {}
            _ if self.flexible => self.out.put_i8(length + 1),
            Kind::Text => self.out.put_i16(length.into()),
            _ => self.out.put_i32(length.into()),
        }
        match kind {
            _ if length < 0 => {}
            Kind::Fixed(size) => self.out.put_bytes(0, size),
            Kind::Text | Kind::Blob => self.out.put_bytes(b'a', length.unsigned_abs().into()),
            Kind::List(element) => (0..length).for_each(|_| self.value(*element, false)),
            Kind::Nested(structure) => {
                let version = self.version;
                for field in structure.fields.iter().filter(|f| f.versions.has(version)) {
                    self.value(field.kind, field.null.has(version));
                }
                self.out.put_bytes(0, self.flexible.into());
            }
        }
    }
}

fn for_each_body(mut test: impl FnMut(ApiId, i16, Vec<u8>)) {
    for &api in ApiId::ALL {
        for version in api.versions() {
            for seed in 0..12 {
                let mut generator = Generator {
                    rng: StdRng::seed_from_u64(seed),
                    version,
                    flexible: api.is_flexible(version),
                    out: Vec::new(),
                };
                generator.value(Kind::Nested(api.schema()), false);
                test(api, version, generator.out);
            }
        }
    }
}

fn passes_check(api: ApiId, version: i16, body: &[u8]) -> bool {
    let mut frame = [api.key(), version, 0, 7, -1]
        .map(i16::to_be_bytes)
        .concat();
    frame.put_bytes(0, api.is_flexible(version).into());
    frame.put_slice(body);
    RequestFrame::new(frame.into()).is_ok()
}

#[test]
fn schemas_and_decoders_consume_the_same_bytes() {
    for_each_body(|api, version, body| {
        assert!(passes_check(api, version, &body), "{api:?} v{version}");
        if let Some((_, truncated)) = body.split_last() {
            assert!(!passes_check(api, version, truncated), "{api:?} v{version}");
        }
        let mut body = Bytes::from(body);
        let decoded = api.decode(&mut body, version);
        assert!(
            decoded.is_ok() && body.is_empty(),
            "{api:?} v{version}: {decoded:?}"
        );
    });
}

#[test]
fn corrupt_lengths_never_reach_the_decoder() {
    let mut rng = StdRng::seed_from_u64(1);
    for_each_body(|api, version, body| {
        for at in 0..body.len() {
            let mut body = body.clone();
            body[at] = [0, 1, 2, 0x7f, 0xff][rng.random_range(0..5)];
            if passes_check(api, version, &body)
                && let Err(error) = api.decode(&mut body.into(), version)
            {
                let error = format!("{error:#}");
                assert!(
                    error.contains("utf-8") || error.contains("Tag "),
                    "{api:?} v{version}: {error}"
                );
            }
        }
    });
}

#[test]
fn offset_commit_v0_and_v1_decode_like_v2() {
    let decode = |version, parts: &[&[u8]]| match ApiId::OffsetCommit
        .decode(&mut parts.concat().into(), version)
    {
        Ok(AnyRequest::OffsetCommit(request)) => request,
        other => panic!("{other:?}"),
    };
    let (group, member, metadata, time) =
        (b"\0\x01g", b"\0\0\0\x05\0\x01m", b"\0\x01x", &[0xff; 8]);
    let offsets = b"\0\0\0\x01\0\x01t\0\0\0\x01\0\0\0\x03\0\0\0\0\0\0\0\x2a";
    let v2 = decode(2, &[group, member, time, offsets, metadata]);
    assert_eq!(v2.topics[0].partitions[0].committed_offset, 42);
    assert_eq!(decode(1, &[group, member, offsets, time, metadata]), v2);
    let anonymous = v2
        .with_generation_id_or_member_epoch(-1)
        .with_member_id("".into());
    assert_eq!(decode(0, &[group, offsets, metadata]), anonymous);
}

#[test]
fn limits_match_the_manual() {
    sq_util::testing::assert_limit("Array elements per request", super::MAX_ITEMS);
}
