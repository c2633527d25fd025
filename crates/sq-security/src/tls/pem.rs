//! Loads certificates and keys, and says how to convert files in other formats.

use std::fmt::Display;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use sq_config::TlsFiles;
use sq_sim::FileSystem;
use sq_util::{atomic_file, text};
use tokio_rustls::rustls::RootCertStore;
use tokio_rustls::rustls::crypto::ring::sign::any_supported_type;
use tokio_rustls::rustls::pki_types::pem::PemObject;
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer};
use tokio_rustls::rustls::sign::{CertifiedKey, SigningKey, SingleCertAndKey};
use x509_cert::der::Decode;
use x509_cert::{Certificate, Version};

use super::errors::VERSION_1;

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
pub enum PemSource {
    /// A file or, for CAs, a directory.
    Path(PathBuf),
    /// The value of a setting.
    Inline { key: String, text: String },
}

/// The contents of [`TlsFiles`]. Not `Debug`, because it holds the private key.
#[derive(PartialEq)]
pub struct PemFiles {
    cert: Option<PemFile>,
    key: Option<PemFile>,
    ca: Option<PemFile>,
}

impl PemFiles {
    pub async fn read<F: FileSystem>(fs: &F, files: &TlsFiles) -> io::Result<Self> {
        let [cert, key, ca] = [&files.cert_file, &files.key_file, &files.ca_file]
            .map(|path| path.clone().map(PemSource::Path));
        Self::read_sources(fs, cert, key, ca).await
    }

    pub async fn read_sources<F: FileSystem>(
        fs: &F,
        cert: Option<PemSource>,
        key: Option<PemSource>,
        ca: Option<PemSource>,
    ) -> io::Result<Self> {
        Ok(Self {
            cert: PemFile::read(fs, cert).await?,
            key: PemFile::read(fs, key).await?,
            ca: match ca {
                Some(PemSource::Path(path)) if fs.list_dir(&path).await.is_ok() => {
                    Some(Box::pin(PemFile::read_directory(fs, path)).await?)
                }
                file => PemFile::read(fs, file).await?,
            },
        })
    }

    pub fn check(&self, now_ms: u64) -> io::Result<()> {
        if self.ca.is_some() {
            self.roots()?;
        }
        self.identity(now_ms).map(drop)
    }

    /// Our certificate chain and key, if a certificate is configured.
    pub(super) fn identity(&self, now_ms: u64) -> io::Result<Option<Arc<SingleCertAndKey>>> {
        let Some(cert_file) = &self.cert else {
            return Ok(None);
        };
        let key_file = self.key.as_ref().unwrap_or(cert_file);
        let (mut chain, key) = (cert_file.certificates()?, key_file.private_key()?);
        let matches_key = |cert: &CertificateDer<'static>| {
            let pair = CertifiedKey::new(vec![cert.clone()], Arc::clone(&key));
            pair.keys_match().is_ok()
        };
        let Some(position) = chain.iter().position(matches_key) else {
            return Err(if chain.first().is_some_and(is_version_1) {
                cert_file.error(VERSION_1)
            } else {
                let path = cert_file.path.display();
                key_file.error(format!("the key matches no certificate in {path}"))
            });
        };
        // TLS sends the leaf first, but some tools write the root first.
        let leaf = chain.remove(position);
        check_validity(&leaf, now_ms).map_err(|reason| cert_file.error(reason))?;
        chain.insert(0, leaf);
        Ok(Some(Arc::new(CertifiedKey::new(chain, key).into())))
    }

    /// The trusted certificates, as a store and as they were read.
    pub(super) fn roots(&self) -> io::Result<(Arc<RootCertStore>, Vec<CertificateDer<'static>>)> {
        let file = self.ca.as_ref();
        let file = file.ok_or_else(|| io::Error::other("no CA file is configured"))?;
        let (mut store, certificates) = (RootCertStore::empty(), file.certificates()?);
        store.add_parsable_certificates(certificates.iter().cloned());
        if store.is_empty() {
            return Err(file.error("contains no valid CA certificate"));
        }
        Ok((Arc::new(store), certificates))
    }
}

#[derive(PartialEq)]
struct PemFile {
    path: PathBuf,
    bytes: Bytes,
}

impl PemFile {
    async fn read<F: FileSystem>(fs: &F, source: Option<PemSource>) -> io::Result<Option<Self>> {
        let (path, bytes) = match source {
            None => return Ok(None),
            Some(PemSource::Path(path)) => (path, Bytes::new()),
            Some(PemSource::Inline { key, text }) => {
                let (path, bytes) = (key.into(), text.into());
                return Ok(Some(Self { path, bytes }));
            }
        };
        let file = Self { path, bytes };
        match atomic_file::read_whole(fs, &file.path, MAX_FILE_BYTES).await {
            Ok(Some(bytes)) => Ok(Some(Self { bytes, ..file })),
            Ok(None) => Err(file.error("no such file")),
            Err(error) => Err(file.error(error)),
        }
    }

    /// Joins the certificate files of a directory, such as `/etc/ssl/certs`.
    async fn read_directory<F: FileSystem>(fs: &F, path: PathBuf) -> io::Result<Self> {
        let mut joined = String::new();
        for entry in fs.list_dir(&path).await? {
            let path = path.join(entry.name);
            // Such directories often have dangling links, and keys that only their owner can read.
            if has_certificate_name(&path)
                && let Ok(Some(file)) = Self::read(fs, Some(PemSource::Path(path))).await
                && let Ok(text) = file.text()
                && text.contains("-----BEGIN CERTIFICATE-----")
            {
                file.certificates()?;
                joined.push_str(&text);
            }
            if joined.len() > MAX_FILE_BYTES {
                break;
            }
        }
        let bytes = joined.into();
        let all = Self { path, bytes };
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

    fn certificates(&self) -> io::Result<Vec<CertificateDer<'static>>> {
        let text = self.text()?;
        match CertificateDer::pem_slice_iter(text.as_bytes()).collect::<Result<Vec<_>, _>>() {
            Ok(all) if !all.is_empty() => Ok(all),
            Ok(_) if text.contains("CERTIFICATE REQUEST") => {
                Err(self.error("is a signing request, not a certificate"))
            }
            Ok(_) => Err(self.error("contains no certificate (BEGIN CERTIFICATE)")),
            // The parser's error may quote part of a key.
            Err(_) => Err(self.key_error(&text, "is truncated or damaged PEM")),
        }
    }

    fn private_key(&self) -> io::Result<Arc<dyn SigningKey>> {
        let text = self.text()?;
        let key = PrivateKeyDer::from_pem_slice(text.as_bytes())
            .map_err(|_| self.key_error(&text, "contains no complete private key"))?;
        any_supported_type(&key).map_err(|_| {
            self.error("unsupported key: use RSA (2048 to 4096 bits), P-256, P-384 or Ed25519")
        })
    }

    /// The text without byte order marks and indentation, and with joined files separated.
    fn text(&self) -> io::Result<String> {
        let text = text::decode(&self.bytes)
            .unwrap_or_else(|_| String::from_utf8_lossy(&self.bytes).into_owned())
            .replace('\u{feff}', "")
            .replace("----------", "-----\n-----");
        if !text.contains("-----BEGIN ") {
            return Err(self.error(other_format(&self.bytes)));
        }
        Ok(text.lines().flat_map(|line| [line.trim(), "\n"]).collect())
    }

    fn key_error(&self, text: &str, otherwise: &str) -> io::Error {
        self.error(if text.contains("ENCRYPTED") {
            "the key is encrypted; decrypt it with: openssl pkey -in FILE -out key.pem"
        } else {
            otherwise
        })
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

fn other_format(bytes: &[u8]) -> &'static str {
    match bytes {
        [] => "is empty",
        [0xfe, 0xed, 0xfe, 0xed, ..] | [0xce, 0xce, 0xce, 0xce, ..] => {
            "is a Java keystore (JKS), not PEM; convert it with: keytool -importkeystore \
             -srckeystore FILE -destkeystore store.p12 && openssl pkcs12 -in store.p12 -nodes -out store.pem"
        }
        // A sequence that starts with version 3.
        [0x30, 0x80, 2, 1, 3, ..]
        | [0x30, 0x82, _, _, 2, 1, 3, ..]
        | [0x30, 0x83, _, _, _, 2, 1, 3, ..] => {
            "is a PKCS#12 keystore, not PEM; convert it with: openssl pkcs12 -in FILE -nodes -out store.pem"
        }
        [0x30, ..] => {
            "is DER, not PEM; convert it with: openssl x509 -inform DER -in FILE (for a key: openssl pkey)"
        }
        _ if matches!(text::decode(bytes), Err(text::DecodeError::Wide(_))) => {
            "is UTF-32 or invalid UTF-16; save it as UTF-8"
        }
        _ => "is not PEM: it has no BEGIN line",
    }
}

fn is_version_1(der: &CertificateDer<'_>) -> bool {
    Certificate::from_der(der).is_ok_and(|cert| cert.tbs_certificate().version() == Version::V1)
}

pub(super) fn check_validity(der: &[u8], now_ms: u64) -> Result<(), String> {
    let cert = Certificate::from_der(der).map_err(|e| format!("invalid certificate: {e}"))?;
    let validity = cert.tbs_certificate().validity();
    let (start, end) = (validity.not_before, validity.not_after);
    let now_ms = u128::from(now_ms);
    if now_ms < start.to_unix_duration().as_millis() {
        Err(format!("the certificate is not valid before {start}"))
    } else if now_ms > end.to_unix_duration().as_millis() {
        Err(format!("the certificate expired at {end}"))
    } else {
        Ok(())
    }
}
