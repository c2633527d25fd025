//! Maps each key of a pass to its latest offset, in a table of fixed size.
//!
//! A key is known by 96 bits of a keyed hash. The hash key is random for each pass, so a producer
//! cannot cause a collision. By chance, a pass over a billion records has one in 10^13.

use siphasher::sip128::SipHasher13;

/// The hash in three words, then the offset above `base` plus one. All zeros if it is free.
type Slot = [u32; 4];

/// A key's hash, and the position at which the search for it begins.
#[derive(Clone, Copy, Debug)]
pub(super) struct Key {
    words: [u32; 3],
    home: usize,
}

#[derive(Debug)]
pub(super) struct KeyMap {
    hasher: SipHasher13,
    slots: Vec<Slot>,
    /// How many more keys fit. A fifth of the slots stays free, which keeps probes short.
    room: usize,
    base: u64,
}

impl KeyMap {
    /// The size of a map for `keys` keys.
    pub(super) fn bytes_for(keys: u64) -> usize {
        let slots = usize::try_from(keys.saturating_add(keys / 4 + 2)).unwrap_or(usize::MAX);
        slots.saturating_mul(size_of::<Slot>())
    }

    /// A map for up to `keys` keys at offsets from `base` on, within `max_bytes`.
    pub(super) fn new(base: u64, keys: u64, max_bytes: usize, seed: [u8; 16]) -> Self {
        let count = (Self::bytes_for(keys).min(max_bytes) / size_of::<Slot>()).max(2);
        Self {
            hasher: SipHasher13::new_with_key(&seed),
            slots: vec![[0; 4]; count],
            room: count - count.div_ceil(5),
            base,
        }
    }

    #[expect(
        clippy::cast_possible_truncation,
        reason = "each cast selects bits of the hash"
    )]
    pub(super) fn key(&self, bytes: &[u8]) -> Key {
        let hash = self.hasher.hash(bytes).as_u128();
        Key {
            words: [hash as u32, (hash >> 32) as u32, (hash >> 64) as u32],
            // It comes from the other bits, and scales them to the table without a division.
            home: (((hash >> 96) * self.slots.len() as u128) >> 32) as usize,
        }
    }

    /// Loads the slots of keys that are about to be used. In this short loop, their cache misses overlap.
    pub(super) fn preload(&self, keys: impl Iterator<Item = Key>) {
        let slots = keys.filter_map(|key| self.slots.get(key.home));
        std::hint::black_box(slots.fold(0, |all, slot| all | slot[3]));
    }

    /// Records a key's latest offset. Returns false if the map is full.
    pub(super) fn insert(&mut self, key: Key, offset: u64) -> bool {
        let at = self.probe(key);
        let (Some(slot), Ok(value)) = (
            self.slots.get_mut(at),
            u32::try_from(offset - self.base + 1),
        ) else {
            return false;
        };
        if slot[3] == 0 {
            let Some(room) = self.room.checked_sub(1) else {
                return false;
            };
            self.room = room;
        }
        *slot = [key.words[0], key.words[1], key.words[2], value];
        true
    }

    /// Makes every mapped record of `key` superseded. Takes no room.
    pub(super) fn supersede(&mut self, key: Key) {
        let at = self.probe(key);
        if let Some(slot) = self.slots.get_mut(at).filter(|slot| slot[3] != 0) {
            slot[3] = u32::MAX;
        }
    }

    /// Whether the key has a record after `offset`.
    pub(super) fn is_superseded(&self, key: Key, offset: u64) -> bool {
        let value = self.slots.get(self.probe(key)).map_or(0, |slot| slot[3]);
        value > 0 && self.base + u64::from(value) - 1 > offset
    }

    /// The position of a key's slot, or of the free one that it would take.
    fn probe(&self, key: Key) -> usize {
        let mut at = key.home;
        while self
            .slots
            .get(at)
            .is_some_and(|slot| slot[3] != 0 && slot[..3] != key.words)
        {
            at = if at + 1 == self.slots.len() {
                0
            } else {
                at + 1
            };
        }
        at
    }
}

#[test]
fn a_full_map_refuses_new_keys_and_still_updates_known_ones() {
    let mut map = KeyMap::new(1_000, u64::MAX, 1_600, [7; 16]);
    let keys = Vec::from_iter((0..200_u64).map(|n| map.key(&n.to_be_bytes())));
    let key = |n: u64| keys[usize::try_from(n).unwrap()];
    assert_eq!(
        (0..200)
            .take_while(|n| map.insert(key(*n), 1_000 + n))
            .count(),
        80
    );
    assert!(map.insert(key(3), 5_000));
    assert!(!map.insert(key(3), 1_000 + u64::from(u32::MAX)));
    for n in 0..200 {
        let latest = if n == 3 { 5_000 } else { 1_000 + n };
        assert_eq!(map.is_superseded(key(n), latest - 1), n < 80);
        assert!(!map.is_superseded(key(n), latest));
    }
}
