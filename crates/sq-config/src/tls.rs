//! Certificate settings.

use std::path::PathBuf;

use super::value::Choice;

/// Paths of PEM, DER, PKCS#12 or JKS files.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TlsFiles {
    /// Our certificate and its intermediates.
    pub cert_file: Option<PathBuf>,
    /// The private key. Defaults to `cert_file`.
    pub key_file: Option<PathBuf>,
    /// The CAs that sign the other side's certificates.
    pub ca_file: Option<PathBuf>,
    pub cert_password_file: Option<PathBuf>,
    pub key_password_file: Option<PathBuf>,
    pub ca_password_file: Option<PathBuf>,
}

impl TlsFiles {
    pub fn is_set(&self) -> bool {
        *self != Self::default()
    }
}

/// Whether a listener asks for a client certificate, as in Kafka's `ssl.client.auth`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum ClientAuth {
    #[default]
    None,
    Requested,
    Required,
}

impl Choice for ClientAuth {
    const NAMES: &[(&str, Self)] = &[
        ("none", Self::None),
        ("requested", Self::Requested),
        ("required", Self::Required),
    ];
    const EXPECTED: &str = "\"none\", \"requested\" nor \"required\"";
}
