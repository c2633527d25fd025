use base64::prelude::{BASE64_STANDARD, Engine};

use super::scram::{ScramHash, decode_base64};
use super::server::{ClientFirst, INVALID_CREDENTIALS, parse_plain};
use super::{SaslClient, SaslError};

const HASH: ScramHash = ScramHash::Sha256;

#[test]
fn both_sides_reproduce_the_example_of_rfc_7677() {
    let salt = decode_base64("W22ZaJ0SNY7soEsUEjb6gQ==").unwrap();
    let credential = HASH.credential(&HASH.salted_password("pencil", &salt, 4096), &salt, 4096);
    let (mut client, token) =
        SaslClient::scram(HASH, "user", "pencil", "rOprNGfwEbeRWgbNEkqO".into());
    assert!(!format!("{client:?}").contains("pencil"));
    let first = ClientFirst::parse(&token).unwrap();
    let challenge = first.challenge(HASH, credential, "%hvYDpWUa2RaTCAfuxFIlj)hNlF$k0");
    let proof = client.step(challenge.message.as_bytes()).unwrap().unwrap();
    assert!(proof.ends_with(b",p=dHzbZapWIk4jUhN+Ute9ytag9zjfMHgsqmmiz7AndVQ="));
    let signature = challenge.verify(&proof).unwrap();
    assert_eq!(signature, "v=6rriTRBi23WpRR/wtup+mMhUZUn/dB5nLTJRsjl95G4=");
    assert!(client.step(signature.replace('6', "7").as_bytes()).is_err());
    assert_eq!(client.step(signature.as_bytes()), Ok(None));
}

/// Signs the two messages with `key` and returns the user. The server's nonce is `S`.
fn log_in(first: &str, last: &str, key: &[u8]) -> Result<String, SaslError> {
    let parsed = ClientFirst::parse(first.as_bytes())?;
    let challenge = parsed.challenge(HASH, HASH.credential(b"key", b"salt", 4096), "S");
    let transcript = format!(
        "{},{},{last}",
        first.splitn(3, ',').last().unwrap(),
        challenge.message
    );
    let proof = HASH.mask(
        &HASH.credential(key, b"salt", 4096),
        &transcript,
        &HASH.client_key(key),
    );
    challenge.verify(format!("{last},p={}", BASE64_STANDARD.encode(proof)).as_bytes())?;
    Ok(parsed.user)
}

#[test]
fn exactly_two_nonce_forms_are_accepted() {
    for nonce in ["CS", "CCS", "CCCS", "XCS", "CSX", "C", "S", ""] {
        let result = log_in("n,,n=u,r=C", &format!("c=biws,r={nonce}"), b"key");
        assert_eq!(result.is_ok(), matches!(nonce, "CS" | "CCS"), "{nonce}");
    }
    assert_eq!(
        log_in("n,,n=u,r=C", "c=biws,r=CS", b"other"),
        Err(INVALID_CREDENTIALS)
    );
}

#[test]
fn optional_extensions_are_signed_and_ignored() {
    for (first, header, user) in [
        ("n,,n=u,r=C,tokenauth=false,x=y", "n,,", Some("u")),
        ("n,,n=ü=2C=3D2C,r=C", "n,,", Some("ü,=2C")),
        ("y,a=u,n=u,r=C", "y,a=u,", Some("u")),
        ("n,,n=u,r=C,tokenauth=true", "n,,", None),
        ("n,,m=x,n=u,r=C", "n,,", None),
        ("n,,n=u=41,r=C", "n,,", None),
        ("n,a=admin,n=u,r=C", "n,a=admin,", None),
        ("p=tls-unique,,n=u,r=C", "p=tls-unique,,", None),
        ("y,,n=u,r=C", "n,,", None),
    ] {
        let last = format!("c={},r=CS", BASE64_STANDARD.encode(header));
        assert_eq!(
            log_in(first, &last, b"key").ok().as_deref(),
            user,
            "{first}"
        );
    }
}

#[test]
fn plain_tokens_have_three_fields() {
    for token in ["\0u\0p", "u\0u\0p"] {
        assert_eq!(parse_plain(token.as_bytes()), Ok(("u", "p")));
    }
    for token in ["", "u\0p", "admin\0u\0p", "\0\0p", "\0u\0", "\0u\0p\0"] {
        assert!(parse_plain(token.as_bytes()).is_err(), "{token:?}");
    }
}

#[test]
fn mutated_messages_never_log_in() {
    let seed = format!(
        "n,a=ü,n=ü,r=C,x=y\nc=bixhPcO8LA==,r=CS,p={}=",
        "A".repeat(43)
    );
    for at in 0..seed.len() {
        for byte in *b"\0,=\n\xff" {
            let mut bytes = seed.clone().into_bytes();
            bytes[at] = byte;
            super::fuzz::fuzz_sasl_parsers(&bytes);
        }
    }
}
