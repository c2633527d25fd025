//! Frame payloads as returned to readers.

use std::fmt;
use std::sync::Arc;

use bytes::{Bytes, BytesMut};

/// A frame's payload, in one or more buffers. Cheap to clone.
///
/// Cached appends keep their original parts to avoid a copy. Equality compares only the bytes.
#[derive(Clone)]
pub struct Payload(Parts);

#[derive(Clone)]
enum Parts {
    One(Bytes),
    /// At least two, none of them empty.
    Several(Arc<[Bytes]>),
}

impl Payload {
    /// The non-empty parts in order, or one empty part for an empty payload.
    pub fn parts(&self) -> &[Bytes] {
        match &self.0 {
            Parts::One(bytes) => std::slice::from_ref(bytes),
            Parts::Several(parts) => parts,
        }
    }

    /// The total length in bytes.
    #[inline]
    pub fn len(&self) -> usize {
        match &self.0 {
            Parts::One(bytes) => bytes.len(),
            Parts::Several(parts) => parts.iter().map(Bytes::len).sum(),
        }
    }

    /// Whether there are no bytes.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Returns one buffer, copying only if there are several parts.
    pub fn to_bytes(&self) -> Bytes {
        self.head(usize::MAX)
    }

    /// Returns up to `len` leading bytes, copying only if they span parts.
    pub fn head(&self, len: usize) -> Bytes {
        if let [first, ..] = self.parts()
            && (first.len() >= len || self.parts().len() == 1)
        {
            return first.slice(..len.min(first.len()));
        }
        let mut head = BytesMut::with_capacity(len.min(self.len()));
        for part in self.parts() {
            let wanted = len.saturating_sub(head.len()).min(part.len());
            head.extend_from_slice(part.get(..wanted).unwrap_or_default());
        }
        head.freeze()
    }

    fn bytes(&self) -> impl Iterator<Item = &u8> {
        self.parts().iter().flatten()
    }
}

impl From<Bytes> for Payload {
    fn from(bytes: Bytes) -> Self {
        Self(Parts::One(bytes))
    }
}

impl From<&[Bytes]> for Payload {
    fn from(parts: &[Bytes]) -> Self {
        let filled = || parts.iter().filter(|part| !part.is_empty());
        match filled().count() {
            0 => Self(Parts::One(Bytes::new())),
            1 => Self(Parts::One(filled().next().cloned().unwrap_or_default())),
            _ => Self(Parts::Several(filled().cloned().collect())),
        }
    }
}

impl From<Payload> for Bytes {
    fn from(payload: Payload) -> Self {
        payload.to_bytes()
    }
}

impl PartialEq for Payload {
    fn eq(&self, other: &Self) -> bool {
        self.len() == other.len() && self.bytes().eq(other.bytes())
    }
}

impl Eq for Payload {}

impl<T: AsRef<[u8]> + ?Sized> PartialEq<T> for Payload {
    fn eq(&self, other: &T) -> bool {
        let other = other.as_ref();
        self.len() == other.len() && self.bytes().eq(other)
    }
}

impl fmt::Debug for Payload {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(&self.to_bytes(), f)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::collection::vec;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn payload_is_equal_for_any_split_into_parts(
            parts in vec(vec(any::<u8>(), 0..8).prop_map(Bytes::from), 0..5), len in 0..50usize,
        ) {
            let whole: Bytes = parts.concat().into();
            let payload = Payload::from(parts.as_slice());
            prop_assert_eq!(&payload, &whole);
            prop_assert_eq!(&payload, &Payload::from(whole.clone()));
            prop_assert_eq!(payload.len(), whole.len());
            prop_assert_eq!(payload.is_empty(), whole.is_empty());
            prop_assert_eq!(payload.to_bytes(), &whole);
            prop_assert_eq!(payload.head(len), whole.slice(..len.min(whole.len())));
            prop_assert!(payload.parts().len() == 1 || payload.parts().iter().all(|p| !p.is_empty()));
            let mut other = whole.to_vec();
            other.push(0);
            prop_assert!(payload != other);
        }
    }

    #[test]
    fn a_single_part_is_never_copied() {
        let bytes = Bytes::from_static(b"one buffer");
        let payload = Payload::from(&[Bytes::new(), bytes.clone()][..]);
        assert_eq!(payload.to_bytes().as_ptr(), bytes.as_ptr());
        assert_eq!(payload.head(3).as_ptr(), bytes.as_ptr());
    }
}
