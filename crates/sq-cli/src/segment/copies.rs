//! Reports a backup that is incomplete, or was copied into or over another one.

use std::io::{self, Write};
use std::path::Path;

use sq_partition::data_dir::copies::{self, NESTED, OVERWRITTEN};
use sq_partition::data_dir::layout::{self, META_LOG_DIR, SEGMENTS_DIR};
use sq_sim::{DirEntry, FileSystem};

use super::report::Report;

pub(super) async fn check<W: Write>(
    fs: &dyn FileSystem,
    dir: &Path,
    report: &mut Report<'_, W>,
) -> io::Result<()> {
    for name in missing(&layout::list(fs, dir).await.unwrap_or_default()) {
        let detail = "is missing, so this data directory is incomplete";
        report.problem(&dir.join(name), detail)?;
    }
    if !copies::is_data_dir(fs, dir).await {
        return Ok(());
    }
    for path in copies::nested(fs, dir).await {
        report.problem(&path, NESTED)?;
    }
    for path in copies::overwritten(fs, dir).await {
        report.problem(&path, OVERWRITTEN)?;
    }
    Ok(())
}

/// The entries that the others prove a data directory to have had.
fn missing(entries: &[DirEntry]) -> Vec<&'static str> {
    let has = |name: &str| entries.iter().any(|entry| entry.name == name);
    let is_data_dir = ["@stamp", "@offsets", "@revision"].into_iter().any(has);
    let required = [
        ("@stamp", is_data_dir),
        // The oldest directories have their metadata in `@meta`.
        (META_LOG_DIR, is_data_dir && !has("@meta")),
        (SEGMENTS_DIR, has("@imported")),
    ];
    let missing = required
        .into_iter()
        .filter(|(name, is_required)| *is_required && !has(name));
    missing.map(|(name, _)| name).collect()
}
