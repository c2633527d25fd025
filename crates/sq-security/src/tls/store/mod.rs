//! Decodes files of certificates and keys. The content decides the format, not a name or a setting.

pub(super) mod ber;
mod jks;
mod pbe;
pub(super) mod pem;
mod pkcs12;

use sq_config::Secret;
use sq_util::text;
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer};

use self::ber::{Element, SEQUENCE};
use super::certificate::Certificate;

pub(super) type Result<T> = std::result::Result<T, Error>;
pub(super) type Chain = Vec<CertificateDer<'static>>;

/// The rest of a sentence that starts with the file's name. It never quotes the file.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Error {
    #[error("is truncated or damaged; copy it again, as a binary file if it is a key store")]
    Damaged,
    #[error("is encrypted")]
    NoPassword,
    #[error("the password is wrong, or the file is damaged")]
    WrongPassword,
    #[error(
        "is protected with an unsupported algorithm ({0}); convert a key with `openssl pkcs8 -topk8 -in FILE \
         -out key.pem`, or a key store with `openssl pkcs12 -legacy -in FILE -out store.pem`"
    )]
    Algorithm(String),
    #[error("is not PEM, DER, PKCS#12 or JKS: {0}")]
    Text(text::DecodeError),
    #[error("{0}")]
    Other(&'static str),
}

impl From<x509_cert::der::Error> for Error {
    fn from(_: x509_cert::der::Error) -> Self {
        Self::Damaged
    }
}

#[derive(Default)]
pub(super) struct Store {
    /// The certificates to trust if it is a CA file.
    pub(super) certificates: Chain,
    /// Each with its chain, which is empty if the file does not say.
    pub(super) keys: Vec<(Key, Chain)>,
    pub(super) is_keystore: bool,
}

/// A key is decrypted only when it is needed, so that a key store can serve as a CA file without the key's password.
pub(super) enum Key {
    Plain(Vec<u8>),
    /// An `EncryptedPrivateKeyInfo` of PKCS#8.
    Encrypted(Vec<u8>),
    /// OpenSSL's traditional format, with the value of its `DEK-Info` header.
    Traditional(String, Vec<u8>),
}

impl Store {
    pub(super) fn decode(bytes: &[u8], passwords: &[Secret]) -> Result<Self> {
        if let Some(text) = pem::text(bytes)? {
            return pem::decode(&text);
        }
        Err(Error::Other(match bytes {
            [0xfe, 0xed, 0xfe, 0xed, ..] | [0xce, 0xce, 0xce, 0xce, ..] => {
                return jks::decode(bytes, passwords);
            }
            [SEQUENCE, ..] => return Self::decode_asn1(Element::parse(bytes)?, passwords),
            [] => "is empty",
            [b'M', b'I', b'I', ..]
            | [b'/', b'u', b'3', b'+', ..]
            | [b'L', b'S', b'0', b't', ..] => "is Base64; decode it with `base64 -d FILE`",
            _ if let Err(error) = text::decode(bytes, text::Comments::None) => {
                return Err(Error::Text(error));
            }
            _ => "is not PEM, DER, PKCS#12 or JKS; export it in one of these formats",
        }))
    }

    fn decode_asn1(file: Element<'_>, passwords: &[Secret]) -> Result<Self> {
        let ([first, second], mut store) = (file.fields()?, Self::default());
        let der = file.encoded.to_vec();
        match first.number() {
            Ok(3) => return pkcs12::decode(file, passwords),
            Ok(_) => store.keys.push((Key::Plain(der), Chain::new())),
            _ if first.oid().is_ok() => {
                return Err(Error::Other(
                    "is PKCS#7; convert it with `openssl pkcs7 -inform DER -print_certs -in FILE`",
                ));
            }
            _ if second.tag == ber::OCTET_STRING => {
                store.keys.push((Key::Encrypted(der), Chain::new()));
            }
            _ if Certificate::parse(&der).is_some() => store.certificates.push(der.into()),
            _ => return Err(Error::Damaged),
        }
        Ok(store)
    }
}

impl Key {
    pub(super) fn decrypt(&self, passwords: &[Secret]) -> Result<PrivateKeyDer<'static>> {
        let der = with_any(passwords, |password| match self {
            Self::Plain(der) => Ok(der.clone()),
            Self::Encrypted(der) => {
                let [algorithm, data] = Element::parse(der)?.fields()?;
                pbe::decrypt(algorithm, &data.octets()?, password)
            }
            Self::Traditional(header, data) => pbe::decrypt_traditional(header, data, password),
        })?;
        // The second field tells the three encodings apart.
        let [_version, second] = Element::parse(&der)?.fields()?;
        Ok(match second.tag {
            SEQUENCE => PrivateKeyDer::Pkcs8(der.into()),
            ber::OCTET_STRING => PrivateKeyDer::Sec1(der.into()),
            _ => PrivateKeyDer::Pkcs1(der.into()),
        })
    }
}

/// Tries each password, and then the empty one.
fn with_any<T>(passwords: &[Secret], open: impl Fn(&str) -> Result<T>) -> Result<T> {
    let mut attempts = passwords.iter().map(Secret::expose).chain([""]).map(open);
    match attempts.find(|attempt| !matches!(attempt, Err(Error::WrongPassword))) {
        Some(outcome) => outcome,
        None if passwords.is_empty() => Err(Error::NoPassword),
        None => Err(Error::WrongPassword),
    }
}
