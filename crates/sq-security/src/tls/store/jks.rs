//! Java's JKS and JCEKS key stores: a header, the entries, and a SHA-1 digest that covers them and the password.

use ring::digest::{SHA1_FOR_LEGACY_USE_ONLY, SHA1_OUTPUT_LEN, digest};
use sq_config::Secret;
use tokio_rustls::rustls::pki_types::CertificateDer;

use super::pbe::utf16;
use super::{Chain, Error, Key, Result, Store, with_any};

const PRIVATE_KEY: u32 = 1;
const TRUSTED_CERTIFICATE: u32 = 2;
const SECRET_KEY: u32 = 3;
/// The format puts this between the password and the content.
const DIGEST_SALT: &[u8] = b"Mighty Aphrodite";

/// As in Java, the digest is checked only if there is a password.
pub(super) fn decode(bytes: &[u8], passwords: &[Secret]) -> Result<Store> {
    let mut reader = Reader(bytes);
    let (_magic, version, count) = (reader.u32()?, reader.u32()?, reader.u32()?);
    if version != 2 {
        return Err(Error::Damaged);
    }
    let mut store = Store {
        is_keystore: true,
        ..Store::default()
    };
    for _ in 0..count {
        let (kind, _alias, _created) = (reader.u32()?, reader.text()?, reader.array::<8>()?);
        match kind {
            PRIVATE_KEY => {
                let key = Key::Encrypted(reader.bytes()?.to_vec());
                let chain = (0..reader.u32()?).map(|_| reader.certificate());
                let chain = chain.collect::<Result<Chain>>()?;
                store.certificates.extend(chain.first().cloned());
                store.keys.push((key, chain));
            }
            TRUSTED_CERTIFICATE => store.certificates.push(reader.certificate()?),
            // It is a serialized Java object, without a length to skip it by.
            SECRET_KEY => {
                return Err(Error::Other(
                    "is a JCEKS store with a secret key; convert it with `keytool -importkeystore \
                     -srckeystore FILE -destkeystore store.p12 -deststoretype PKCS12`",
                ));
            }
            _ => return Err(Error::Damaged),
        }
    }
    let (content, _) = bytes.split_at(bytes.len() - reader.0.len());
    let expected = reader.array::<SHA1_OUTPUT_LEN>()?;
    with_any(passwords, |password| {
        let input = [&*utf16(password), DIGEST_SALT, content].concat();
        let matches = digest(&SHA1_FOR_LEGACY_USE_ONLY, &input).as_ref() == expected;
        (matches || passwords.is_empty())
            .then_some(())
            .ok_or(Error::WrongPassword)
    })?;
    Ok(store)
}

struct Reader<'a>(&'a [u8]);

impl<'a> Reader<'a> {
    fn take(&mut self, len: usize) -> Result<&'a [u8]> {
        self.0.split_off(..len).ok_or(Error::Damaged)
    }

    fn array<const N: usize>(&mut self) -> Result<[u8; N]> {
        self.take(N)?.try_into().map_err(|_| Error::Damaged)
    }

    fn u32(&mut self) -> Result<u32> {
        self.array().map(u32::from_be_bytes)
    }

    fn text(&mut self) -> Result<&'a [u8]> {
        let len = u16::from_be_bytes(self.array()?);
        self.take(len.into())
    }

    fn bytes(&mut self) -> Result<&'a [u8]> {
        let len = self.u32()?;
        self.take(len as usize)
    }

    fn certificate(&mut self) -> Result<CertificateDer<'static>> {
        let _type = self.text()?;
        Ok(self.bytes()?.to_vec().into())
    }
}
