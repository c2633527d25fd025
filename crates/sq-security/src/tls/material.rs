//! Reads the files of certificates, keys and their passwords.

use std::fmt::Display;
use std::io;
use std::path::{Path, PathBuf};

use bytes::Bytes;
use sq_config::{Secret, TlsFiles};
use sq_macros::boxed;
use sq_sim::FileSystem;
use sq_util::atomic_file;

use super::identity::{Identity, Unpaired};
use super::store::{self, Chain, Key, Store, pem};

pub(super) const MAX_FILE_BYTES: usize = 16 << 20;

/// The system's CA bundle on Debian, Red Hat, SUSE, and macOS or Alpine.
const CA_BUNDLES: [&str; 4] = [
    "/etc/ssl/certs/ca-certificates.crt",
    "/etc/pki/tls/certs/ca-bundle.crt",
    "/etc/ssl/ca-bundle.pem",
    "/etc/ssl/cert.pem",
];

pub fn system_ca_bundle() -> Option<PathBuf> {
    let configured = std::env::var_os("SSL_CERT_FILE").map(PathBuf::from);
    configured.or_else(|| {
        CA_BUNDLES
            .iter()
            .map(PathBuf::from)
            .find(|path| path.exists())
    })
}

/// Where certificates or a key come from. Not `Debug`, because it may hold the private key.
#[derive(Clone)]
pub struct Source {
    /// A file or, for CAs, a directory. With `inline`, the name of the setting.
    pub path: PathBuf,
    pub inline: Option<String>,
    pub passwords: Passwords,
}

impl Source {
    pub fn file(path: PathBuf) -> Self {
        Self {
            path,
            inline: None,
            passwords: Passwords::default(),
        }
    }
}

#[derive(Clone, Default, PartialEq)]
pub struct Passwords {
    /// Each is tried on the store and on its keys.
    pub candidates: Vec<Secret>,
    /// Where the user sets the store's password, for errors. Empty if there is no such setting.
    pub store_setting: String,
    pub key_setting: String,
}

/// The contents of [`TlsFiles`]. Not `Debug`, because it holds the private key.
#[derive(PartialEq)]
pub struct Material {
    cert: Option<File>,
    key: Option<File>,
    ca: Option<File>,
}

impl Material {
    /// `section` is the prefix of the settings.
    pub(super) async fn read(
        fs: &dyn FileSystem,
        files: &TlsFiles,
        section: &str,
    ) -> io::Result<Self> {
        let [mut own, mut trusted] = ["cert", "ca"].map(|name| Passwords {
            candidates: Vec::new(),
            store_setting: format!("{section}.{name}_password_file"),
            key_setting: format!("{section}.key_password_file"),
        });
        own.candidates
            .extend(password(fs, files.cert_password_file.as_deref()).await?);
        own.candidates
            .extend(password(fs, files.key_password_file.as_deref()).await?);
        trusted
            .candidates
            .extend(password(fs, files.ca_password_file.as_deref()).await?);
        let source = |path: &Option<PathBuf>, passwords| {
            Some(Source {
                passwords,
                ..Source::file(path.clone()?)
            })
        };
        let (cert, key) = (
            source(&files.cert_file, own.clone()),
            source(&files.key_file, own),
        );
        Box::pin(Self::read_sources(
            fs,
            cert,
            key,
            source(&files.ca_file, trusted),
        ))
        .await
    }

    #[boxed]
    pub async fn read_sources(
        fs: &dyn FileSystem,
        cert: Option<Source>,
        key: Option<Source>,
        ca: Option<Source>,
    ) -> io::Result<Self> {
        Ok(Self {
            cert: File::read(fs, cert).await?,
            key: File::read(fs, key).await?,
            ca: match ca {
                Some(Source {
                    path, inline: None, ..
                }) if fs.list_dir(&path).await.is_ok() => {
                    Some(Box::pin(File::read_directory(fs, path)).await?)
                }
                file => File::read(fs, file).await?,
            },
        })
    }

    pub(super) fn cert_name(&self) -> String {
        self.cert.as_ref().map_or_else(
            || "tls.cert_file".into(),
            |file| file.path.display().to_string(),
        )
    }

    /// The keys whose certificates are valid now. As in Java, a key store may have no key at all.
    pub(super) fn identities(&self, now_ms: u64) -> io::Result<Vec<Identity>> {
        let Some(cert_file) = &self.cert else {
            return Ok(Vec::new());
        };
        let store = cert_file.decode_certificates()?;
        let (key_file, keys) = match &self.key {
            Some(file) => (file, file.decode()?.keys),
            None if store.is_keystore && store.keys.is_empty() => return Ok(Vec::new()),
            None => (cert_file, store.keys),
        };
        let (mut usable, mut failure) = (Vec::new(), None);
        for (key, own) in &keys {
            let has_own = store.is_keystore && !own.is_empty();
            let chain = if has_own { own } else { &store.certificates };
            match key_file.identity(key, chain, cert_file, now_ms) {
                Ok(identity) => usable.push(identity),
                Err(error) => failure = failure.or(Some(error)),
            }
        }
        if usable.is_empty() {
            let missing =
                "contains no complete private key; append the key, or name the file that has it";
            return Err(failure.unwrap_or_else(|| key_file.error(missing)));
        }
        Ok(usable)
    }

    /// The name of the CA file, and its content.
    pub(super) fn trusted(&self) -> io::Result<(String, Store)> {
        let file = self.ca.as_ref();
        let file = file.ok_or_else(|| io::Error::other("no CA file is configured"))?;
        Ok((file.path.display().to_string(), file.decode_certificates()?))
    }
}

async fn password(fs: &dyn FileSystem, path: Option<&Path>) -> io::Result<Option<Secret>> {
    let Some(file) = File::read(fs, path.map(|path| Source::file(path.into()))).await? else {
        return Ok(None);
    };
    let text = sq_util::text::decode(&file.bytes, sq_util::text::Comments::None)
        .map_err(|error| file.error(error))?;
    Ok(Some(Secret::new(text.trim_end_matches(['\r', '\n']))))
}

#[derive(PartialEq)]
struct File {
    path: PathBuf,
    bytes: Bytes,
    passwords: Passwords,
}

impl File {
    async fn read(fs: &dyn FileSystem, source: Option<Source>) -> io::Result<Option<Self>> {
        let Some(Source {
            path,
            inline,
            passwords,
        }) = source
        else {
            return Ok(None);
        };
        let content = match inline {
            Some(text) => Ok(Some(text.into())),
            None => atomic_file::read_whole(fs, &path, MAX_FILE_BYTES).await,
        };
        let file = Self {
            path,
            bytes: Bytes::new(),
            passwords,
        };
        match content {
            Ok(Some(bytes)) => Ok(Some(Self { bytes, ..file })),
            Ok(None) => Err(file.error("no such file")),
            Err(error) => Err(file.error(error)),
        }
    }

    /// Joins the certificate files of a directory, such as `/etc/ssl/certs`.
    async fn read_directory(fs: &dyn FileSystem, path: PathBuf) -> io::Result<Self> {
        let mut joined = String::new();
        for entry in fs.list_dir(&path).await? {
            let path = path.join(entry.name);
            // Such directories often have dangling links, and keys that only their owner can read.
            if has_certificate_name(&path)
                && let Ok(Some(file)) = Self::read(fs, Some(Source::file(path))).await
            {
                if let Err(error @ store::Error::Text(_)) = Store::decode(&file.bytes, &[]) {
                    return Err(file.error(error));
                }
                if let Ok(Some(text)) = pem::text(&file.bytes)
                    && text.contains("-----BEGIN CERTIFICATE-----")
                {
                    file.decode_certificates()?;
                    joined.push_str(&text);
                }
            }
            if joined.len() > MAX_FILE_BYTES {
                break;
            }
        }
        let bytes = joined.into();
        let all = Self {
            path,
            bytes,
            passwords: Passwords::default(),
        };
        match all.bytes.len() {
            0 => Err(all.error(
                "the directory has no readable PEM certificate named *.pem, *.crt, *.cer or HASH.0",
            )),
            1..=MAX_FILE_BYTES => Ok(all),
            _ => Err(all.error(format!(
                "the directory has more than {MAX_FILE_BYTES} bytes of certificates"
            ))),
        }
    }

    fn decode(&self) -> io::Result<Store> {
        let store = Store::decode(&self.bytes, &self.passwords.candidates);
        store.map_err(|error| self.explain(&error, &self.passwords.store_setting))
    }

    fn decode_certificates(&self) -> io::Result<Store> {
        let store = Some(self.decode()?).filter(|store| !store.certificates.is_empty());
        store.ok_or_else(|| {
            self.error(
                "contains no certificate, or a truncated one; use the file that the CA issued",
            )
        })
    }

    /// Pairs a key of this file with its certificate in `chain`.
    fn identity(
        &self,
        key: &Key,
        chain: &Chain,
        cert_file: &Self,
        now_ms: u64,
    ) -> io::Result<Identity> {
        let key = key.decrypt(&self.passwords.candidates);
        let key = key.map_err(|error| self.explain(&error, &self.passwords.key_setting))?;
        let identity = Identity::new(&key, chain).map_err(|error| match error {
            Unpaired::UnsupportedKey => self.error(
                "unsupported key; create one with RSA (2048 to 4096 bits), P-256, P-384, P-521 or Ed25519",
            ),
            Unpaired::NoCertificate => self.error(format!(
                "the key matches no certificate in {}; use the key that the certificate was issued for",
                cert_file.path.display()
            )),
        })?;
        identity
            .leaf
            .check_validity(now_ms)
            .map_err(|reason| cert_file.error(reason))?;
        Ok(identity)
    }

    fn explain(&self, error: &store::Error, setting: &str) -> io::Error {
        match error {
            store::Error::NoPassword if setting.is_empty() => self.error(
                "is encrypted; convert it with `openssl pkcs12 -legacy -nokeys -in FILE -out ca.pem`",
            ),
            store::Error::NoPassword => self.error(format!("{error}; set {setting}")),
            store::Error::WrongPassword => self.error(format!("{error}; check {setting}")),
            _ => self.error(error),
        }
    }

    fn error(&self, reason: impl Display) -> io::Error {
        let message = format!("{}: {reason}", self.path.display());
        io::Error::new(io::ErrorKind::InvalidInput, message)
    }
}

/// Leaves out backups such as `ca.pem.old`. `openssl rehash` names its links `HASH.0`.
fn has_certificate_name(path: &Path) -> bool {
    let extension = path.extension().unwrap_or_default().to_string_lossy();
    matches!(&*extension.to_ascii_lowercase(), "pem" | "crt" | "cer")
        || extension.parse::<u8>().is_ok()
}
