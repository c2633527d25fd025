//! Password-based encryption of PKCS#5, PKCS#12, OpenSSL and Java. Most of these schemes are weak; sq only reads them.

use std::iter::successors;

use cbc::cipher::block_padding::Pkcs7;
use cbc::cipher::{BlockCipherDecrypt, BlockModeDecrypt, InnerIvInit, KeyInit};
use md5::{Digest, Md5};
use pkcs5::pbes2;
use pkcs12::MacData;
use pkcs12::kdf::{Pkcs12KeyType, derive_key_utf8};
use pkcs12::pbe_params::Pkcs12PbeParams;
use ring::digest::SHA1_OUTPUT_LEN;
use ring::hmac;
use sha1::Sha1;
use sha2::{Sha256, Sha384, Sha512};
use x509_cert::der::Decode;

use super::ber::{Element, SEQUENCE};
use super::{Error, Result};

/// Java has the same limit.
const MAX_ITERATIONS: i32 = if cfg!(fuzzing) { 100 } else { 5_000_000 };

const PBES2: &str = "1.2.840.113549.1.5.13";
const MD5_DES: &str = "1.2.840.113549.1.5.3";
const SHA1_3DES: &str = "1.2.840.113549.1.12.1.3";
const SHA1_RC2_128: &str = "1.2.840.113549.1.12.1.5";
const SHA1_RC2_40: &str = "1.2.840.113549.1.12.1.6";
const JKS: &str = "1.3.6.1.4.1.42.2.17.1.1";
const JCEKS: &str = "1.3.6.1.4.1.42.2.19.1";

/// Takes the key, the IV and the ciphertext.
type Decrypt = fn(&[u8], &[u8], &[u8]) -> Result<Vec<u8>>;

/// A cipher and the length of its key, by OID or by OpenSSL's name.
fn cipher(name: &str) -> Option<(Decrypt, usize)> {
    match name {
        "AES-128-CBC" => Some((cbc::<aes::Aes128Dec>, 16)),
        "AES-192-CBC" => Some((cbc::<aes::Aes192Dec>, 24)),
        "AES-256-CBC" => Some((cbc::<aes::Aes256Dec>, 32)),
        "DES-EDE3-CBC" | SHA1_3DES => Some((cbc::<des::TdesEde3>, 24)),
        SHA1_RC2_128 => Some((cbc::<rc2::Rc2>, 16)),
        SHA1_RC2_40 => Some((cbc::<rc2::Rc2>, 5)),
        _ => None,
    }
}

fn cbc<C: BlockCipherDecrypt + KeyInit>(key: &[u8], iv: &[u8], data: &[u8]) -> Result<Vec<u8>> {
    let cipher = C::new_from_slice(key).map_err(|_| Error::Damaged)?;
    let mode = cbc::Decryptor::inner_iv_slice_init(cipher, iv).map_err(|_| Error::Damaged)?;
    verified(
        mode.decrypt_padded::<Pkcs7>(&mut data.to_vec())
            .unwrap_or_default(),
    )
}

/// One wrong password in 256 gives valid padding.
fn verified(plain: &[u8]) -> Result<Vec<u8>> {
    match Element::parse(plain) {
        Ok(found) if found.tag == SEQUENCE && found.encoded == plain => Ok(plain.to_vec()),
        _ => Err(Error::WrongPassword),
    }
}

/// Decrypts an ASN.1 sequence with the scheme that an `AlgorithmIdentifier` describes.
pub(super) fn decrypt(algorithm: Element<'_>, data: &[u8], password: &str) -> Result<Vec<u8>> {
    let scheme = algorithm.inner()?.oid()?;
    if scheme == JKS {
        return jks(data, password);
    }
    let [_, parameters] = algorithm.fields()?;
    if scheme == PBES2 {
        return pbes2(parameters.encoded, data, password);
    }
    // The older schemes all have these parameters.
    let parameters = Pkcs12PbeParams::from_der(parameters.encoded)?;
    let (salt, rounds) = (parameters.salt.as_bytes(), bounded(parameters.iterations)?);
    match &*scheme {
        JCEKS => jceks(salt, rounds, data, password),
        MD5_DES => {
            let seed = [password.as_bytes(), salt].concat();
            let derived = (0..rounds).fold(seed, |last, _| md5(&[&last]));
            let (key, iv) = derived.split_at(8);
            cbc::<des::Des>(key, iv, data)
        }
        _ => {
            let (decrypt, key_len) = cipher(&scheme).ok_or(Error::Algorithm(scheme))?;
            let derive = |kind, len| derive_key_utf8::<Sha1>(password, salt, kind, rounds, len);
            decrypt(
                &derive(Pkcs12KeyType::EncryptionKey, key_len)?,
                &derive(Pkcs12KeyType::Iv, 8)?,
                data,
            )
        }
    }
}

fn pbes2(parameters: &[u8], data: &[u8], password: &str) -> Result<Vec<u8>> {
    let unsupported = || Error::Algorithm("a variant of PBES2".into());
    let parameters = pbes2::Parameters::from_der(parameters).map_err(|_| unsupported())?;
    // scrypt would take as much memory as the file asks for.
    bounded(
        parameters
            .kdf
            .pbkdf2()
            .ok_or_else(unsupported)?
            .iteration_count,
    )?;
    verified(&parameters.decrypt(password, data).unwrap_or_default())
}

/// `header` is `CIPHER,IV`, with the IV in hexadecimal.
pub(super) fn decrypt_traditional(header: &str, data: &[u8], password: &str) -> Result<Vec<u8>> {
    let (name, hex) = header.split_once(',').ok_or(Error::Damaged)?;
    let (decrypt, key_len) = cipher(name).ok_or_else(|| Error::Algorithm("see DEK-Info".into()))?;
    let byte = |at: usize| u8::from_str_radix(hex.get(at..at + 2)?, 16).ok();
    let iv: Vec<_> = (0..hex.len()).step_by(2).map_while(byte).collect();
    let (password, salt) = (password.as_bytes(), iv.get(..8).ok_or(Error::Damaged)?);
    let blocks = successors(Some(Vec::new()), |last| Some(md5(&[last, password, salt])));
    decrypt(
        &blocks.flatten().take(key_len).collect::<Vec<_>>(),
        &iv,
        data,
    )
}

/// The data is a salt, the key under a stream of chained digests, and a digest of the key.
fn jks(data: &[u8], password: &str) -> Result<Vec<u8>> {
    let (salt, rest) = data
        .split_at_checked(SHA1_OUTPUT_LEN)
        .ok_or(Error::Damaged)?;
    let (encrypted, expected) = rest
        .split_last_chunk::<SHA1_OUTPUT_LEN>()
        .ok_or(Error::Damaged)?;
    let password = utf16(password);
    let keyed = |bytes: &[u8]| Sha1::digest([&*password, bytes].concat()).to_vec();
    let stream = successors(Some(keyed(salt)), |last| Some(keyed(last))).flatten();
    let plain: Vec<_> = encrypted.iter().zip(stream).map(|(a, b)| a ^ b).collect();
    (keyed(&plain) == expected)
        .then_some(plain)
        .ok_or(Error::WrongPassword)
}

/// Each half of the salt gives half of the key and IV.
fn jceks(salt: &[u8], rounds: i32, data: &[u8], password: &str) -> Result<Vec<u8>> {
    let derive =
        |half: &[u8]| (0..rounds).fold(half.to_vec(), |last, _| md5(&[&last, password.as_bytes()]));
    let derived: Vec<_> = salt.chunks(4).take(2).flat_map(derive).collect();
    let (key, iv) = derived.split_at_checked(24).ok_or(Error::Damaged)?;
    cbc::<des::TdesEde3>(key, iv, data)
}

pub(super) fn verify_mac(mac: &MacData, content: &[u8], password: &str) -> Result<()> {
    let (derive, algorithm): (fn(_, _, _, _, _) -> _, _) = match &*mac.mac.algorithm.oid.to_string()
    {
        "1.3.14.3.2.26" => (derive_key_utf8::<Sha1>, hmac::HMAC_SHA1_FOR_LEGACY_USE_ONLY),
        "2.16.840.1.101.3.4.2.1" => (derive_key_utf8::<Sha256>, hmac::HMAC_SHA256),
        "2.16.840.1.101.3.4.2.2" => (derive_key_utf8::<Sha384>, hmac::HMAC_SHA384),
        "2.16.840.1.101.3.4.2.3" => (derive_key_utf8::<Sha512>, hmac::HMAC_SHA512),
        other => return Err(Error::Algorithm(other.to_owned())),
    };
    let (rounds, len) = (
        bounded(mac.iterations)?,
        algorithm.digest_algorithm().output_len(),
    );
    let key = derive(
        password,
        mac.mac_salt.as_bytes(),
        Pkcs12KeyType::Mac,
        rounds,
        len,
    );
    let key = hmac::Key::new(algorithm, &key.map_err(|_| Error::WrongPassword)?);
    hmac::verify(&key, content, mac.mac.digest.as_bytes()).map_err(|_| Error::WrongPassword)
}

fn bounded(iterations: impl TryInto<i32>) -> Result<i32> {
    match iterations.try_into() {
        Ok(..=0) => Err(Error::Damaged),
        Ok(count @ 1..=MAX_ITERATIONS) => Ok(count),
        _ => Err(Error::Algorithm(format!(
            "over {MAX_ITERATIONS} iterations"
        ))),
    }
}

pub(super) fn utf16(text: &str) -> Vec<u8> {
    text.encode_utf16().flat_map(u16::to_be_bytes).collect()
}

fn md5(parts: &[&[u8]]) -> Vec<u8> {
    Md5::digest(parts.concat()).to_vec()
}
