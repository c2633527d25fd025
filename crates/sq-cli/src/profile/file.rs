//! The file of connection profiles.
#![expect(
    clippy::disallowed_methods,
    reason = "`FileSystem` has neither permissions nor the user's symbolic links"
)]

use std::collections::BTreeMap;
use std::fs::{self, DirBuilder, File, OpenOptions};
use std::io::{self, ErrorKind, Read, Write};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, anyhow, bail, ensure};
use serde::{Deserialize, Serialize};
use sq_partition::data_dir::STAMP_FILE;
use sq_util::{text, user_path};

use crate::credentials::Password;
use crate::output::note;
use crate::registry::RegistryFlags;

const MAX_FILE_BYTES: usize = 1 << 20;
const NO_HOME: &str = "profiles need HOME or XDG_CONFIG_HOME to be set to an absolute path";

/// Unknown keys are refused, so that a typo cannot turn TLS off.
#[derive(Default, Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Profiles {
    pub(super) selected: Option<String>,
    #[serde(default)]
    pub(super) profiles: BTreeMap<String, Profile>,
}

#[derive(Clone, Default, Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Profile {
    pub(super) bootstrap: String,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(super) tls: bool,
    pub(super) tls_ca: Option<PathBuf>,
    pub(super) tls_cert: Option<PathBuf>,
    pub(super) tls_key: Option<PathBuf>,
    pub(super) sasl_username: Option<String>,
    pub(super) sasl_mechanism: Option<String>,
    pub(super) sasl_password_file: Option<PathBuf>,
    pub(super) sasl_password: Option<Password>,
    pub(super) oauth_token_url: Option<String>,
    pub(super) oauth_scope: Option<String>,
    pub(super) oauth_ca: Option<PathBuf>,
    pub(super) oauth_client_auth: Option<String>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(super) oauth_param: Vec<String>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(super) oauth_extension: Vec<String>,
    #[serde(default, skip_serializing_if = "RegistryFlags::is_empty")]
    pub(super) schema_registry: RegistryFlags,
}

impl Profile {
    pub(super) fn uses_tls(&self) -> bool {
        self.tls || self.tls_ca.is_some() || self.tls_cert.is_some() || self.tls_key.is_some()
    }

    pub(super) fn paths(&mut self) -> impl Iterator<Item = &mut PathBuf> {
        let all = [
            &mut self.tls_ca,
            &mut self.tls_cert,
            &mut self.tls_key,
            &mut self.sasl_password_file,
            &mut self.oauth_ca,
            &mut self.schema_registry.ca,
            &mut self.schema_registry.cert,
            &mut self.schema_registry.key,
            &mut self.schema_registry.password_file,
        ];
        all.into_iter().flatten()
    }
}

pub(super) fn path() -> Result<PathBuf> {
    let directory = |variable| {
        let path = user_path::expand(std::env::var_os(variable)?).ok();
        path.filter(|path| path.is_absolute())
    };
    let config = directory("XDG_CONFIG_HOME").or_else(|| Some(directory("HOME")?.join(".config")));
    Ok(config.context(NO_HOME)?.join("sq/profiles.toml"))
}

impl Profiles {
    /// Empty if there is no file.
    pub(super) fn load() -> Result<Self> {
        match path() {
            Ok(path) => Self::read(&path).map_err(|error| anyhow!("{}: {error}", path.display())),
            Err(_) => Ok(Self::default()),
        }
    }

    fn read(path: &Path) -> Result<Self> {
        // A service may run with the HOME of another user, whose directories it cannot enter.
        let has_directory = path.parent().is_some_and(|p| p.symlink_metadata().is_ok());
        let is_absent = |error: io::Error| {
            matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory)
        };
        if !has_directory || path.symlink_metadata().is_err_and(is_absent) {
            return Ok(Self::default());
        }
        let (file, mut bytes) = (File::open(path)?, Vec::new());
        let mode = file.metadata()?.permissions().mode();
        file.take(MAX_FILE_BYTES as u64 + 1)
            .read_to_end(&mut bytes)?;
        ensure!(
            bytes.len() <= MAX_FILE_BYTES,
            "the file is larger than {MAX_FILE_BYTES} bytes"
        );
        let all = Self::parse(&text::decode(&bytes, text::Comments::Toml)?)?;
        if mode & 0o077 != 0 && all.profiles.values().any(|p| p.sasl_password.is_some()) {
            note(format_args!(
                "warning: {} holds a password and is open to other users; run chmod 600 on it",
                path.display()
            ));
        }
        Ok(all)
    }

    pub(super) fn parse(text: &str) -> Result<Self> {
        // The error's own text would quote the line, which may hold a password.
        toml::from_str(text).map_err(|error| {
            let before = error.span().map_or(0, |span| span.start);
            let line = 1 + text.bytes().take(before).filter(|b| *b == b'\n').count();
            anyhow!(
                "line {line}: {}",
                error.message().replace(char::is_control, " ")
            )
        })
    }

    pub(super) fn get(&self, name: &str) -> Result<&Profile> {
        if let Some(profile) = self.profiles.get(name) {
            return Ok(profile);
        }
        let names: Vec<_> = self.profiles.keys().collect();
        if names.is_empty() {
            let path = path()?;
            bail!(
                "there is no profile {name:?} in {}; create it with `sq profile create {name} --bootstrap HOST`",
                path.display()
            );
        }
        bail!("there is no profile {name:?}; the profiles are {names:?}")
    }

    /// A profile whose paths work from any directory. Those edited by hand may start with `~`, or be
    /// relative to the file.
    pub(super) fn resolved(&self, name: &str) -> Result<Profile> {
        let (mut profile, file) = (self.get(name)?.clone(), path()?);
        for path in profile.paths() {
            let expanded = user_path::expand(&*path)
                .map_err(|error| anyhow!("profile {name:?}: {}: {error}", path.display()))?;
            *path = file.with_file_name("").join(expanded);
        }
        Ok(profile)
    }

    /// Changes the file atomically. Concurrent changes take turns, so that none is lost.
    pub(super) fn update(change: impl FnOnce(&mut Self) -> Result<()>) -> Result<()> {
        let path = path()?;
        refuse_place_of_topic(&path)?;
        let failed = |error| anyhow!("can't write {}: {error}", path.display());
        let _lock = lock(&path).map_err(failed)?;
        let mut all = Self::load()?;
        change(&mut all)?;
        let text = toml::to_string(&all)?;
        ensure!(
            text.len() <= MAX_FILE_BYTES,
            "{} would be larger than {MAX_FILE_BYTES} bytes",
            path.display()
        );
        replace(&path, &text).map_err(failed)
    }
}

/// A broker leaves only hidden directories of its data directory alone.
fn refuse_place_of_topic(path: &Path) -> Result<()> {
    for dir in path.ancestors().skip(1) {
        let name = dir.file_name().unwrap_or_default().to_string_lossy();
        ensure!(
            name.starts_with('.') || !dir.with_file_name(STAMP_FILE).exists(),
            "{} is in a data directory, whose broker would set it aside; set XDG_CONFIG_HOME to {}",
            dir.display(),
            dir.with_file_name(".config").display()
        );
    }
    Ok(())
}

fn private_file() -> OpenOptions {
    let mut options = OpenOptions::new();
    options.write(true).mode(0o600);
    options
}

fn lock(path: &Path) -> io::Result<File> {
    let directory = path.with_file_name("");
    DirBuilder::new()
        .recursive(true)
        .mode(0o700)
        .create(directory)?;
    let file = private_file()
        .create(true)
        .open(path.with_extension("lock"))?;
    file.lock()?;
    Ok(file)
}

fn replace(path: &Path, text: &str) -> io::Result<()> {
    // A symbolic link to the file stays one.
    let path = path.canonicalize().unwrap_or_else(|_| path.to_owned());
    let temporary = path.with_added_extension("tmp");
    // One left by a crash may have other permissions.
    let _ = fs::remove_file(&temporary);
    let mut file = private_file().create_new(true).open(&temporary)?;
    file.write_all(text.as_bytes())?;
    file.sync_all()?;
    fs::rename(&temporary, &path)?;
    File::open(path.with_file_name(""))?.sync_all()
}

#[test]
fn errors_name_the_line_and_not_the_password() {
    for line in [
        "sasl_password = 4711",
        "sasl_password = x4711",
        "sasl_password = \"4711",
        "sasl_pasword = '4711'",
    ] {
        let text = format!("[profiles.a]\nbootstrap = 'a:1'\n{line}\n");
        let error = Profiles::parse(&text).err().unwrap().to_string();
        assert!(
            error.starts_with("line 3: ") && !error.contains("4711"),
            "{error}"
        );
    }
}
