//! Splits ASN.1 into its elements. Bouncy Castle and NSS write key stores with indefinite lengths and strings in
//! pieces, which DER does not allow.

use x509_cert::der::Decode;
use x509_cert::der::oid::ObjectIdentifier;

use super::{Error, Result};

pub(crate) const OCTET_STRING: u8 = 0x04;
pub(crate) const SEQUENCE: u8 = 0x30;
const CONSTRUCTED: u8 = 0x20;
const INDEFINITE: u8 = 0x80;
const MAX_DEPTH: usize = 24;
const MAX_CHILDREN: usize = 1 << 16;

#[derive(Clone, Copy)]
pub(crate) struct Element<'a> {
    pub(crate) tag: u8,
    pub(crate) content: &'a [u8],
    /// With the tag and the length.
    pub(crate) encoded: &'a [u8],
}

impl<'a> Element<'a> {
    /// The first element of `bytes`.
    pub(crate) fn parse(mut bytes: &'a [u8]) -> Result<Self> {
        Self::take(&mut bytes, MAX_DEPTH).ok_or(Error::Damaged)
    }

    fn take(input: &mut &'a [u8], depth: usize) -> Option<Self> {
        let start = *input;
        let (tag, length) = (*input.split_off_first()?, *input.split_off_first()?);
        let content = match length {
            ..INDEFINITE => input.split_off(..usize::from(length))?,
            INDEFINITE => {
                let inner = *input;
                while !input.starts_with(&[0, 0]) {
                    Self::take(input, depth.checked_sub(1)?)?;
                }
                input.split_off(..2)?;
                inner.get(..inner.len() - input.len() - 2)?
            }
            0x81..=0x84 => {
                let digits = input.split_off(..usize::from(length - INDEFINITE))?;
                input.split_off(..digits.iter().fold(0, |n, d| n << 8 | usize::from(*d)))?
            }
            _ => return None,
        };
        let encoded = start.get(..start.len() - input.len())?;
        Some(Self {
            tag,
            content,
            encoded,
        })
    }

    pub(crate) fn children(self) -> Result<Vec<Self>> {
        let (mut rest, mut all) = (self.content, Vec::new());
        while !rest.is_empty() {
            if self.tag & CONSTRUCTED == 0 || all.len() == MAX_CHILDREN {
                return Err(Error::Damaged);
            }
            all.push(Self::take(&mut rest, MAX_DEPTH).ok_or(Error::Damaged)?);
        }
        Ok(all)
    }

    /// The first `N` children.
    pub(crate) fn fields<const N: usize>(self) -> Result<[Self; N]> {
        self.children()?
            .first_chunk()
            .copied()
            .ok_or(Error::Damaged)
    }

    /// The value within an explicit tag.
    pub(crate) fn inner(self) -> Result<Self> {
        Self::parse(self.content)
    }

    pub(crate) fn octets(self) -> Result<Vec<u8>> {
        if self.tag & CONSTRUCTED == 0 {
            return Ok(self.content.to_vec());
        }
        Ok(self
            .children()?
            .iter()
            .flat_map(|piece| piece.content)
            .copied()
            .collect())
    }

    /// With definite lengths and whole strings, as the `der` crate needs it.
    pub(crate) fn to_der(self) -> Result<Vec<u8>> {
        self.to_der_within(MAX_DEPTH)
    }

    fn to_der_within(self, depth: usize) -> Result<Vec<u8>> {
        if self.tag & CONSTRUCTED == 0 || self.tag == OCTET_STRING | CONSTRUCTED {
            return Ok(encode(self.tag & !CONSTRUCTED, &[&self.octets()?]));
        }
        let depth = depth.checked_sub(1).ok_or(Error::Damaged)?;
        let children = self
            .children()?
            .into_iter()
            .map(|child| child.to_der_within(depth));
        Ok(encode(
            self.tag,
            &[&children.collect::<Result<Vec<_>>>()?.concat()],
        ))
    }

    pub(crate) fn oid(self) -> Result<String> {
        Ok(<ObjectIdentifier>::from_der(self.encoded)?.to_string())
    }

    pub(crate) fn number(self) -> Result<u32> {
        Ok(u32::from_der(self.encoded)?)
    }
}

/// The DER of an element whose content is the joined `parts`.
pub(crate) fn encode(tag: u8, parts: &[&[u8]]) -> Vec<u8> {
    let content = parts.concat();
    let digits = content.len().to_be_bytes().into_iter();
    let mut length: Vec<_> = digits.skip_while(|digit| *digit == 0).collect();
    match *length {
        [] => length.push(0),
        [short] if short < INDEFINITE => {}
        _ => length.insert(
            0,
            INDEFINITE | u8::try_from(length.len()).unwrap_or_default(),
        ),
    }
    [vec![tag], length, content].concat()
}
