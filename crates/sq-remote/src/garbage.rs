//! The format of a garbage list: the objects that no manifest from a given number on lists.
//!
//! ```text
//!   0  magic "SQGL"         4
//!   4  version = 1          2
//!   6  objects                  8 each, sorted: the object id XOR both halves of the topic id
//!   …  CRC-32               4   of all before
//! ```
//!
//! An object of no bytes is no list. It makes those before it void.

use std::collections::BTreeSet;

use bytes::{BufMut, Bytes};

use crate::keys::ObjectKey;

/// The magic and the version.
const HEADER: &[u8; 6] = b"SQGL\0\x01";

#[derive(Debug, Default, PartialEq, Eq)]
pub struct GarbageList(BTreeSet<u64>);

/// The numbers of the stored lists, in order.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct GarbageLists {
    /// Those from before a take-over. The last is the empty object that says so.
    pub void: Vec<u64>,
    pub valid: Vec<u64>,
}

/// A restored topic may repeat the object ids of its source.
fn fingerprint(key: ObjectKey) -> u64 {
    let (high, low) = key.partition.topic.uuid().as_u64_pair();
    key.id ^ high ^ low
}

impl GarbageList {
    pub fn new(objects: impl IntoIterator<Item = ObjectKey>) -> Self {
        Self(objects.into_iter().map(fingerprint).collect())
    }

    pub fn extend(&mut self, objects: impl IntoIterator<Item = ObjectKey>) {
        self.0.extend(objects.into_iter().map(fingerprint));
    }

    pub fn contains(&self, key: ObjectKey) -> bool {
        self.0.contains(&fingerprint(key))
    }

    pub fn encode(&self) -> Bytes {
        let mut out = HEADER.to_vec();
        self.0.iter().for_each(|object| out.put_u64(*object));
        out.put_u32(crc32fast::hash(&out));
        out.into()
    }

    /// `None` if it is damaged, or of another version.
    pub fn decode(bytes: &[u8]) -> Option<Self> {
        let (content, crc) = bytes.split_last_chunk()?;
        let (objects, rest) = content.strip_prefix(HEADER)?.as_chunks();
        (rest.is_empty() && crc32fast::hash(content) == u32::from_be_bytes(*crc))
            .then(|| Self(objects.iter().copied().map(u64::from_be_bytes).collect()))
    }
}

#[test]
fn a_garbage_list_round_trips_and_any_damage_is_refused() {
    let list = GarbageList([3, u64::MAX].into());
    let bytes = list.encode();
    assert_eq!(GarbageList::decode(&bytes), Some(list));
    for at in 0..bytes.len() {
        let mut flipped = bytes.to_vec();
        flipped[at] ^= 1;
        assert_eq!(GarbageList::decode(&flipped), None);
        assert_eq!(GarbageList::decode(&bytes[..at]), None);
    }
}
