//! The encoding of flexible versions (KIP-482), which `kafka-protocol` keeps private.

use std::collections::BTreeMap;

use anyhow::{Context, Result, bail};
use bytes::Bytes;
use kafka_protocol::protocol::StrBytes;
use kafka_protocol::protocol::buf::{ByteBuf, ByteBufMut};
use uuid::Uuid;

pub(super) trait Wire: Sized {
    fn put(&self, out: &mut impl ByteBufMut, version: i16) -> Result<()>;
    fn get(input: &mut impl ByteBuf, version: i16) -> Result<Self>;
    fn size(&self, version: i16) -> Result<usize>;
}

pub(super) fn put_varint(out: &mut impl ByteBufMut, value: usize) -> Result<()> {
    let mut value = u32::try_from(value)?;
    while value >= 0x80 {
        out.put_u8(value.to_le_bytes()[0] | 0x80);
        value >>= 7;
    }
    out.put_u8(value.to_le_bytes()[0]);
    Ok(())
}

pub(super) fn get_varint(input: &mut impl ByteBuf) -> Result<usize> {
    let mut value = 0_u64;
    for shift in [0, 7, 14, 21, 28] {
        let byte = input.try_get_u8()?;
        value |= u64::from(byte & 0x7f) << shift;
        if byte < 0x80 {
            return Ok(u32::try_from(value)? as usize);
        }
    }
    bail!("a varint of more than 32 bits")
}

fn varint_size(value: usize) -> usize {
    (value.max(1).ilog2() / 7 + 1) as usize
}

macro_rules! fixed {
    ($($type:ty: $get:ident, $decode:expr, $encode:expr;)+) => {$(
        impl Wire for $type {
            fn put(&self, out: &mut impl ByteBufMut, _: i16) -> Result<()> {
                out.put_slice(&$encode(*self));
                Ok(())
            }

            fn get(input: &mut impl ByteBuf, _: i16) -> Result<Self> {
                Ok(input.$get().map($decode)?)
            }

            fn size(&self, _: i16) -> Result<usize> {
                Ok(size_of::<Self>())
            }
        }
    )+};
}

fixed! {
    bool: try_get_u8, |byte| byte != 0, |value| [u8::from(value)];
    i8: try_get_i8, i8::from, i8::to_be_bytes;
    i16: try_get_i16, i16::from, i16::to_be_bytes;
    i32: try_get_i32, i32::from, i32::to_be_bytes;
    i64: try_get_i64, i64::from, i64::to_be_bytes;
    Uuid: try_get_u128, Uuid::from_u128, Uuid::into_bytes;
}

impl Wire for StrBytes {
    fn put(&self, out: &mut impl ByteBufMut, _: i16) -> Result<()> {
        put_varint(out, self.len() + 1)?;
        out.put_slice(self.as_bytes());
        Ok(())
    }

    fn get(input: &mut impl ByteBuf, version: i16) -> Result<Self> {
        Option::<Self>::get(input, version)?.context("a null string")
    }

    fn size(&self, _: i16) -> Result<usize> {
        Ok(varint_size(self.len() + 1) + self.len())
    }
}

impl Wire for Option<StrBytes> {
    fn put(&self, out: &mut impl ByteBufMut, version: i16) -> Result<()> {
        match self {
            Some(text) => text.put(out, version),
            None => put_varint(out, 0),
        }
    }

    fn get(input: &mut impl ByteBuf, _: i16) -> Result<Self> {
        let Some(length) = get_varint(input)?.checked_sub(1) else {
            return Ok(None);
        };
        Ok(Some(StrBytes::from_utf8(input.try_get_bytes(length)?)?))
    }

    fn size(&self, version: i16) -> Result<usize> {
        self.as_ref().map_or(Ok(1), |text| text.size(version))
    }
}

impl<T: Wire> Wire for Vec<T> {
    fn put(&self, out: &mut impl ByteBufMut, version: i16) -> Result<()> {
        put_varint(out, self.len() + 1)?;
        self.iter().try_for_each(|item| item.put(out, version))
    }

    fn get(input: &mut impl ByteBuf, version: i16) -> Result<Self> {
        let count = get_varint(input)?.checked_sub(1).context("a null array")?;
        (0..count).map(|_| T::get(input, version)).collect()
    }

    fn size(&self, version: i16) -> Result<usize> {
        let items: Result<usize> = self.iter().map(|item| item.size(version)).sum();
        Ok(varint_size(self.len() + 1) + items?)
    }
}

/// Tagged fields.
pub(super) type Tags = BTreeMap<u32, Bytes>;

impl Wire for Tags {
    fn put(&self, out: &mut impl ByteBufMut, _: i16) -> Result<()> {
        put_varint(out, self.len())?;
        for (tag, value) in self {
            put_varint(out, *tag as usize)?;
            put_varint(out, value.len())?;
            out.put_slice(value);
        }
        Ok(())
    }

    fn get(input: &mut impl ByteBuf, _: i16) -> Result<Self> {
        let fields = (0..get_varint(input)?).map(|_| {
            let (tag, length) = (get_varint(input)?, get_varint(input)?);
            Ok((u32::try_from(tag)?, input.try_get_bytes(length)?))
        });
        fields.collect()
    }

    fn size(&self, _: i16) -> Result<usize> {
        let sizes = self.iter().map(|(tag, value)| {
            varint_size(*tag as usize) + varint_size(value.len()) + value.len()
        });
        Ok(varint_size(self.len()) + sizes.sum::<usize>())
    }
}

/// Uses structures of `kafka-protocol`, each in the one version that it knows.
macro_rules! borrowed {
    ($($name:ty = $version:literal),+) => {$(const _: () = {
        use kafka_protocol::protocol::buf::{ByteBuf, ByteBufMut};
        use kafka_protocol::protocol::{Decodable, Encodable};

        impl wire::Wire for $name {
            fn put(&self, out: &mut impl ByteBufMut, _: i16) -> anyhow::Result<()> {
                self.encode(out, $version)
            }

            fn get(input: &mut impl ByteBuf, _: i16) -> anyhow::Result<Self> {
                Self::decode(input, $version)
            }

            fn size(&self, _: i16) -> anyhow::Result<usize> {
                self.compute_size($version)
            }
        }
    };)+};
}

macro_rules! structures {
    ($($name:ident { $($field:ident: $type:ty = $since:literal,)+ })+) => {$(
        #[derive(Clone, Debug, Default, PartialEq)]
        pub struct $name {
            $(pub $field: $type,)+
            pub tags: std::collections::BTreeMap<u32, bytes::Bytes>,
        }

        const _: () = {
            use kafka_protocol::protocol::buf::{ByteBuf, ByteBufMut};
            use wire::Wire;

            impl Wire for $name {
                fn put(&self, out: &mut impl ByteBufMut, version: i16) -> anyhow::Result<()> {
                    $(if version >= $since {
                        self.$field.put(out, version)?;
                    })+
                    self.tags.put(out, version)
                }

                fn get(input: &mut impl ByteBuf, version: i16) -> anyhow::Result<Self> {
                    Ok(Self {
                        $($field: if version >= $since { Wire::get(input, version)? } else { <$type>::default() },)+
                        tags: Wire::get(input, version)?,
                    })
                }

                fn size(&self, version: i16) -> anyhow::Result<usize> {
                    Ok($(if version >= $since { self.$field.size(version)? } else { 0 } +)+ self.tags.size(version)?)
                }
            }
        };
    )+};
}

/// Makes structures the request and the response of an API.
macro_rules! apis {
    ($($key:literal, $min:literal..=$max:literal: $request:ty => $response:ty;)+) => {$(
        apis!(@ $request, $min, $max, 2);
        apis!(@ $response, $min, $max, 1);

        impl kafka_protocol::protocol::Request for $request {
            const KEY: i16 = $key;
            type Response = $response;
        }
    )+};
    (@ $name:ty, $min:literal, $max:literal, $header_version:literal) => {const _: () = {
        use kafka_protocol::protocol::buf::{ByteBuf, ByteBufMut};
        use kafka_protocol::protocol::{Decodable, Encodable, HeaderVersion, Message, VersionRange};
        use wire::Wire;

        impl Message for $name {
            const VERSIONS: VersionRange = VersionRange { min: $min, max: $max };
            const DEPRECATED_VERSIONS: Option<VersionRange> = None;
        }

        impl HeaderVersion for $name {
            fn header_version(_: i16) -> i16 {
                $header_version
            }
        }

        impl Encodable for $name {
            fn encode<B: ByteBufMut>(&self, out: &mut B, version: i16) -> anyhow::Result<()> {
                self.put(out, version)
            }

            fn compute_size(&self, version: i16) -> anyhow::Result<usize> {
                self.size(version)
            }
        }

        impl Decodable for $name {
            fn decode<B: ByteBuf>(input: &mut B, version: i16) -> anyhow::Result<Self> {
                Self::get(input, version)
            }
        }
    };};
}

pub(super) use {apis, borrowed, structures};
