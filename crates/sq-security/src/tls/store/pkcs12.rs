//! PKCS#12 key stores (RFC 7292). A MAC covers a list of safes, which may be encrypted. Each safe holds bags with a key
//! or a certificate, and a key shares an id with its certificate.

use sq_config::Secret;
use tokio_rustls::rustls::pki_types::CertificateDer;

use super::ber::Element;
use super::{Chain, Error, Key, Result, Store, pbe, with_any};
use crate::tls::certificate::path_from;

const DATA: &str = "1.2.840.113549.1.7.1";
const ENCRYPTED_DATA: &str = "1.2.840.113549.1.7.6";
const KEY_BAG: &str = "1.2.840.113549.1.12.10.1.1";
const ENCRYPTED_KEY_BAG: &str = "1.2.840.113549.1.12.10.1.2";
const CERTIFICATE_BAG: &str = "1.2.840.113549.1.12.10.1.3";
const LOCAL_KEY_ID: &str = "1.2.840.113549.1.9.21";
const TRUSTED_BY_JAVA: &str = "2.16.840.1.113894.746875.1.1";

#[derive(Default)]
struct Attributes {
    key_id: Option<Vec<u8>>,
    is_trusted: bool,
}

#[derive(Default)]
struct Bags {
    keys: Vec<(Key, Attributes)>,
    certificates: Vec<(CertificateDer<'static>, Attributes)>,
}

/// As in Java, the MAC is checked only if there is a password.
pub(super) fn decode(file: Element<'_>, passwords: &[Secret]) -> Result<Store> {
    let [_version, content] = file.fields()?;
    let safes = open(content, passwords)?;
    if let (Ok([_, _, mac]), [_, ..]) = (file.fields(), passwords) {
        with_any(passwords, |password| pbe::verify_mac(mac, &safes, password))?;
    }
    let mut bags = Bags::default();
    for safe in Element::parse(&safes)?.children()? {
        for bag in Element::parse(&open(safe, passwords)?)?.children()? {
            bags.add(bag)?;
        }
    }
    Ok(bags.into_store())
}

/// The content of a `ContentInfo` of PKCS#7.
fn open(info: Element<'_>, passwords: &[Secret]) -> Result<Vec<u8>> {
    let [kind, content] = info.fields()?;
    match &*kind.oid()? {
        DATA => content.inner()?.octets(),
        ENCRYPTED_DATA => {
            let [_version, encrypted] = content.inner()?.fields()?;
            let [_kind, algorithm, data] = encrypted.fields()?;
            let data = data.octets()?;
            with_any(passwords, |password| {
                pbe::decrypt(algorithm, &data, password)
            })
        }
        other => Err(Error::Algorithm(other.to_owned())),
    }
}

impl Bags {
    fn add(&mut self, bag: Element<'_>) -> Result<()> {
        let mut attributes = Attributes::default();
        if let Ok([_, _, set]) = bag.fields() {
            for attribute in set.children()? {
                let [name, values] = attribute.fields()?;
                match name.oid().as_deref() {
                    Ok(LOCAL_KEY_ID) => attributes.key_id = Some(values.inner()?.octets()?),
                    Ok(TRUSTED_BY_JAVA) => attributes.is_trusted = true,
                    _ => {}
                }
            }
        }
        let [kind, value] = bag.fields()?;
        match &*kind.oid()? {
            KEY_BAG => self
                .keys
                .push((Key::Plain(value.content.to_vec()), attributes)),
            ENCRYPTED_KEY_BAG => self
                .keys
                .push((Key::Encrypted(value.content.to_vec()), attributes)),
            CERTIFICATE_BAG => {
                let [_kind, der] = value.inner()?.fields()?;
                self.certificates
                    .push((der.inner()?.octets()?.into(), attributes));
            }
            _ => {}
        }
        Ok(())
    }

    fn into_store(self) -> Store {
        let Self {
            keys,
            mut certificates,
        } = self;
        let all: Chain = certificates.iter().map(|(der, _)| der.clone()).collect();
        let keys = keys.into_iter().map(|(key, Attributes { key_id, .. })| {
            let leaf = certificates
                .iter()
                .find(|(_, a)| key_id.is_some() && a.key_id == key_id);
            (
                key,
                leaf.map_or_else(|| all.clone(), |(leaf, _)| path_from(leaf, &all)),
            )
        });
        let keys = keys.collect();
        // Java does not trust the issuers in a key's chain. OpenSSL marks nothing, so all of its certificates count.
        if certificates.iter().any(|(_, a)| a.is_trusted) {
            certificates.retain(|(_, a)| a.is_trusted || a.key_id.is_some());
        }
        Store {
            certificates: certificates.into_iter().map(|(der, _)| der).collect(),
            keys,
            is_key_store: true,
        }
    }
}
