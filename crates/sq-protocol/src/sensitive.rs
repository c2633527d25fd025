//! Keeps passwords and keys in requests out of `Debug` output.

use std::fmt;

use kafka_protocol::protocol::buf::ByteBuf;
use kafka_protocol::protocol::{Decodable, Message, VersionRange};

/// A message whose `Debug` output omits its content.
#[derive(Clone, PartialEq)]
pub struct Sensitive<M>(pub M);

impl<M> fmt::Debug for Sensitive<M> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("[redacted]")
    }
}

impl<M: Decodable> Decodable for Sensitive<M> {
    fn decode<B: ByteBuf>(buf: &mut B, version: i16) -> anyhow::Result<Self> {
        M::decode(buf, version).map(Self)
    }
}

impl<M: Message> Message for Sensitive<M> {
    const VERSIONS: VersionRange = M::VERSIONS;
    const DEPRECATED_VERSIONS: Option<VersionRange> = M::DEPRECATED_VERSIONS;
}
