//! Adds the likely remedy to TLS errors.

use std::io;

use tokio_rustls::rustls::{AlertDescription, CertificateError, Error, InvalidMessage};

pub(super) const VERSION_1: &str = "the certificate is X.509 v1, and v3 is required: reissue it \
    with an extension, such as extendedKeyUsage (openssl x509 -extfile)";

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
    // The text can quote names from the other side's certificate.
    let text = cause.to_string().replace(char::is_control, "?");
    let text = match hint(cause) {
        Some(hint) => format!("{hint} ({text})"),
        None => text,
    };
    io::Error::new(error.kind(), text)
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
            "the certificate is not signed by a trusted CA: check the CA file, and that the \
             certificate file includes any intermediates"
        }
        CertificateError::NotValidForName | CertificateError::NotValidForNameContext { .. } => {
            "the certificate's subjectAltName must list the host name or IP address in use"
        }
        // rustls does not export the type of these errors.
        CertificateError::Other(other) => match other.to_string().as_str() {
            "UnsupportedCertVersion" => VERSION_1,
            "CaUsedAsEndEntity" => {
                "the certificate is a CA's, probably self-signed: add it to the CA file, \
                 or reissue it with basicConstraints=CA:FALSE"
            }
            _ => return None,
        },
        _ => return None,
    })
}
