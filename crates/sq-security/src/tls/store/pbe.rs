//! Password-based encryption of PKCS#5, PKCS#12, OpenSSL and Java. Most of these schemes are weak; sq only reads them.

use std::iter::successors;
use std::num::NonZeroU32;

use cbc::cipher::block_padding::Pkcs7;
use cbc::cipher::{BlockCipherDecrypt, BlockModeDecrypt, InnerIvInit, KeyInit};
use md5::{Digest, Md5};
use ring::digest::{self, SHA1_FOR_LEGACY_USE_ONLY as SHA1, SHA1_OUTPUT_LEN};
use ring::{hmac, pbkdf2};

use super::ber::{Element, SEQUENCE};
use super::{Error, Result};

/// Java has the same limit.
const MAX_ITERATIONS: u32 = if cfg!(fuzzing) { 100 } else { 5_000_000 };

const PBES2: &str = "1.2.840.113549.1.5.13";
const PBKDF2: &str = "1.2.840.113549.1.5.12";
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
        "2.16.840.1.101.3.4.1.2" | "AES-128-CBC" => Some((cbc::<aes::Aes128Dec>, 16)),
        "2.16.840.1.101.3.4.1.22" | "AES-192-CBC" => Some((cbc::<aes::Aes192Dec>, 24)),
        "2.16.840.1.101.3.4.1.42" | "AES-256-CBC" => Some((cbc::<aes::Aes256Dec>, 32)),
        "1.2.840.113549.3.7" | "DES-EDE3-CBC" | SHA1_3DES => Some((cbc::<des::TdesEde3>, 24)),
        SHA1_RC2_128 => Some((cbc::<rc2::Rc2>, 16)),
        SHA1_RC2_40 => Some((cbc::<rc2::Rc2>, 5)),
        _ => None,
    }
}

fn cbc<C: BlockCipherDecrypt + KeyInit>(key: &[u8], iv: &[u8], data: &[u8]) -> Result<Vec<u8>> {
    let cipher = C::new_from_slice(key).map_err(|_| Error::Damaged)?;
    let mode = cbc::Decryptor::inner_iv_slice_init(cipher, iv).map_err(|_| Error::Damaged)?;
    let mut buffer = data.to_vec();
    let plain = mode
        .decrypt_padded::<Pkcs7>(&mut buffer)
        .unwrap_or_default();
    // One wrong password in 256 gives valid padding.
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
    let [first, second] = parameters.fields()?;
    if scheme == PBES2 {
        return pbes2(first, second, data, password);
    }
    let (salt, rounds) = (first.content, iterations(second)?.get());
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
            let derive = |purpose, len| pkcs12_kdf(&SHA1, password, salt, rounds, purpose, len);
            decrypt(
                &derive(Purpose::Key, key_len),
                &derive(Purpose::Iv, 8),
                data,
            )
        }
    }
}

fn pbes2(kdf: Element<'_>, scheme: Element<'_>, data: &[u8], password: &str) -> Result<Vec<u8>> {
    let ([kdf, parameters], [name, iv]) = (kdf.fields()?, scheme.fields()?);
    let (kdf, name) = (kdf.oid()?, name.oid()?);
    if kdf != PBKDF2 {
        return Err(Error::Algorithm(kdf));
    }
    let (decrypt, key_len) = cipher(&name).ok_or(Error::Algorithm(name))?;
    let prf = parameters
        .children()?
        .pop()
        .filter(|last| last.tag == SEQUENCE);
    let prf = match prf.map(|prf| prf.inner()?.oid()).transpose()?.as_deref() {
        None | Some("1.2.840.113549.2.7") => pbkdf2::PBKDF2_HMAC_SHA1,
        Some("1.2.840.113549.2.9") => pbkdf2::PBKDF2_HMAC_SHA256,
        Some("1.2.840.113549.2.10") => pbkdf2::PBKDF2_HMAC_SHA384,
        Some("1.2.840.113549.2.11") => pbkdf2::PBKDF2_HMAC_SHA512,
        Some(other) => return Err(Error::Algorithm(other.to_owned())),
    };
    let ([salt, rounds], mut key) = (parameters.fields()?, vec![0; key_len]);
    pbkdf2::derive(
        prf,
        iterations(rounds)?,
        salt.content,
        password.as_bytes(),
        &mut key,
    );
    decrypt(&key, iv.content, data)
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
    let keyed = |bytes: &[u8]| {
        digest::digest(&SHA1, &[&*password, bytes].concat())
            .as_ref()
            .to_vec()
    };
    let stream = successors(Some(keyed(salt)), |last| Some(keyed(last))).flatten();
    let plain: Vec<_> = encrypted.iter().zip(stream).map(|(a, b)| a ^ b).collect();
    (keyed(&plain) == expected)
        .then_some(plain)
        .ok_or(Error::WrongPassword)
}

/// Each half of the salt gives half of the key and IV.
fn jceks(salt: &[u8], rounds: u32, data: &[u8], password: &str) -> Result<Vec<u8>> {
    let derive =
        |half: &[u8]| (0..rounds).fold(half.to_vec(), |last, _| md5(&[&last, password.as_bytes()]));
    let derived: Vec<_> = salt.chunks(4).take(2).flat_map(derive).collect();
    let (key, iv) = derived.split_at_checked(24).ok_or(Error::Damaged)?;
    cbc::<des::TdesEde3>(key, iv, data)
}

/// Checks the `MacData` of a PKCS#12 file.
pub(super) fn verify_mac(mac: Element<'_>, content: &[u8], password: &str) -> Result<()> {
    let [info, salt] = mac.fields()?;
    let [algorithm, expected] = info.fields()?;
    let algorithm = match &*algorithm.inner()?.oid()? {
        "1.3.14.3.2.26" => hmac::HMAC_SHA1_FOR_LEGACY_USE_ONLY,
        "2.16.840.1.101.3.4.2.1" => hmac::HMAC_SHA256,
        "2.16.840.1.101.3.4.2.2" => hmac::HMAC_SHA384,
        "2.16.840.1.101.3.4.2.3" => hmac::HMAC_SHA512,
        other => return Err(Error::Algorithm(other.to_owned())),
    };
    let rounds = match mac.fields() {
        Ok([_, _, rounds]) => iterations(rounds)?.get(),
        Err(_) => 1,
    };
    let digest = algorithm.digest_algorithm();
    let key = pkcs12_kdf(
        digest,
        password,
        salt.content,
        rounds,
        Purpose::Mac,
        digest.output_len(),
    );
    hmac::verify(&hmac::Key::new(algorithm, &key), content, expected.content)
        .map_err(|_| Error::WrongPassword)
}

#[derive(Clone, Copy)]
enum Purpose {
    Key = 1,
    Iv = 2,
    Mac = 3,
}

/// RFC 7292, appendix B.2.
fn pkcs12_kdf(
    algorithm: &'static digest::Algorithm,
    password: &str,
    salt: &[u8],
    rounds: u32,
    purpose: Purpose,
    len: usize,
) -> Vec<u8> {
    let block_len = algorithm.block_len();
    let fill = |bytes: &[u8]| -> Vec<u8> {
        let len = bytes.len().next_multiple_of(block_len);
        bytes.iter().copied().cycle().take(len).collect()
    };
    let mut input = [fill(salt), fill(&utf16(&format!("{password}\0")))].concat();
    let mut output = Vec::new();
    while output.len() < len {
        let first = digest::digest(algorithm, &[&*fill(&[purpose as u8]), &input].concat());
        let last = (1..rounds).fold(first, |last, _| digest::digest(algorithm, last.as_ref()));
        output.extend_from_slice(last.as_ref());
        let addend = fill(last.as_ref());
        for block in input.chunks_mut(block_len) {
            let mut carry = true;
            for (byte, other) in block.iter_mut().zip(&addend).rev() {
                (*byte, carry) = byte.carrying_add(*other, carry);
            }
        }
    }
    output.truncate(len);
    output
}

fn iterations(count: Element<'_>) -> Result<NonZeroU32> {
    match count.number()? {
        count @ ..=MAX_ITERATIONS => NonZeroU32::new(count).ok_or(Error::Damaged),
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
