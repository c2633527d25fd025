//! The errors of a store, without what must not be shown.
//!
//! `object_store` reports the code of an S3 error only as text, so this module alone reads that text.
//!
//! Rules:
//! - An S3 response body may repeat the session token. Convert an error to [`StoreError`] with `?`, which drops the body.
//!   Checked by `an_s3_error_keeps_only_its_code_and_message`.

use std::io;

const MAX_MESSAGE_CHARS: usize = 400;

pub(super) type Result<T> = std::result::Result<T, StoreError>;

/// It has no source, because the source has the whole response.
#[derive(Debug, thiserror::Error)]
#[error("{message}")]
pub(super) struct StoreError {
    message: String,
    pub(super) is_missing: bool,
    /// A missing upload and a missing permission are not.
    pub(super) is_transient: bool,
    /// Stores differ in how they refuse a range beyond a truncated object.
    pub(super) may_be_bad_range: bool,
}

impl From<object_store::Error> for StoreError {
    fn from(error: object_store::Error) -> Self {
        let text = error.to_string();
        Self {
            message: explain(&error),
            // S3 answers 404 for a missing bucket too, which says nothing about the object.
            is_missing: matches!(error, object_store::Error::NotFound { .. })
                && !text.contains("NoSuchBucket"),
            is_transient: matches!(error, object_store::Error::Generic { .. }),
            may_be_bad_range: text.contains("ange") || text.contains("416"),
        }
    }
}

impl From<io::Error> for StoreError {
    fn from(error: io::Error) -> Self {
        Self {
            message: explain(&error),
            is_missing: false,
            is_transient: false,
            may_be_bad_range: false,
        }
    }
}

impl From<io::ErrorKind> for StoreError {
    fn from(kind: io::ErrorKind) -> Self {
        io::Error::from(kind).into()
    }
}

impl From<tokio::task::JoinError> for StoreError {
    fn from(error: tokio::task::JoinError) -> Self {
        io::Error::from(error).into()
    }
}

/// Keeps only the code and message of an S3 error, whose other fields may repeat the session token.
fn explain(error: &dyn std::error::Error) -> String {
    let text = error.to_string();
    let element = |name: &str| {
        let (_, rest) = text.split_once(&format!("<{name}>"))?;
        rest.split('<').next()
    };
    let explained = if let Some(code) = element("Code") {
        let remedy = match code {
            "InvalidAccessKeyId" => " Check AWS_ACCESS_KEY_ID.",
            "SignatureDoesNotMatch" => " Check AWS_SECRET_ACCESS_KEY.",
            "InvalidToken" | "InvalidTokenId" | "ExpiredToken" => " Check AWS_SESSION_TOKEN.",
            "AccessDenied" => " sq needs to list, get, put and delete objects.",
            "NoSuchBucket" => " Create it, or check remote.url.",
            "PermanentRedirect" | "AuthorizationHeaderMalformed" => " Check remote.region.",
            _ => "",
        };
        let message = element("Message").unwrap_or_default().trim_end_matches('.');
        format!("{code}: {message}.{remedy}")
    } else {
        let outer = text.split('<').next().unwrap_or_default();
        let causes = std::iter::successors(error.source(), |cause| cause.source());
        match causes.last().map(ToString::to_string) {
            _ if outer.contains("/latest/api/token") => {
                "no credentials were found; set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY"
                    .to_owned()
            }
            // After the URL, this cause would be cut off.
            Some(root) if root.starts_with("timed out: ") => root,
            Some(root) if root.contains("UnknownIssuer") => {
                format!("{root}; if the server has a private CA, set AWS_CA_BUNDLE to its PEM file")
            }
            Some(root) if !text.contains(&root) => format!("{root} ({outer})"),
            _ => outer.to_owned(),
        }
    };
    let printable = explained
        .chars()
        .map(|c| if c.is_control() { ' ' } else { c });
    printable.take(MAX_MESSAGE_CHARS).collect()
}

#[test]
fn an_s3_error_keeps_only_its_code_and_message() {
    let body = "403 Forbidden: <?xml?><Error><Code>SignatureDoesNotMatch</Code><Message>No\nmatch.</Message>\
        <CanonicalRequest>x-amz-security-token:hidden</CanonicalRequest></Error>";
    assert_eq!(
        StoreError::from(io::Error::other(body)).to_string(),
        "SignatureDoesNotMatch: No match. Check AWS_SECRET_ACCESS_KEY."
    );
}
