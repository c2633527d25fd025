//! Requests that lie about lengths and counts.

use bytes::Bytes;
use proptest::prelude::{ProptestConfig, any, proptest};
use sq_protocol::message::RequestError;
use sq_protocol::schema::MAX_ITEMS;
use sq_protocol::table::ApiId;

use super::make::{every_version, raw, request};
use crate::alloc::{Asked, measure};
use crate::wire::decode;

/// The allowed allocation per frame byte: the worst ratio of decoded to encoded size, doubled for vector growth.
const GROWTH: usize = 300;

fn assert_modest(frame: &Bytes, asked: Asked) {
    let most = 4096 + GROWTH * frame.len();
    assert!(
        asked.peak <= most,
        "{asked:?} for {} bytes: {frame:?}",
        frame.len()
    );
}

/// Decodes within the memory bound. If the schema check passes, `kafka-protocol` must agree on all
/// lengths and may reject only strings and tags.
fn decode_modestly(frame: &Bytes) -> bool {
    let (result, asked) = measure(|| decode(frame.clone()));
    assert_modest(frame, asked);
    if let Err(RequestError::Content { reason, .. }) = &result {
        let about = ["utf-8", "Tag "].iter().any(|word| reason.contains(word));
        assert!(
            about,
            "the walk and the decoder disagree: {reason}: {frame:?}"
        );
    }
    result.is_ok()
}

/// A few bytes can declare `i32::MAX` elements.
#[test]
fn a_tiny_frame_with_a_huge_count_allocates_little() {
    let lie = raw(3, 0, false, &i32::MAX.to_be_bytes());
    assert!(!decode_modestly(&lie));
}

#[test]
fn every_prefix_of_every_request_is_refused() {
    for seed in 0..sq_sim::test_scale(1, 4) {
        for (api, version) in every_version() {
            let (_, frame) = request(seed, api, version);
            for end in 0..frame.len() {
                assert!(
                    !decode_modestly(&frame.slice(..end)),
                    "{api:?} {version}, {end} bytes"
                );
            }
        }
    }
}

/// Writes each invalid length at every position.
#[test]
fn an_invalid_length_at_any_position_allocates_little() {
    let lies: [&[u8]; 8] = [
        &[0x7f, 0xff, 0xff, 0xff],
        &[0x80, 0x00, 0x00, 0x00],
        &[0xff, 0xff, 0xff, 0xfe],
        &[0x00, 0xff, 0xff, 0xff],
        &[0xff, 0xff, 0xff, 0xff, 0x0f],
        &[0xff, 0xff, 0xff, 0xff, 0xff],
        &[0x7f, 0xff],
        &[0x80, 0x00],
    ];
    let (mut refused, mut accepted) = (0, 0);
    for (api, version) in every_version() {
        let (_, frame) = request(1, api, version);
        for at in sq_sim::test_sample(4, 8..frame.len()) {
            for lie in lies.iter().filter(|lie| at + lie.len() <= frame.len()) {
                let mut lying = frame.to_vec();
                lying[at..at + lie.len()].copy_from_slice(lie);
                let accepts = decode_modestly(&lying.into());
                refused += usize::from(!accepts);
                accepted += usize::from(accepts);
            }
        }
    }
    // Both outcomes occur, because most positions hold plain numbers that accept any value.
    assert!(
        refused > sq_sim::test_scale(500, 2_000) && accepted > sq_sim::test_scale(500, 2_000),
        "{refused} refused, {accepted} accepted"
    );
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(32))]

    #[test]
    fn flipped_bits_are_decoded_with_bounded_memory(seed in any::<u64>(), flips in any::<[u16; 3]>()) {
        for (api, version) in every_version() {
            let (_, frame) = request(seed, api, version);
            let mut noisy = frame.to_vec();
            for flip in flips {
                let bit = usize::from(flip) % (8 * (noisy.len() - 4)) + 32;
                noisy[bit / 8] ^= 1 << (bit % 8);
            }
            decode_modestly(&noisy.into());
        }
    }

    #[test]
    fn an_arbitrary_body_is_decoded_with_bounded_memory(
        bytes in proptest::collection::vec(any::<u8>(), 0..200),
    ) {
        for (api, version) in every_version() {
            decode_modestly(&raw(api.key(), version, api.is_flexible(version), &bytes));
        }
    }
}

/// Three bytes can decode to a 100-byte structure, so even a valid frame could grow thirtyfold. The
/// element count is therefore limited.
#[test]
fn the_element_count_of_a_valid_request_is_limited() {
    let topics = |count: usize| {
        let mut body = vec![0_u8; 1 + 2 + 4]; // no transactional id, acks, timeout
        let mut announced = u32::try_from(count + 1).unwrap();
        while announced >= 0x80 {
            body.push(announced.to_le_bytes()[0] | 0x80);
            announced >>= 7;
        }
        body.push(announced.to_le_bytes()[0]);
        body.extend([1, 1, 0].repeat(count)); // an empty name, no partitions, no tags
        body.push(0);
        raw(ApiId::Produce.key(), 11, true, &body)
    };
    assert!(decode(topics(MAX_ITEMS)).is_ok());
    let (result, asked) = measure(|| decode(topics(MAX_ITEMS + 1)));
    assert!(
        result
            .unwrap_err()
            .to_string()
            .contains("more than 250000 elements")
    );
    assert!(asked.peak < 4_000_000, "{asked:?}");
}
