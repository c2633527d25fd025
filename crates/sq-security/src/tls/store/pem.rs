//! PEM files, as tools and editors write them.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use sq_util::text::{self, Comments};
use tokio_rustls::rustls::pki_types::pem::PemObject;
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer};

use super::{Chain, Error, Key, Result, Store};

const BEGIN: &str = "-----BEGIN ";

/// The text without byte order marks and indentation, and with joined files separated. `None` if it is not PEM.
pub(crate) fn text(bytes: &[u8]) -> Result<Option<String>> {
    let text = text::decode(bytes, Comments::Pem).map_err(Error::Text)?;
    let text = text
        .replace('\u{feff}', "")
        .replace("----------", "-----\n-----");
    let lines = text.lines().flat_map(|line| [line.trim(), "\n"]);
    Ok(text.contains(BEGIN).then(|| lines.collect()))
}

/// Takes the first key that is not encrypted, or else the first that is.
pub(super) fn decode(text: &str) -> Result<Store> {
    // rustls cannot parse the headers of an encrypted key.
    let (encrypted, plain): (Vec<_>, Vec<_>) = text.split(BEGIN).partition(|section| {
        section.starts_with("ENCRYPTED PRIVATE KEY") || section.contains("\nDEK-Info:")
    });
    let plain = plain.join(BEGIN);
    let key = match PrivateKeyDer::from_pem_slice(plain.as_bytes()) {
        Ok(key) => Some(Key::Plain(key.secret_der().to_vec())),
        Err(_) => encrypted.into_iter().find_map(encrypted_key),
    };
    let certificates = match CertificateDer::pem_slice_iter(plain.as_bytes()).collect() {
        Ok(all) => all,
        // It can still serve as a key file.
        Err(_) if key.is_some() => Chain::new(),
        Err(_) => return Err(Error::Damaged),
    };
    if certificates.is_empty() && key.is_none() {
        if text.contains("CERTIFICATE REQUEST") {
            return Err(Error::Other(
                "is a signing request; use the certificate that the CA issued for it",
            ));
        } else if text.contains("BEGIN PKCS7") {
            return Err(Error::Other(
                "is PKCS#7; convert it with `openssl pkcs7 -print_certs -in FILE`",
            ));
        }
    }
    Ok(Store {
        certificates,
        keys: Vec::from_iter(key.map(|key| (key, Chain::new()))),
        is_keystore: false,
    })
}

fn encrypted_key(section: &str) -> Option<Key> {
    let lines = section.split_once("-----END ")?.0.lines().skip(1);
    let (headers, body): (Vec<_>, Vec<_>) = lines.partition(|line| line.contains(':'));
    let data = STANDARD.decode(body.concat()).ok()?;
    Some(
        match headers
            .iter()
            .find_map(|line| line.strip_prefix("DEK-Info:"))
        {
            Some(header) => Key::Traditional(header.trim().to_owned(), data),
            None => Key::Encrypted(data),
        },
    )
}
