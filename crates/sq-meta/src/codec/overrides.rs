//! The encodings of dynamic settings and quotas (feature level 7).
//!
//! ```text
//!   name       kind 1: 0 default, 1 named (+ 4 + n)
//!   scope      kind 1, then
//!     0 cluster
//!     1 broker    id 4
//!     2 group     id 4 + n
//!     3 client    user 1 (+ name), client id 1 (+ name)
//!     4 address   name
//!   change     scope, keys to remove 4, each 4 + n, sorted; then settings
//!   table      count 4, each scope and its settings, sorted by scope
//! ```

use std::collections::BTreeMap;

use bytes::{BufMut, BytesMut};

use super::command::{put_configs, read_configs};
use super::snapshot::{Drain, insert};
use super::{Damage, Reader, put_count, put_option, put_text};
use crate::ids::BrokerId;
use crate::state::overrides::{EntityName, OverrideChange, Overrides, Scope};

fn put_name(out: &mut BytesMut, name: &EntityName) {
    let text = match name {
        EntityName::Default => None,
        EntityName::Named(text) => Some(text.as_str()),
    };
    put_option(out, text, put_text);
}

fn read_name(reader: &mut Reader<'_>) -> Result<EntityName, Damage> {
    let text = reader.option(|reader| reader.text().map(str::to_owned))?;
    Ok(text.map_or(EntityName::Default, EntityName::Named))
}

fn put_scope(out: &mut BytesMut, scope: &Scope) {
    match scope {
        Scope::Cluster => out.put_u8(0),
        Scope::Broker(id) => {
            out.put_u8(1);
            out.put_u32(id.0);
        }
        Scope::Group(id) => {
            out.put_u8(2);
            put_text(out, id);
        }
        Scope::Client(user, client_id) => {
            out.put_u8(3);
            put_option(out, user.as_ref(), put_name);
            put_option(out, client_id.as_ref(), put_name);
        }
        Scope::Address(address) => {
            out.put_u8(4);
            put_name(out, address);
        }
    }
}

fn read_scope(reader: &mut Reader<'_>) -> Result<Scope, Damage> {
    Ok(match reader.u8()? {
        0 => Scope::Cluster,
        1 => Scope::Broker(BrokerId(reader.u32()?)),
        2 => Scope::Group(reader.text()?.to_owned()),
        3 => Scope::Client(reader.option(read_name)?, reader.option(read_name)?),
        4 => Scope::Address(read_name(reader)?),
        _ => return Err(Damage::Content("unknown kind of scope")),
    })
}

pub(super) fn put_change(out: &mut BytesMut, change: &OverrideChange) {
    put_scope(out, &change.scope);
    put_count(out, change.unset.len());
    for key in &change.unset {
        put_text(out, key);
    }
    put_configs(out, &change.set);
}

pub(super) fn read_change(reader: &mut Reader<'_>) -> Result<OverrideChange, Damage> {
    let (scope, mut unset) = (read_scope(reader)?, BTreeMap::new());
    for index in 0..reader.count(4)? {
        insert(&mut unset, reader.text()?.to_owned(), index)?;
    }
    Ok(OverrideChange {
        scope,
        unset: unset.into_keys().collect(),
        set: read_configs(reader)?,
    })
}

pub(super) fn put_table(out: &mut BytesMut, overrides: &Overrides, drain: Drain<'_>) {
    let (settings, quotas) = (overrides.settings(), overrides.quotas());
    put_count(out, settings.len() + quotas.len());
    for (scope, values) in settings.iter().chain(quotas) {
        put_scope(out, scope);
        put_configs(out, values);
        drain(out);
    }
}

pub(super) fn read_table(reader: &mut Reader<'_>) -> Result<Overrides, Damage> {
    let mut all = BTreeMap::new();
    for _ in 0..reader.count(1 + 4)? {
        let scope = read_scope(reader)?;
        insert(&mut all, scope, read_configs(reader)?)?;
    }
    let mut overrides = Overrides::default();
    for (scope, set) in all {
        let mut change = OverrideChange::new(scope);
        change.set = set;
        if !overrides.apply(&change) {
            return Err(Damage::Content("a scope has no values"));
        }
    }
    Ok(overrides)
}
