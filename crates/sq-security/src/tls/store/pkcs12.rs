//! PKCS#12 key stores (RFC 7292). A MAC covers a list of safes, which may be encrypted. Each safe holds bags with a key
//! or a certificate, and a key shares an id with its certificate.

use pkcs12::CertBag;
use pkcs12::pfx::Pfx;
use pkcs12::safe_bag::{SafeBag, SafeContents};
use sq_config::Secret;
use tokio_rustls::rustls::pki_types::CertificateDer;
use x509_cert::der::Decode;

use super::ber::Element;
use super::{Chain, Error, Key, Result, Store, pbe, with_any};
use crate::tls::certificate::path_from;

const DATA: &str = "1.2.840.113549.1.7.1";
const ENCRYPTED_DATA: &str = "1.2.840.113549.1.7.6";
const LOCAL_KEY_ID: &str = "1.2.840.113549.1.9.21";
const TRUSTED_BY_JAVA: &str = "2.16.840.1.113894.746875.1.1";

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
    let Pfx {
        auth_safe,
        mac_data,
        ..
    } = Pfx::from_der(&file.to_der()?)?;
    let safes = auth_safe.content.value();
    if let (Some(mac), [_, ..]) = (&mac_data, passwords) {
        with_any(passwords, |password| pbe::verify_mac(mac, safes, password))?;
    }
    let mut bags = Bags::default();
    for safe in Element::parse(safes)?.children()? {
        let contents = Element::parse(&open(safe, passwords)?)?.to_der()?;
        for bag in SafeContents::from_der(&contents)? {
            bags.add(&bag)?;
        }
    }
    Ok(bags.into_store())
}

/// The content of a `ContentInfo` of PKCS#7. Its ciphertext may be in pieces, under a tag that `to_der` cannot recognize.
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
    fn add(&mut self, bag: &SafeBag) -> Result<()> {
        let attribute = |oid: &str| {
            let found = bag
                .bag_attributes
                .as_ref()?
                .iter()
                .find(|a| a.oid.to_string() == oid)?;
            Some(found.values.get(0)?.value().to_vec())
        };
        let attributes = Attributes {
            key_id: attribute(LOCAL_KEY_ID),
            is_trusted: attribute(TRUSTED_BY_JAVA).is_some(),
        };
        let value = Element::parse(&bag.bag_value)?.content.to_vec();
        match bag.bag_id {
            pkcs12::PKCS_12_KEY_BAG_OID => self.keys.push((Key::Plain(value), attributes)),
            pkcs12::PKCS_12_PKCS8_KEY_BAG_OID => {
                self.keys.push((Key::Encrypted(value), attributes));
            }
            pkcs12::PKCS_12_CERT_BAG_OID => {
                let der = CertBag::from_der(&value)?.cert_value.as_bytes().to_vec();
                self.certificates.push((der.into(), attributes));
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
            is_keystore: true,
        }
    }
}
