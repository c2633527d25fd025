//! Adds the likely remedy to TLS errors.

use std::io;

use tokio_rustls::rustls::{AlertDescription, CertificateError, Error, InvalidMessage};

/// Whether the other side just left, as health checks do.
pub fn is_disconnect(error: &io::Error) -> bool {
    use io::ErrorKind::{BrokenPipe, ConnectionReset, UnexpectedEof};
    matches!(error.kind(), UnexpectedEof | ConnectionReset | BrokenPipe)
}

/// Rewrites a TLS error. Other errors pass through.
pub fn explain(error: io::Error) -> io::Error {
    let Some(cause) = error.get_ref().and_then(|e| e.downcast_ref::<Error>()) else {
        return error;
    };
    io::Error::new(error.kind(), describe(cause))
}

pub(super) fn describe(error: &Error) -> String {
    // The text can quote names from the other side's certificate.
    let text = error.to_string().replace(char::is_control, "?");
    match hint(error) {
        // webpki's own text lists every algorithm, as bytes.
        Some(hint) if matches!(error, Error::InvalidCertificate(CertificateError::Other(_))) => {
            hint.to_owned()
        }
        Some(hint) => format!("{hint} ({text})"),
        None => text,
    }
}

fn hint(error: &Error) -> Option<&'static str> {
    use AlertDescription::{BadCertificate, CertificateRequired, CertificateUnknown, UnknownCA};
    Some(match error {
        Error::InvalidMessage(InvalidMessage::InvalidContentType) => {
            "the other side sent plaintext: both sides must use TLS"
        }
        Error::NoCertificatesPresented | Error::AlertReceived(CertificateRequired) => {
            "the listener requires a client certificate"
        }
        Error::AlertReceived(UnknownCA | BadCertificate | CertificateUnknown) => {
            "the other side rejected our certificate: check its trusted CAs and its log"
        }
        Error::InvalidCertificate(error) => return certificate_hint(error),
        _ => return None,
    })
}

fn certificate_hint(error: &CertificateError) -> Option<&'static str> {
    Some(match error {
        CertificateError::UnknownIssuer | CertificateError::BadSignature => {
            "the certificate is not signed by a trusted CA: add its CA, or the certificate if it is \
             self-signed, to the CA file, and check that the certificate file includes any intermediates"
        }
        CertificateError::NotValidForName | CertificateError::NotValidForNameContext { .. } => {
            "the certificate's subjectAltName must list the host name or IP address in use"
        }
        CertificateError::InvalidPurpose => {
            "the certificate's extendedKeyUsage must have serverAuth for a server, and clientAuth for a client"
        }
        CertificateError::ExpiredContext { .. } => {
            "the certificate or an intermediate has expired: renew it"
        }
        CertificateError::Other(other) => match other.0.downcast_ref()? {
            webpki::Error::UnsupportedCertVersion | webpki::Error::EndEntityUsedAsCa => {
                "the chain does not lead to a trusted CA: check the CA file, and that each intermediate has \
                 basicConstraints=CA:TRUE"
            }
            webpki::Error::NameConstraintViolation => {
                "the CA limits the names that it certifies: reissue the certificate with a permitted subjectAltName"
            }
            webpki::Error::UnsupportedSignatureAlgorithmContext(_)
            | webpki::Error::UnsupportedSignatureAlgorithmForPublicKeyContext(_) => {
                "the certificate is signed with an unsupported algorithm, such as SHA-1: reissue it with SHA-256, \
                 or add the certificate itself to the CA file"
            }
            _ => return None,
        },
        _ => return None,
    })
}
