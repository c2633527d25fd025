//! Parses the subscriptions and assignments that classic consumers embed in group requests.
//!
//! Every version begins with the same fields, so the version and any later fields are ignored.

use std::collections::BTreeSet;

use bytes::Buf;

/// The protocol type of consumers, as opposed to Kafka Connect workers, for example.
pub(crate) const CONSUMER: &str = "consumer";

/// The topics of a `ConsumerProtocolSubscription`, or `None` if it is malformed.
pub(crate) fn subscribed_topics(mut bytes: &[u8]) -> Option<BTreeSet<&str>> {
    bytes.try_get_i16().ok()?;
    let mut topics = BTreeSet::new();
    for _ in 0..bytes.try_get_u32().ok()? {
        topics.insert(string(&mut bytes)?);
    }
    Some(topics)
}

/// The partitions of a `ConsumerProtocolAssignment`, or `None` if it is malformed.
pub(crate) fn assigned_partitions(mut bytes: &[u8]) -> Option<Vec<(&str, i32)>> {
    bytes.try_get_i16().ok()?;
    let mut partitions = Vec::new();
    for _ in 0..bytes.try_get_u32().ok()? {
        let topic = string(&mut bytes)?;
        for _ in 0..bytes.try_get_u32().ok()? {
            partitions.push((topic, bytes.try_get_i32().ok()?));
        }
    }
    Some(partitions)
}

fn string<'a>(bytes: &mut &'a [u8]) -> Option<&'a str> {
    let length = usize::try_from(bytes.try_get_i16().ok()?).ok()?;
    str::from_utf8(bytes.split_off(..length)?).ok()
}
