//! The fixtures come from sq-broker's `tests/clients/suite/keystores.sh`.

use std::time::Duration;

use sq_config::Secret;
use tokio_rustls::rustls::client::ResolvesClientCert;
use tokio_rustls::rustls::pki_types::UnixTime;
use webpki::KeyUsage;
use x509_cert::der::Encode;

use super::*;
use crate::tls::store::Store;
use crate::tls::store::ber::{Element, OCTET_STRING, encode};

/// In 2033, when all fixtures are valid.
const NOW_MS: u64 = 2_000_000_000_000;
const BOTH: &[&str] = &["store-secret", "key-secret"];

fn source(name: &str, passwords: &[&str]) -> Source {
    let mut source = Source::file(Path::new("src/tls/tests/fixtures").join(name));
    source.passwords = Passwords {
        candidates: passwords.iter().copied().map(Secret::new).collect(),
        store_setting: "STORE".into(),
        key_setting: "KEY".into(),
    };
    source
}

/// The file as both key store and trust store.
fn read(name: &str, passwords: &[&str]) -> Material {
    let (fs, file) = (
        sq_sim::OsFileSystem::inline(),
        Some(source(name, passwords)),
    );
    block_on(Material::read_sources(&fs, file.clone(), None, file)).unwrap()
}

#[test]
fn keys_of_every_format_sign_for_their_certificates() {
    for name in [
        "legacy.p12",
        "unicode.p12",
        "v1.p12",
        "key-password.jks",
        "ec.jceks",
        "keytool-p256.jks",
        "keytool-p521.p12",
        "keytool-ed25519.p12",
        "pbes2.pem",
        "md5.pem",
        "traditional.pem",
    ] {
        let passwords = if name == "unicode.p12" {
            &["pässwörd"]
        } else {
            BOTH
        };
        let pair = read(name, passwords)
            .identities(NOW_MS)
            .unwrap()
            .remove(0)
            .pair;
        let algorithms = crate::tls::p521::algorithms();
        let signer = pair
            .key
            .choose_scheme(&algorithms.supported_schemes())
            .unwrap();
        let algorithm = algorithms
            .mapping
            .iter()
            .find(|m| m.0 == signer.scheme())
            .unwrap()
            .1[0];
        let (leaf, signature) = (chain::Leaf::new(&pair.cert[0]), signer.sign(b"a").unwrap());
        let leaf = webpki::EndEntityCert::try_from(&leaf.der).unwrap();
        let verdicts =
            [b"a", b"b"].map(|text| leaf.verify_signature(algorithm, text, &signature).is_ok());
        assert_eq!(verdicts, [true, false], "{name}");
    }
}

#[test]
fn password_errors_name_the_file_and_the_setting() {
    for (name, passwords, expected) in [
        (
            "legacy.p12",
            &BOTH[..0],
            "legacy.p12: is encrypted; set STORE",
        ),
        ("legacy.p12", &BOTH[1..], "check STORE"),
        ("key-password.jks", &BOTH[1..], "check STORE"),
        ("key-password.jks", &BOTH[..1], "check KEY"),
        ("pbes2.pem", &[], "is encrypted; set KEY"),
        ("traditional.pem", &BOTH[..1], "check KEY"),
    ] {
        assert_fails(read(name, passwords).identities(NOW_MS), expected);
    }
}

#[test]
fn trust_stores_need_a_password_only_if_encrypted() {
    let trusted = |name, passwords| {
        read(name, passwords)
            .trusted()
            .map(|found| found.1.certificates)
    };
    let expected = trusted("trust.p12", BOTH).unwrap();
    assert_eq!(trusted("trust.jks", &[]).unwrap(), expected);
    assert_eq!(trusted("open-trust.p12", &[]).unwrap(), expected);
    assert_fails(trusted("trust.p12", &[]), "set STORE");
    assert_eq!(
        trusted("keytool-p256.jks", &[]).unwrap(),
        trusted("keytool-p256.jks.der", &[]).unwrap()
    );
    assert!(!trusted("aliases.jks", &[]).unwrap().contains(&expected[0]));
}

#[test]
fn a_self_signed_entry_of_a_store_issues_no_others() {
    let material = read("keytool-p256.jks", BOTH);
    let pair = material.identities(NOW_MS).unwrap().remove(0).pair;
    let [signed, algorithm] = Element::parse(&pair.cert[0]).unwrap().fields().unwrap();
    let key = pair
        .key
        .choose_scheme(&crate::tls::p521::algorithms().supported_schemes());
    // ECDSA is randomized, so this is another certificate from the same issuer.
    let signature = key.unwrap().sign(signed.encoded).unwrap();
    let issued = encode(
        0x30,
        &[
            signed.encoded,
            algorithm.encoded,
            &encode(3, &[&[0], &signature]),
        ],
    );
    let trust = trust::Trust::new(&material).unwrap();
    let now = UnixTime::since_unix_epoch(Duration::from_millis(NOW_MS));
    let verify = |leaf: &[u8]| trust.verify(leaf, &[], KeyUsage::client_auth(), None, now);
    verify(&pair.cert[0]).unwrap();
    assert_fails(verify(&issued), "UnknownIssuer");
}

#[test]
fn a_client_sends_the_alias_whose_ca_the_server_names() {
    for name in ["aliases.p12", "aliases.jks"] {
        let all = identity::Identities(read(name, BOTH).identities(NOW_MS).unwrap());
        assert_eq!(
            all.0.iter().map(|i| i.pair.cert.len()).sum::<usize>(),
            1 + 3
        );
        for wanted in &all.0 {
            let root = wanted
                .issuers
                .last()
                .unwrap_or(&wanted.leaf)
                .fields()
                .issuer()
                .to_der()
                .unwrap();
            let sent = all.resolve(
                &[&root],
                &crate::tls::p521::algorithms().supported_schemes(),
            );
            assert_eq!(sent.unwrap().cert, wanted.pair.cert);
        }
    }
}

#[test]
fn a_version_1_certificate_is_verified_like_any_other() {
    let chain = &read("v1.p12", BOTH)
        .identities(NOW_MS)
        .unwrap()
        .remove(0)
        .pair
        .cert;
    let trust = trust::Trust::new(&read("trust.jks", &[])).unwrap();
    let verify = |leaf: &[u8], rest, now_ms| {
        let now = UnixTime::since_unix_epoch(Duration::from_millis(now_ms));
        trust.verify(leaf, rest, KeyUsage::client_auth(), None, now)
    };
    verify(&chain[0], &chain[1..], NOW_MS).unwrap();
    assert_fails(verify(&chain[0], &[], NOW_MS), "UnknownIssuer");
    assert_fails(verify(&chain[0], &chain[1..], 3 * NOW_MS), "expired");
    for at in 0..chain[0].len() {
        let mut changed = chain[0].to_vec();
        changed[at] ^= 1;
        assert!(verify(&changed, &chain[1..], NOW_MS).is_err(), "{at}");
    }
}

#[test]
fn reads_indefinite_lengths_and_strings_in_pieces() {
    fn loosen(element: Element<'_>) -> Vec<u8> {
        let parts: Vec<_> = match element.children() {
            _ if element.tag == OCTET_STRING => element
                .content
                .chunks(200)
                .map(|c| encode(OCTET_STRING, &[c]))
                .collect(),
            Ok(children) => children.into_iter().map(loosen).collect(),
            Err(_) => return element.encoded.to_vec(),
        };
        [vec![element.tag | 0x20, 0x80], parts.concat(), vec![0, 0]].concat()
    }
    let der = include_bytes!("fixtures/open-trust.p12");
    let store = Store::decode(&loosen(Element::parse(der).unwrap()), &[]).unwrap();
    assert_eq!(
        store.certificates,
        Store::decode(der, &[]).unwrap().certificates
    );
    assert!(Store::decode(&[0x30, 0x80].repeat(10_000), &[]).is_err());
}

#[test]
fn damaged_stores_are_refused() {
    let passwords = [Secret::new(BOTH[0])];
    let (jks, p12) = (
        include_bytes!("fixtures/keytool-p256.jks"),
        include_bytes!("fixtures/legacy.p12"),
    );
    for (file, stride) in [(&jks[..], 7), (&p12[..], 211)] {
        for at in sq_sim::test_sample(stride, 0..file.len()) {
            assert!(Store::decode(&file[..at], &passwords).is_err(), "{at}");
            let mut changed = file.to_vec();
            changed[at] ^= 0x80;
            fuzz(&changed);
            // The MAC of PKCS#12 does not cover the tags around it.
            if let Ok(store) = Store::decode(&changed, &passwords) {
                assert_eq!(
                    store.certificates,
                    Store::decode(p12, &passwords).unwrap().certificates
                );
            }
        }
    }
}
