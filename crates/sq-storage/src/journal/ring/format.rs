//! A record of the cache's ring. A ring file holds records with consecutive numbers, and then stale bytes.
//!
//! ```text
//!   checksum       4     CRC-32 of the rest of the record
//!   payload length 4
//!   run            8     drawn at a start, unless that resumes a run
//!   number         8
//!   start          8     the entries of all records below this number are synced in their files
//!   payload              as in the journal; a name is {log directory}/{mark id}/{segment file}
//! ```

use bytes::{Buf, BufMut, Bytes};

pub(in crate::journal) const HEADER_LEN: usize = 32;

/// What a record says about itself.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::journal) struct Header {
    pub(in crate::journal) run: u64,
    pub(in crate::journal) number: u64,
    pub(in crate::journal) start: u64,
}

impl Header {
    /// The bytes that precede `payload`.
    pub(in crate::journal) fn encode(self, payload: &[Bytes]) -> Bytes {
        let mut fields = Vec::with_capacity(HEADER_LEN);
        fields.put_uint(payload.iter().map(|part| part.len() as u64).sum(), 4);
        for field in [self.run, self.number, self.start] {
            fields.put_u64(field);
        }
        let mut checksum = crc32fast::Hasher::new();
        checksum.update(&fields);
        for part in payload {
            checksum.update(part);
        }
        fields.splice(..0, checksum.finalize().to_be_bytes());
        fields.into()
    }
}

/// A record whose checksum is right.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Record {
    pub(in crate::journal) header: Header,
    /// Entries, as in the journal.
    pub payload: Bytes,
}

impl Record {
    /// Takes the record from the start of `bytes`.
    pub fn decode(bytes: &mut Bytes) -> Option<Self> {
        let mut fields = bytes.get(..HEADER_LEN)?;
        let (checksum, len) = (fields.get_u32(), usize::try_from(fields.get_u32()).ok()?);
        let header = Header {
            run: fields.get_u64(),
            number: fields.get_u64(),
            start: fields.get_u64(),
        };
        let end = HEADER_LEN.checked_add(len)?;
        (crc32fast::hash(bytes.get(4..end)?) == checksum).then(|| Self {
            header,
            payload: bytes.split_to(end).split_off(HEADER_LEN),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_record_round_trips_and_is_rejected_if_short_or_changed() {
        let header = Header {
            run: 1,
            number: 2,
            start: 3,
        };
        let whole = [&header.encode(&["ab".into(), "c".into()])[..], b"abc"].concat();
        let mut bytes = Bytes::from([&whole[..], b"next"].concat());
        let payload = "abc".into();
        assert_eq!(Record::decode(&mut bytes), Some(Record { header, payload }));
        assert_eq!(bytes, "next");
        for index in 0..whole.len() {
            assert_eq!(Record::decode(&mut whole[..index].to_vec().into()), None);
            let mut flipped = whole.clone();
            flipped[index] ^= 1;
            assert_eq!(Record::decode(&mut flipped.into()), None);
        }
    }
}
