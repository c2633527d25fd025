//! Signed big-endian integers, as Kafka's `ShortSerializer`, `IntegerSerializer` and `LongSerializer` write them.

use crate::error::{Result, ensure, error};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Integer {
    Int16 = 2,
    Int32 = 4,
    Int64 = 8,
}

impl Integer {
    pub fn of_len(len: usize) -> Option<Self> {
        [Self::Int16, Self::Int32, Self::Int64]
            .into_iter()
            .find(|width| *width as usize == len)
    }

    pub fn decode(self, bytes: &[u8]) -> Result<i64> {
        let (len, found) = (self as usize, bytes.len());
        ensure!(
            found == len,
            "a {}-bit integer has {len} bytes, not {found}",
            len * 8
        );
        let sign = -i64::from(bytes.first().is_some_and(|byte| *byte >= 0x80));
        Ok(bytes
            .iter()
            .fold(sign, |value, byte| (value << 8) | i64::from(*byte)))
    }

    pub fn encode(self, text: &[u8]) -> Result<Vec<u8>> {
        let unused = 8 - self as usize;
        let (min, max) = (i64::MIN >> (8 * unused), i64::MAX >> (8 * unused));
        let value = crate::wire::utf8(text)?.trim().parse::<i64>().ok();
        let value = value.filter(|value| (min..=max).contains(value));
        let value = value.ok_or_else(|| error!("expected an integer from {min} to {max}"))?;
        Ok(value.to_be_bytes().into_iter().skip(unused).collect())
    }
}
