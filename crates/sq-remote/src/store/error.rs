//! The errors of a store, without what must not be shown.
//!
//! `object_store` reports the code of a service's error only as text, so this module alone reads that text.
//!
//! Rules:
//! - A response body may repeat a token or a signature. The HTTP client removes those of the request. Convert an error
//!   to [`StoreError`] with `?`, which keeps only the fields that give the reason.
//!   Checked by `an_s3_error_keeps_only_its_code_and_message`, `a_refusal_has_the_reason_of_its_service_and_no_secret`.
//! - In Azure and Google Cloud, only the service's code says that an object is missing. A proxy answers 404 too.
//!   Checked by `only_the_code_of_the_service_makes_an_object_missing`.

use std::{fmt, io};

use sq_config::Cloud;

/// A reason may come last, after the names of the identity and the object.
const MAX_MESSAGE_CHARS: usize = 1500;
/// The fields that explain a refusal: first the sentences, then those that need their name.
const SENTENCES: [&str; 4] = ["Message", "Details", "AuthenticationErrorDetail", "Reason"];
const VALUES: [&str; 6] = [
    "Endpoint",
    "Region",
    "ServerTime",
    "ArgumentName",
    "HeaderName",
    "QueryParameterName",
];
/// Azure goes on with the id of the request, or with the text that it has signed.
const SENTENCE_ENDS: [&str; 3] = ["\nRequestId:", "Server used following", "String to sign"];
/// From rustls. It takes the place of a service's code.
const UNKNOWN_ISSUER: &str = "UnknownIssuer";

pub(super) type Result<T> = std::result::Result<T, StoreError>;

/// It has no source, because the source has the whole response.
#[derive(Debug)]
pub(super) struct StoreError {
    message: String,
    /// Empty if the response had none.
    code: String,
    /// S3, unless [`Self::of`] has named another.
    cloud: Cloud,
    pub(super) is_missing: bool,
    /// A missing upload and a missing permission are not.
    pub(super) is_transient: bool,
    /// Stores differ in how they refuse a range beyond a truncated object.
    pub(super) may_be_bad_range: bool,
}

impl StoreError {
    fn new(error: &dyn std::error::Error) -> Self {
        let (code, explained) = explain(error);
        // A proxy may repeat the URL, and with it Azure's shared access signature.
        let shown = before(&explained, "sig=").chars();
        let printable = shown.map(|c| if c.is_control() { ' ' } else { c });
        Self {
            message: printable.take(MAX_MESSAGE_CHARS).collect(),
            code,
            cloud: Cloud::S3,
            is_missing: false,
            is_transient: false,
            may_be_bad_range: false,
        }
    }

    /// Applies what is known of the service that was asked.
    pub(super) fn of(mut self, cloud: Cloud) -> Self {
        self.cloud = cloud;
        // S3 has many implementations, whose codes differ.
        self.is_missing &= cloud == Cloud::S3 || self.has_missing_code();
        self
    }

    pub(super) fn has_missing_code(&self) -> bool {
        matches!(self.code.as_str(), "BlobNotFound" | "NoSuchKey")
    }

    /// Whether a retention policy or a hold refuses the request. Azure's answer to a batch has only the status.
    pub(super) fn is_protected(&self) -> bool {
        let code = self.code.as_str();
        matches!(
            code,
            "RetentionPolicyNotMet" | "ObjectUnderActiveHold" | "409"
        ) || code.starts_with("BlobImmutable")
            || code.starts_with("ObjectLocked")
    }

    fn remedy(&self) -> &'static str {
        match (self.cloud, self.code.as_str()) {
            (Cloud::S3, "InvalidAccessKeyId") => " Check AWS_ACCESS_KEY_ID.",
            (Cloud::S3, "SignatureDoesNotMatch") => " Check AWS_SECRET_ACCESS_KEY.",
            (Cloud::S3, "InvalidToken" | "InvalidTokenId" | "ExpiredToken") => {
                " Check AWS_SESSION_TOKEN."
            }
            (Cloud::S3, "PermanentRedirect" | "AuthorizationHeaderMalformed") => {
                " Check remote.region."
            }
            (
                Cloud::Azure,
                "AuthenticationFailed" | "InvalidAuthenticationInfo" | "AuthorizationFailure",
            ) => " Check the AZURE_* variables, and the account's firewall.",
            (Cloud::Google, "AuthenticationRequired" | "ExpiredToken") => {
                " Check the GOOGLE_* variables."
            }
            (_, "AccessDenied" | "AuthorizationPermissionMismatch") => {
                " sq needs to list, get, put and delete objects."
            }
            (_, "NoSuchBucket" | "ContainerNotFound") => " Create it, or check remote.url.",
            _ => "",
        }
    }
}

impl fmt::Display for StoreError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (message, prefix) = (&self.message, self.cloud.variables());
        if self.code == UNKNOWN_ISSUER {
            write!(
                f,
                "{message}; if the server has a private CA, set {prefix}CA_BUNDLE to its PEM file"
            )
        } else {
            write!(f, "{message}{}", self.remedy())
        }
    }
}

impl std::error::Error for StoreError {}

impl From<object_store::Error> for StoreError {
    fn from(error: object_store::Error) -> Self {
        let (text, plain) = (error.to_string(), Self::new(&error));
        let is_not_found = matches!(error, object_store::Error::NotFound { .. });
        // The answers to a completion that is repeated after it took effect.
        let has_no_parts = matches!(plain.code.as_str(), "InvalidBlockList" | "NoSuchUpload");
        Self {
            // S3 answers 404 for a missing bucket too, which says nothing about the object.
            is_missing: is_not_found && !text.contains("NoSuchBucket"),
            is_transient: matches!(error, object_store::Error::Generic { .. }) && !has_no_parts,
            // A key may contain 416 too, and the HEAD request that follows gets no code.
            may_be_bad_range: !is_not_found && (text.contains("ange") || text.contains("416")),
            ..plain
        }
    }
}

impl From<io::Error> for StoreError {
    fn from(error: io::Error) -> Self {
        Self::new(&error)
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

fn unescape(xml: &str) -> String {
    let entities = [
        ("&apos;", "'"),
        ("&#39;", "'"),
        ("&quot;", "\""),
        ("&#34;", "\""),
        ("&lt;", "<"),
        ("&gt;", ">"),
        ("&amp;", "&"),
    ];
    entities
        .iter()
        .fold(xml.to_owned(), |text, (entity, plain)| {
            text.replace(entity, plain)
        })
}

fn before<'a>(text: &'a str, end: &str) -> &'a str {
    text.split(end).next().unwrap_or_default()
}

/// The code and the reason of a service's error, whose other fields may repeat a secret.
fn explain(error: &dyn std::error::Error) -> (String, String) {
    let text = error.to_string();
    let between = |start: &str, end: &str| Some(before(text.split_once(start)?.1, end));
    if let Some(code) = between("<Code>", "<") {
        let field = |name| between(&format!("<{name}>"), "<");
        let sentences = SENTENCES.into_iter().filter_map(field);
        let sentences =
            sentences.map(|sentence| SENTENCE_ENDS.into_iter().fold(sentence, before).to_owned());
        let values = VALUES
            .into_iter()
            .filter_map(|name| Some(format!("{name}: {}", field(name)?)));
        let parts: Vec<_> = sentences
            .chain(values)
            .map(|part| unescape(part.trim().trim_end_matches('.')))
            .collect();
        return (code.to_owned(), format!("{code}: {}.", parts.join(". ")));
    }
    let outer = before(&text, "<");
    // One object of a batch.
    if let Some(code) = between(" (code: ", ")") {
        return (code.to_owned(), format!("{outer}."));
    }
    let causes = std::iter::successors(error.source(), |cause| cause.source());
    let root = causes.last().map_or_default(ToString::to_string);
    let no_identity = |name: &str| {
        let cause = before(&root, "<");
        format!("no credentials were found; set {name}, or give this machine an identity ({cause})")
    };
    let message = if outer.contains("/latest/api/token") {
        "no credentials were found; set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY".to_owned()
    } else if root.contains(UNKNOWN_ISSUER) {
        return (UNKNOWN_ISSUER.to_owned(), root);
    } else if outer.contains("/metadata/identity/") {
        no_identity("AZURE_STORAGE_ACCOUNT_KEY")
    } else if outer.contains("/computeMetadata/") {
        no_identity("GOOGLE_APPLICATION_CREDENTIALS")
    } else if let Some(description) = between("\"error_description\":\"", "\"") {
        format!("cannot get a token: {}", before(description, " Trace ID:"))
    } else if root.starts_with("timed out: ") {
        // After the URL, this cause would be cut off.
        root
    } else if text.contains(&root) {
        outer.to_owned()
    } else {
        format!("{root} ({outer})")
    };
    (String::new(), message)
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
