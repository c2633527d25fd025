//! The subscriptions and assignments that classic consumers embed in group requests.
//!
//! Later versions only append fields, so those that are not needed here are ignored.

use std::collections::BTreeSet;

use bytes::{Buf, BufMut, Bytes};

/// The protocol type of consumers, as opposed to Kafka Connect workers, for example.
pub const CONSUMER: &str = "consumer";

/// The topics of a `ConsumerProtocolSubscription`, or `None` if it is malformed.
pub(crate) fn subscribed_topics(mut bytes: &[u8]) -> Option<BTreeSet<&str>> {
    bytes.try_get_i16().ok()?;
    let mut topics = BTreeSet::new();
    for _ in 0..bytes.try_get_u32().ok()? {
        topics.insert(string(&mut bytes)?);
    }
    Some(topics)
}

/// The partitions that a `ConsumerProtocolSubscription` claims, or `None` if it is malformed.
pub(crate) fn owned_partitions(mut bytes: &[u8]) -> Option<Vec<(&str, i32)>> {
    let version = bytes.try_get_i16().ok()?;
    for _ in 0..bytes.try_get_u32().ok()? {
        string(&mut bytes)?;
    }
    user_data(&mut bytes)?;
    // Some clients send version 1 without its field.
    if version < 1 || bytes.is_empty() {
        return Some(Vec::new());
    }
    partitions(&mut bytes)
}

/// The partitions of a `ConsumerProtocolAssignment`, or `None` if it is malformed.
pub fn assigned_partitions(mut bytes: &[u8]) -> Option<Vec<(&str, i32)>> {
    bytes.try_get_i16().ok()?;
    partitions(&mut bytes)
}

/// Like [`assigned_partitions`], but `None` if there is user data, which only a leader can supply.
/// A member without an assignment has no partitions.
pub(crate) fn plain_assignment(mut bytes: &[u8]) -> Option<Vec<(&str, i32)>> {
    if bytes.is_empty() {
        return Some(Vec::new());
    }
    bytes.try_get_i16().ok()?;
    let partitions = partitions(&mut bytes)?;
    user_data(&mut bytes)?.is_empty().then_some(partitions)
}

/// Encodes a `ConsumerProtocolAssignment` of version 0, which every client reads.
pub fn assignment(topics: &[(&str, Vec<i32>)]) -> Bytes {
    let mut bytes = vec![0, 0];
    bytes.put_uint(topics.len() as u64, 4);
    for (name, indexes) in topics {
        bytes.put_uint(name.len() as u64, 2);
        bytes.put_slice(name.as_bytes());
        bytes.put_uint(indexes.len() as u64, 4);
        bytes.extend(indexes.iter().flat_map(|index| index.to_be_bytes()));
    }
    // Empty user data.
    bytes.put_i32(0);
    bytes.into()
}

fn partitions<'a>(bytes: &mut &'a [u8]) -> Option<Vec<(&'a str, i32)>> {
    let mut partitions = Vec::new();
    for _ in 0..bytes.try_get_u32().ok()? {
        let topic = string(bytes)?;
        for _ in 0..bytes.try_get_u32().ok()? {
            partitions.push((topic, bytes.try_get_i32().ok()?));
        }
    }
    Some(partitions)
}

/// Empty if it is null or left out.
fn user_data<'a>(bytes: &mut &'a [u8]) -> Option<&'a [u8]> {
    let length = usize::try_from(bytes.try_get_i32().unwrap_or(0)).unwrap_or(0);
    bytes.split_off(..length)
}

fn string<'a>(bytes: &mut &'a [u8]) -> Option<&'a str> {
    let length = usize::try_from(bytes.try_get_i16().ok()?).ok()?;
    str::from_utf8(bytes.split_off(..length)?).ok()
}
