//! The fuzz target of this crate's parsers.

use bytes::{BufMut, Bytes};
use sq_meta::TierObject;

use crate::object::{Encoder, decode_index, put_footer};
use crate::{GarbageList, Keys, Manifest};

/// Decodes `bytes` as a key, a manifest, a garbage list, a table of sockets, an index and a block,
/// with the checksums that those need.
///
/// # Panics
/// If what was accepted encodes differently.
pub fn check_any_bytes(bytes: &[u8]) {
    let (keys, text) = (Keys::new("c"), String::from_utf8_lossy(bytes));
    let _ = (keys.parse_manifest(&text), keys.parse_object(&text));
    let _ = (keys.parse_mark(&text), GarbageList::decode(bytes));
    #[cfg(feature = "s3")]
    let _ = crate::store::cloud::send_queues::parse(&text, 80);
    if let Ok(manifest) = Manifest::decode(bytes) {
        assert_eq!(manifest.encode(), bytes);
    }
    let Some((&[end, blocks], rest)) = bytes.split_first_chunk() else {
        return;
    };
    let mut object = TierObject::empty(1, 0, 0);
    (object.end, object.blocks, object.bytes) = (end.into(), blocks.into(), rest.len() as u64 + 54);
    let mut index = rest.to_vec();
    put_footer(&mut index, &object);
    let _ = decode_index(&object, &index);

    let mut index = u64::from(end).to_be_bytes().to_vec();
    index.put_u32(u32::try_from(rest.len()).unwrap_or(0));
    index.put_i64(0);
    index.put_u32(crc32fast::hash(rest));
    object.blocks = 1;
    put_footer(&mut index, &object);
    let content = Bytes::copy_from_slice(rest);
    for block in decode_index(&object, &index).unwrap_or_default() {
        if block.verify(&content).is_ok() {
            let entries: Vec<_> = block.entries(content.clone()).collect();
            let mut encoder = Encoder::new(TierObject::empty(1, 0, 0), usize::MAX);
            assert_eq!(encoder.encode(&entries), content);
        }
    }
}
