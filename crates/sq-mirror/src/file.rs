//! Reads the properties file of a mirror's source.
//!
//! An API caller chooses the path, and the file can send the broker's variables and other files to any address. So it
//! may do that only if the operator wrote it. A caller can put text into a segment or a log, and perhaps into a file of
//! their own account.
//!
//! Rules:
//! - Credentials stay in this file. The metadata has only its path, because manifests reach the bucket.
//!   Checked by `two_commands_move_a_topic_with_its_group_and_no_secret`.
//! - A message that quotes a value from it passes through `Provided::hide`. The value may come from the broker's
//!   variables.
//!   Checked by `errors_name_the_reference_and_not_its_value`.

use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::Arc;

use anyhow::{Context, Result, ensure};
use sq_client::{Config, Credentials, Dialer, Overrides, Properties, properties};
use sq_config::{BucketUrl, Settings};
use sq_macros::boxed;
use sq_sim::{Clock, FileSystem, Network};

use crate::source::{TIMEOUT, without_flags};

const WRITABLE_BY_ALL: u32 = 0o002;

/// No error or warning quotes a password, or a value from a config provider.
#[boxed]
pub async fn read_config(
    fs: &dyn FileSystem,
    path: &Path,
    settings: &Settings,
    network: Arc<dyn Network>,
    clock: Arc<dyn Clock>,
) -> Result<Config> {
    // Resolved before the read, so that a link cannot show one file to the read and another to the check.
    let real = path.canonicalize().unwrap_or_else(|_| path.to_owned());
    let file = Properties::decode(&properties::read_file(fs, &real).await?).ok();
    // One error for both, so that it says nothing about the records in a segment.
    let file = file.filter(|file| file.get(properties::SERVERS).is_some());
    let file = file.context("bootstrap.servers is not set, or this is not a text file in UTF-8")?;
    let mut file = file.at(path);
    if file.has_references() || file.has_token_file() {
        check_author(&file, path, &real, settings)
            .context("it refers to the broker's files or variables")?;
    }
    file.resolve(fs, |name| std::env::var(name).ok()).await?;
    let password = |_: &str, password: Option<String>| {
        password.context(
            "no password; set sasl.password, sasl.oauthbearer.client.secret or sasl.jaas.config",
        )
    };
    let warn = |warning: String| tracing::debug!(path = %path.display(), "{warning}");
    let (overrides, now_ms) = (Overrides::default(), clock.wall_ms());
    let credentials = Credentials::load(&file, &overrides, fs, now_ms, password, warn).await;
    let credentials = credentials.map_err(|error| without_flags(&format!("{error:#}")))?;
    Ok(Config {
        bootstrap: credentials.servers(&file, warn)?,
        dialer: Dialer {
            network,
            clock,
            credentials,
            client_id: Dialer::CLIENT_ID,
            timeout: TIMEOUT,
            checks_responses: true,
        },
    })
}

fn check_author(file: &Properties, path: &Path, real: &Path, settings: &Settings) -> Result<()> {
    let bucket = match &settings.remote.url {
        Some(BucketUrl::Directory(path)) => Some(path),
        _ => None,
    };
    let mut stores = [
        Some(&settings.data_dir),
        settings.journal.dir.as_ref(),
        bucket,
    ]
    .into_iter()
    .flatten();
    ensure!(
        !stores.any(|dir| dir.canonicalize().is_ok_and(|dir| real.starts_with(dir))),
        "move it out of the directories in which the broker stores records"
    );
    ensure!(
        file.has_only_settings(),
        "remove the lines that are neither settings nor comments"
    );
    let user = rustix::process::geteuid().as_raw();
    // A directory's owner could swap the file after it was read. Relative paths start beside a link, not its target.
    for part in real.ancestors().chain(path.ancestors()) {
        ensure!(
            [0, user].contains(&part.symlink_metadata()?.uid()),
            "it and the directories above it must belong to root or to the broker's user; copy it to /etc/sq as root"
        );
    }
    ensure!(
        real.symlink_metadata()?.mode() & WRITABLE_BY_ALL == 0,
        "every user can change it; run `chmod o-w` on it"
    );
    Ok(())
}
