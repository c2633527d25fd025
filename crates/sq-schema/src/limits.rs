//! The limits that all formats share.

use crate::error::{Result, ensure, ensure_limit};

/// The first size of a converted record's buffer. Growing from nothing costs more than converting a small record.
pub(crate) const USUAL_BYTES: usize = 256;

/// The size of one record as JSON, and of an Avro record that is encoded.
pub const MAX_DECODED_BYTES: usize = 8 << 20;
/// The values in a line that is encoded. No decoded record has more.
pub(crate) const MAX_VALUES: usize = MAX_DECODED_BYTES / 2;
/// The nesting of records and schemas. Protobuf's own libraries have the same limit.
pub(crate) const MAX_DEPTH: usize = 100;
/// The text of a schema together with its references.
pub(crate) const MAX_SCHEMA_BYTES: usize = 1 << 20;
pub(crate) const MAX_REFERENCES: usize = 200;
/// Each name is stored with its namespace, which multiplies a long one.
pub(crate) const MAX_NAME_BYTES: usize = 512;
/// The estimated memory of all cached schemas, and so of any one.
pub(crate) const MAX_CACHE_BYTES: usize = 32 << 20;

/// Returns the depth of the next level.
pub(crate) fn descend(depth: usize) -> Result<usize> {
    ensure_limit!(depth < MAX_DEPTH, "nested deeper than {MAX_DEPTH} levels");
    Ok(depth + 1)
}

pub(crate) fn check_name(len: usize) -> Result<usize> {
    ensure!(
        len <= MAX_NAME_BYTES,
        "a name is longer than {MAX_NAME_BYTES} bytes"
    );
    Ok(len)
}

/// Adds to the estimated memory of a schema.
pub(crate) fn charge(memory_bytes: &mut usize, more: usize) -> Result<()> {
    *memory_bytes += more;
    ensure!(
        *memory_bytes < MAX_CACHE_BYTES,
        "the schema needs more than {MAX_CACHE_BYTES} bytes of memory"
    );
    Ok(())
}
