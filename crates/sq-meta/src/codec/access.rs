//! The encoding of a list of [`AccessChange`]s: a 4-byte count, then a kind byte and fields for each.
//!
//! ```text
//!  0  decoy key    key 16
//!  1  credential   user 4 + n, mechanism 1, present 1 (+ iterations 4, salt, stored key and server key 4 + n each)
//!  2  add ACL      principal 4 + n, name 4 + n, is prefix 1, resource type 1, host 4 + n, operation 1, allows 1
//!  3  remove ACL   the same
//! ```

use bytes::{BufMut, BytesMut};

use super::{Damage, Reader, put_bool, put_count, put_option, put_text};
use crate::state::{AccessChange, AccessControl, Acl, Credential, DecoyKey};

const DECOY_KEY: u8 = 0;
const CREDENTIAL: u8 = 1;
const ADD_ACL: u8 = 2;
const REMOVE_ACL: u8 = 3;

const MIN_CHANGE_LEN: usize = 1 + 4 + 1 + 1;

pub(super) fn put_changes(out: &mut BytesMut, changes: &[AccessChange]) {
    put_count(out, changes.len());
    for change in changes {
        match change {
            AccessChange::InitDecoyKey(key) => {
                out.put_u8(DECOY_KEY);
                out.put_u128(key.0);
            }
            AccessChange::SetCredential {
                user,
                mechanism,
                credential,
            } => {
                out.put_u8(CREDENTIAL);
                put_text(out, user);
                out.put_i8(*mechanism);
                put_option(out, credential.as_ref(), put_credential);
            }
            AccessChange::AddAcl(acl) => put_acl(out, ADD_ACL, acl),
            AccessChange::RemoveAcl(acl) => put_acl(out, REMOVE_ACL, acl),
        }
    }
}

fn put_credential(out: &mut BytesMut, credential: &Credential) {
    out.put_u32(credential.iterations);
    for bytes in [
        &credential.salt,
        &credential.stored_key,
        &credential.server_key,
    ] {
        put_count(out, bytes.len());
        out.put_slice(bytes);
    }
}

fn put_acl(out: &mut BytesMut, kind: u8, acl: &Acl) {
    out.put_u8(kind);
    put_text(out, &acl.principal);
    put_text(out, &acl.name);
    put_bool(out, acl.is_prefix);
    out.put_i8(acl.resource_type);
    put_text(out, &acl.host);
    out.put_i8(acl.operation);
    put_bool(out, acl.allows);
}

/// Reads the changes that a snapshot holds and applies them.
pub(super) fn read_state(reader: &mut Reader<'_>) -> Result<AccessControl, Damage> {
    let (changes, mut access) = (read_changes(reader)?, AccessControl::default());
    for change in &changes {
        access.apply(change);
    }
    if access.to_changes() != changes {
        return Err(Damage::Content("access entries are not in order"));
    }
    Ok(access)
}

pub(super) fn read_changes(reader: &mut Reader<'_>) -> Result<Vec<AccessChange>, Damage> {
    (0..reader.count(MIN_CHANGE_LEN)?)
        .map(|_| read_change(reader))
        .collect()
}

fn read_change(reader: &mut Reader<'_>) -> Result<AccessChange, Damage> {
    Ok(match reader.u8()? {
        DECOY_KEY => AccessChange::InitDecoyKey(DecoyKey(reader.u128()?)),
        CREDENTIAL => AccessChange::SetCredential {
            user: reader.text()?.to_owned(),
            mechanism: reader.u8()?.cast_signed(),
            credential: reader.option(read_credential)?,
        },
        ADD_ACL => AccessChange::AddAcl(read_acl(reader)?),
        REMOVE_ACL => AccessChange::RemoveAcl(read_acl(reader)?),
        _ => return Err(Damage::Content("unknown access change")),
    })
}

fn read_credential(reader: &mut Reader<'_>) -> Result<Credential, Damage> {
    let iterations = reader.u32()?;
    let mut bytes = || {
        reader
            .count(1)
            .and_then(|len| reader.bytes(len))
            .map(<[u8]>::to_vec)
    };
    Ok(Credential {
        iterations,
        salt: bytes()?,
        stored_key: bytes()?,
        server_key: bytes()?,
    })
}

fn read_acl(reader: &mut Reader<'_>) -> Result<Acl, Damage> {
    Ok(Acl {
        principal: reader.text()?.to_owned(),
        name: reader.text()?.to_owned(),
        is_prefix: reader.bool()?,
        resource_type: reader.u8()?.cast_signed(),
        host: reader.text()?.to_owned(),
        operation: reader.u8()?.cast_signed(),
        allows: reader.bool()?,
    })
}
