//! Reports a backup that was copied into or over another one.

use std::io::{self, Write};
use std::path::Path;

use sq_partition::data_dir::copies::{self, NESTED, OVERWRITTEN};
use sq_sim::FileSystem;

use super::report::Report;

pub(super) async fn check<F: FileSystem, W: Write>(
    fs: &F,
    dir: &Path,
    report: &mut Report<'_, W>,
) -> io::Result<()> {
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
