//! The security and bucket checks of `sq serve` and `sq config check` that depend on the machine.

use std::collections::BTreeSet;
use std::io;
use std::path::Path;
use std::sync::Arc;

use anyhow::{Result, anyhow, ensure};
use rand::TryRng;
use rand::rngs::SysRng;
use sq_config::{BucketUrl, ConfigError, RemoteSettings, Settings};
use sq_security::oauth::check_keys;
use sq_security::read_password;
use sq_security::tls::{Usage, check_files};
use sq_sim::{Clock, OsFileSystem, SystemClock};
use tokio::net::lookup_host;

use super::cluster_flags::waits_for_peers;
use crate::cluster::membership::{peer_host, read_secrets};
use crate::retrying_fs::retrying;

/// Refuses an unsafe cluster member, and looks for settings that protect less than they seem to.
pub(super) async fn before_start(settings: &Settings) -> Result<(), ConfigError> {
    // A restarted member needs no cluster flags, so only its directory identifies it.
    if waits_for_peers(settings).await {
        settings.validate_member()?;
    }
    check_s3_settings(&settings.remote)?;
    if settings.schema_registry != sq_config::SchemaRegistrySettings::default()
        && let Err(error) =
            crate::http::open_registry(&settings.schema_registry, Arc::new(SystemClock)).await
    {
        tracing::warn!(
            "the console cannot decode records with the schema_registry settings: {error}"
        );
    }
    if !settings.cluster.tls.is_set() && is_peer_listener_exposed(settings).await {
        tracing::warn!("traffic between brokers is not encrypted; set cluster.tls");
    }
    Ok(())
}

/// How much `sq config check` demands.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Check {
    Full,
    /// Guards a start, so it must pass whenever `sq serve` would start.
    Startup,
}

impl Check {
    /// The units of earlier releases run the check before each start, without the flag.
    pub(super) fn choose(has_startup_flag: bool) -> Self {
        if has_startup_flag || is_run_by_systemd() {
            Self::Startup
        } else {
            Self::Full
        }
    }

    /// Judges the result of a check whose failure may not stop a broker.
    fn unless_starting(self, result: Result<()>) -> Result<()> {
        match result {
            Err(error) if self == Self::Startup => {
                tracing::warn!("{error}");
                Ok(())
            }
            result => result,
        }
    }
}

/// Also finds the errors that a broker reports later in its start.
pub(super) async fn dry_run(settings: &Settings, check: Check) -> Result<()> {
    // A unit may pass the cluster's flags, such as --secret-file, only to `sq serve`.
    check.unless_starting(before_start(settings).await.map_err(Into::into))?;
    check_certificates(settings, check).await?;
    check.unless_starting(check_peer_settings(settings).await)?;
    if let Some(path) = &settings.security.bootstrap_password_file {
        let password = read_password(&retrying(OsFileSystem::inline()), path).await;
        password.map_err(|error| file_error(path, &error))?;
    }
    check_bucket(settings, check).await?;
    let oauth = &settings.security.oauth;
    if check == Check::Full && oauth.issuer.is_some() {
        let fs = Arc::new(retrying(OsFileSystem::inline()));
        let keys = check_keys(oauth, fs, Arc::new(SystemClock)).await;
        keys.map_err(|error| anyhow!("the OAuth issuer's keys: {error}"))?;
    }
    if check == Check::Startup && (oauth.issuer.is_some() || settings.remote.url.is_some()) {
        tracing::info!(
            "no bucket or OAuth issuer was contacted, since a broker starts without them"
        );
    }
    Ok(())
}

fn file_error(path: &Path, error: &io::Error) -> anyhow::Error {
    anyhow!("{}: {error}", path.display())
}

async fn check_peer_settings(settings: &Settings) -> Result<()> {
    let (fs, cluster) = (retrying(OsFileSystem::inline()), &settings.cluster);
    if cluster.tls.is_set() {
        let first = settings.listeners.iter().next();
        let client = first.map_or_else(|| settings.advertised(0), |l| l.advertised);
        let usage = Usage::peer(peer_host(cluster, client.socket_host()).await);
        refuse_flaws(check_files(&fs, &cluster.tls, &[usage], SystemClock.wall_ms()).await?)?;
    }
    let secret = read_secrets(&fs, cluster).await;
    let secret = secret.map_err(|(path, error)| file_error(&path, &error))?;
    if secret.is_none() {
        ensure!(
            !is_peer_listener_exposed(settings).await,
            "cluster.peer_listen is not on loopback, which requires cluster.secret_file"
        );
    }
    Ok(())
}

async fn check_certificates(settings: &Settings, check: Check) -> Result<()> {
    let listeners = &settings.listeners;
    let mut groups = vec![(listeners.tls.clone(), Vec::new())];
    let secured = listeners.iter().filter(|l| l.protocol.uses_tls());
    let secured = secured.map(|l| (listeners.tls_of(&l.name), Usage::listener(&l, listeners)));
    let http = || (listeners.tls.clone(), Usage::http(listeners));
    for (files, usage) in secured.chain(settings.http.tls.then(http)) {
        match groups.iter_mut().find(|(known, _)| *known == files) {
            Some((_, usages)) => usages.push(usage),
            None => groups.push((files, vec![usage])),
        }
    }
    let (fs, now_ms) = (retrying(OsFileSystem::inline()), SystemClock.wall_ms());
    for (files, usages) in groups {
        match check_files(&fs, &files, &usages, now_ms).await {
            Ok(flaws) => check.unless_starting(refuse_flaws(flaws))?,
            // A broker reads only the files that it uses.
            Err(error) if usages.is_empty() => check.unless_starting(Err(error.into()))?,
            Err(error) => return Err(error.into()),
        }
    }
    Ok(())
}

fn refuse_flaws(flaws: BTreeSet<String>) -> Result<()> {
    ensure!(flaws.is_empty(), "{}", Vec::from_iter(flaws).join("\n"));
    Ok(())
}

/// The children of a service inherit both variables. systemd sets the first since version 248.
fn is_run_by_systemd() -> bool {
    std::env::var("SYSTEMD_EXEC_PID").is_ok_and(|pid| pid.parse() == Ok(std::process::id()))
        || std::env::var_os("INVOCATION_ID").is_some() && std::os::unix::process::parent_id() == 1
}

/// A full check writes, reads and deletes one small object.
async fn check_bucket(settings: &Settings, check: Check) -> Result<()> {
    let mut settings = settings.clone();
    // If the check created the directory, the broker's user might not own it.
    if let Some(BucketUrl::Directory(path)) = &mut settings.remote.url {
        *path = std::path::absolute(&path)?;
        while !path.exists() && path.pop() {}
    }
    if let Some(bucket) = crate::broker::open_bucket(&settings, None)?
        && check == Check::Full
    {
        bucket.check_access(SysRng.try_next_u64()?).await?;
    }
    Ok(())
}

/// Looks for settings for S3 that have no effect. Other programs read the variables too, so they
/// count only beside a relative path.
fn check_s3_settings(remote: &RemoteSettings) -> Result<(), ConfigError> {
    let has_settings = remote.endpoint.is_some() || remote.region.is_some();
    let has_variable = ["AWS_ENDPOINT_URL", "AWS_ENDPOINT_URL_S3"]
        .iter()
        .any(|name| std::env::var_os(name).is_some());
    match &remote.url {
        None if has_settings => {
            return Err(ConfigError::Unused {
                key: if remote.endpoint.is_some() {
                    "remote.endpoint"
                } else {
                    "remote.region"
                },
                remedy: "set remote.url to s3://BUCKET/PREFIX, without which nothing is backed up",
            });
        }
        Some(BucketUrl::Directory(path)) if has_settings || has_variable && path.is_relative() => {
            tracing::warn!(
                ?path,
                "remote.url is a local directory; for an S3 bucket, it must start with s3://"
            );
        }
        _ => {}
    }
    Ok(())
}

async fn is_peer_listener_exposed(settings: &Settings) -> bool {
    let Some(address) = &settings.cluster.peer_listen else {
        return false;
    };
    let resolved = lookup_host((address.socket_host(), address.port)).await;
    !resolved.is_ok_and(|mut all| all.all(|address| address.ip().is_loopback()))
}
