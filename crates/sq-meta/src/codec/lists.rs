//! Reads texts, and sorted maps and sets.

use std::collections::{BTreeMap, BTreeSet};

use super::snapshot::insert;
use super::{Damage, Reader};

pub(super) fn read_string(reader: &mut Reader<'_>) -> Result<String, Damage> {
    reader.text().map(str::to_owned)
}

/// Every key takes at least four bytes.
pub(super) fn read_map<'a, K: Ord, V>(
    reader: &mut Reader<'a>,
    key: impl Fn(&mut Reader<'a>) -> Result<K, Damage>,
    value: impl Fn(&mut Reader<'a>) -> Result<V, Damage>,
) -> Result<BTreeMap<K, V>, Damage> {
    let mut map = BTreeMap::new();
    for _ in 0..reader.count(4)? {
        insert(&mut map, key(reader)?, value(reader)?)?;
    }
    Ok(map)
}

pub(super) fn read_set<'a, K: Ord>(
    reader: &mut Reader<'a>,
    key: impl Fn(&mut Reader<'a>) -> Result<K, Damage>,
) -> Result<BTreeSet<K>, Damage> {
    Ok(read_map(reader, key, |_| Ok(()))?.into_keys().collect())
}
