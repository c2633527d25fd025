//! Formats a certificate's subject like Java's `X500Principal.getName`, so Kafka ACLs carry over.

use std::fmt::Write;
use std::io;

use tokio_rustls::server::TlsStream;
use x509_cert::Certificate;
use x509_cert::attr::AttributeTypeAndValue;
use x509_cert::der::{self, Any, Decode, Encode, Tag, Tagged};
use x509_cert::name::Name;

/// The attributes that RFC 2253 names. Others are written as `OID=#hex`.
const KEYWORDS: [(&str, &str); 9] = [
    ("2.5.4.3", "CN"),
    ("2.5.4.6", "C"),
    ("2.5.4.7", "L"),
    ("2.5.4.8", "ST"),
    ("2.5.4.9", "STREET"),
    ("2.5.4.10", "O"),
    ("2.5.4.11", "OU"),
    ("0.9.2342.19200300.100.1.1", "UID"),
    ("0.9.2342.19200300.100.1.25", "DC"),
];

/// The subject of the client's verified certificate, if it sent one.
pub fn client_subject<S>(stream: &TlsStream<S>) -> io::Result<Option<String>> {
    let leaf = stream
        .get_ref()
        .1
        .peer_certificates()
        .and_then(<[_]>::first);
    leaf.map(|leaf| subject(leaf))
        .transpose()
        .map_err(|error| io::Error::other(format!("invalid client certificate: {error}")))
}

fn subject(certificate: &[u8]) -> der::Result<String> {
    let certificate = Certificate::from_der(certificate)?;
    format(certificate.tbs_certificate().subject())
}

pub(super) fn format(subject: &Name) -> der::Result<String> {
    let mut names = Vec::new();
    for name in subject.iter_rdn() {
        let attributes: der::Result<Vec<_>> = name.iter().map(attribute).collect();
        names.push(attributes?.join("+"));
    }
    names.reverse();
    Ok(names.join(","))
}

fn attribute(attribute: &AttributeTypeAndValue) -> der::Result<String> {
    let oid = attribute.oid.to_string();
    let keyword = KEYWORDS
        .iter()
        .find(|entry| entry.0 == oid)
        .map(|entry| entry.1);
    if let (Some(keyword), Some(text)) = (keyword, text(&attribute.value)) {
        return Ok(format!("{keyword}={}", escape(&text)));
    }
    let mut out = format!("{}=#", keyword.unwrap_or(&oid));
    for byte in attribute.value.to_der()? {
        let _ = write!(out, "{byte:02x}");
    }
    Ok(out)
}

pub(super) fn text(value: &Any) -> Option<String> {
    let bytes = value.value();
    match value.tag() {
        Tag::Utf8String | Tag::PrintableString | Tag::Ia5String => {
            String::from_utf8(bytes.to_vec()).ok()
        }
        Tag::TeletexString => Some(bytes.iter().copied().map(char::from).collect()),
        Tag::BmpString => {
            let (pairs, []) = bytes.as_chunks() else {
                return None;
            };
            let units = pairs.iter().copied().map(u16::from_be_bytes);
            char::decode_utf16(units).map(Result::ok).collect()
        }
        _ => None,
    }
}

fn escape(text: &str) -> String {
    const PADDING: [char; 2] = [' ', '\r'];
    let inner =
        text.len() - text.trim_start_matches(PADDING).len()..text.trim_end_matches(PADDING).len();
    let mut out = String::new();
    for (index, c) in text.char_indices() {
        match c {
            '\0' => out.push_str("\\00"),
            _ if ",=+<>#;\"\\".contains(c) || !inner.contains(&index) => out.extend(['\\', c]),
            _ => out.push(c),
        }
    }
    out
}
