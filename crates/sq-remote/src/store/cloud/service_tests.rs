//! What differs between the services, against a server with fixed answers.
//!
//! Every client has a static credential, so that none asks a metadata service.

use bytes::Bytes;
use sq_config::BucketUrl;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::{TcpListener, TcpStream};

use super::*;
use crate::bucket::{Bucket, Error};
use crate::store::Store;
use crate::store::transfer::PART_BYTES;

const ACCOUNT: &str = "AZURE_STORAGE_ACCOUNT_NAME=account";
/// The server names a version for this key.
const VERSIONED: &str = "versioned";

fn parse(text: &str) -> Variables {
    let pairs = text.split(' ').filter_map(|pair| pair.split_once('='));
    pairs.map(|(k, v)| (k.to_owned(), v.to_owned())).collect()
}

fn open(cloud: Cloud, endpoint: &str, variables: &str) -> Result<Store, String> {
    let settings = RemoteSettings {
        endpoint: Some(endpoint.to_owned()),
        ..RemoteSettings::default()
    };
    // As its own proxy, the server takes the place of any that the environment names.
    let prefix = cloud.variables();
    let all =
        format!("{variables} {prefix}PROXY_URL={endpoint} {prefix}NO_SYSTEM_CERTIFICATES=true");
    let place = (cloud, "b", Path::default());
    let (objects, backend) = connect(&settings, place, Patience::Short, parse(&all))?;
    let url = BucketUrl::Cloud(cloud, "b".to_owned(), String::new());
    Ok(Store::start(&url, objects, backend).unwrap())
}

/// A bucket whose server chooses a status and a body by the first line of the request.
async fn serve(cloud: Cloud, reply: impl Fn(&str) -> (u16, String) + Send + 'static) -> Store {
    let server = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let endpoint = format!("http://{}", server.local_addr().unwrap());
    tokio::spawn(async move {
        while let Ok((stream, _)) = server.accept().await {
            let mut stream = BufReader::new(stream);
            let line = read_request(&mut stream).await;
            let (status, body) = reply(&line);
            let sent = if line.starts_with("HEAD") {
                ""
            } else {
                body.as_str()
            };
            let version = if line.contains(VERSIONED) {
                "x-amz-version-id: 1\r\n"
            } else {
                ""
            };
            let response = format!(
                "HTTP/1.1 {status} X\r\n{version}Last-Modified: Thu, 01 Jan 2026 00:00:00 GMT\r\nETag: 1\r\nConnection: close\r\nContent-Length: {}\r\n\r\n{sent}",
                body.len()
            );
            stream.write_all(response.as_bytes()).await.unwrap();
        }
    });
    let credentials = format!(
        "{ACCOUNT} AZURE_STORAGE_SAS_TOKEN=sv=1&sig=hidden GOOGLE_BEARER_TOKEN=hidden \
         AWS_ACCESS_KEY_ID=key AWS_SECRET_ACCESS_KEY=hidden"
    );
    open(cloud, &endpoint, &credentials).unwrap()
}

/// Returns the first line.
async fn read_request(stream: &mut BufReader<TcpStream>) -> String {
    let mut head = String::new();
    while stream.read_line(&mut head).await.unwrap() > 2 {}
    let length = head
        .lines()
        .find_map(|line| line.strip_prefix("content-length: "));
    let mut body = vec![0; length.map_or(0, |text| text.parse().unwrap())];
    stream.read_exact(&mut body).await.unwrap();
    head.lines().next().unwrap_or_default().to_owned()
}

fn error_body(code: &str) -> String {
    format!(
        "<Error><Code>{code}</Code><Message>No.\nRequestId:1</Message><StringToSign>hidden</StringToSign></Error>"
    )
}

fn failure<T: std::fmt::Debug>(outcome: Result<T, Error>) -> String {
    match outcome {
        Err(Error::Failed(message)) => message,
        other => panic!("expected a failure, and got {other:?}"),
    }
}

#[tokio::test]
async fn only_the_code_of_the_service_makes_an_object_missing() {
    for (cloud, body, is_missing) in [
        (Cloud::Azure, error_body("BlobNotFound"), true),
        (Cloud::Azure, error_body("ContainerNotFound"), false),
        (Cloud::Azure, "<html>Not Found</html>".to_owned(), false),
        (Cloud::Google, error_body("NoSuchKey"), true),
        (Cloud::Google, error_body("NoSuchBucket"), false),
        (Cloud::Google, String::new(), false),
    ] {
        let case = format!("{cloud:?} {body}");
        let bucket = serve(cloud, move |_| (404, body.clone())).await;
        for range in [None, Some(1..2)] {
            let read = bucket.get("416", range).await;
            if is_missing {
                assert_eq!(read, Err(Error::Missing("416".to_owned())), "{case}");
            } else {
                assert!(failure(read).starts_with("cannot read"), "{case}");
            }
        }
        failure(bucket.list("a", Box::new(|_| true)).await);
        failure(bucket.folders().await);
        // In Azure, the request that fails is the batch.
        let deleted = bucket.delete(vec!["a".to_owned()]).await;
        assert_eq!(
            deleted.is_ok(),
            is_missing && cloud == Cloud::Google,
            "{case}"
        );
    }
}

#[tokio::test]
async fn a_missing_s3_bucket_is_no_missing_object_whatever_the_key() {
    let bucket = serve(Cloud::S3, |_| (404, error_body("NoSuchBucket"))).await;
    let message = failure(bucket.get("416", Some(1..2)).await);
    assert!(message.contains("NoSuchBucket"), "{message}");
}

#[tokio::test]
async fn an_error_has_the_remedy_of_its_service_and_no_secret() {
    for (cloud, code, expected) in [
        (Cloud::S3, "ExpiredToken", ": No. Check AWS_SESSION_TOKEN."),
        (Cloud::Google, "ExpiredToken", ": No. Check the GOOGLE_*"),
        (
            Cloud::Azure,
            "AuthenticationFailed",
            ": No. Check the AZURE_*",
        ),
        // A proxy that repeats the URL.
        (Cloud::Azure, "", "sv=1"),
    ] {
        let reply = move |line: &str| match code {
            "" => (403, line.to_owned()),
            _ => (403, error_body(code)),
        };
        let bucket = serve(cloud, reply).await;
        let written = bucket.upload("a").finish().await;
        for message in [failure(written), failure(bucket.get("a", None).await)] {
            assert!(message.contains(expected), "{message}");
            assert!(!message.contains("hidden"), "{message}");
        }
    }
}

#[tokio::test]
async fn a_refusal_has_the_reason_of_its_service_and_no_secret() {
    let policy = format!(
        "User: {} is not authorized, with an explicit deny",
        "a".repeat(500)
    );
    for (cloud, fields, expected) in [
        (
            Cloud::Google,
            "<Message>Access denied.</Message><Details>The scope of &apos;hidden&apos; is too narrow</Details>".to_owned(),
            ": Access denied. The scope of '[redacted]' is too narrow.",
        ),
        (
            Cloud::Azure,
            "<Message>No.\nRequestId:1</Message><AuthenticationErrorDetail>Signature hidden has expired. \
             String to sign used was x</AuthenticationErrorDetail>".to_owned(),
            ": No. Signature [redacted] has expired. sq needs",
        ),
        (
            Cloud::S3,
            format!("<Message>{policy}</Message><Region>eu-west-1</Region><Token-0>hidden</Token-0>"),
            "with an explicit deny. Region: eu-west-1.",
        ),
    ] {
        let body = format!("<Error><Code>AccessDenied</Code>{fields}</Error>");
        let bucket = serve(cloud, move |_| (403, body.clone())).await;
        let deleted = bucket.delete(vec!["a".to_owned()]).await.unwrap_err();
        for message in [failure(bucket.upload("a").finish().await), deleted.to_string()] {
            assert!(message.contains(expected) && !message.contains("hidden"), "{message}");
        }
    }
}

#[tokio::test]
async fn a_deletion_goes_on_after_a_refusal() {
    for (cloud, code, is_expected) in [
        (Cloud::Google, "RetentionPolicyNotMet", true),
        (Cloud::Google, "ObjectUnderActiveHold", true),
        (Cloud::Google, "AccessDenied", false),
        (Cloud::S3, "AccessDenied", false),
    ] {
        let deletions = Arc::new(Mutex::new(0));
        let counted = Arc::clone(&deletions);
        let reply = move |line: &str| {
            if line.starts_with("POST") || line.contains("/b/0") {
                return (403, error_body(code));
            }
            *counted.lock() += 1;
            (204, String::new())
        };
        let keys = (0..50).map(|key| format!("{key:02}")).collect();
        let deleted = serve(cloud, reply).await.delete(keys).await;
        assert!(
            matches!(deleted, Err(Error::Kept { count: 10, is_protected, .. }) if is_protected == is_expected),
            "{deleted:?}"
        );
        assert_eq!(*deletions.lock(), 40);
    }
}

#[tokio::test]
async fn old_versions_and_soft_deleted_objects_are_listed() {
    let s3 = |line: &str| {
        let page = if line.contains("key-marker=d%2Fa&version-id-marker=7") {
            "<IsTruncated>false</IsTruncated><Version><Key>d/b</Key></Version>"
        } else {
            "<IsTruncated>true</IsTruncated><NextKeyMarker>d/a</NextKeyMarker><NextVersionIdMarker>7</NextVersionIdMarker>\
             <Version><Key>d/other</Key></Version><DeleteMarker><Key>d/c</Key></DeleteMarker><Version><Key>d/a</Key></Version>"
        };
        (
            200,
            format!("<ListVersionsResult>{page}</ListVersionsResult>"),
        )
    };
    let azure = |line: &str| {
        let (blobs, next) = match (line.contains("versions"), line.contains("marker=m")) {
            (false, _) => ("<Blob><Name>d/a</Name><Deleted>true</Deleted></Blob>", ""),
            (true, false) => ("", "m"),
            (true, true) => ("<Blob><Name>d/b</Name></Blob>", ""),
        };
        (
            200,
            format!("<R><Blobs>{blobs}</Blobs><NextMarker>{next}</NextMarker></R>"),
        )
    };
    let google = |line: &str| {
        let rest = match (
            line.contains("softDeleted=true"),
            line.contains("pageToken=t"),
        ) {
            (false, _) => r#""items":[{"name":"d/a"}]"#,
            (true, false) => r#""nextPageToken":"t""#,
            (true, true) => r#""items":[{"name":"d/b"}]"#,
        };
        (200, format!(r#"{{"kind":"storage#objects",{rest}}}"#))
    };
    for bucket in [
        serve(Cloud::S3, s3).await,
        serve(Cloud::Azure, azure).await,
        serve(Cloud::Google, google).await,
    ] {
        let listed = bucket
            .list_versions("d", "a", Box::new(|key| key != "d/other"))
            .await;
        assert_eq!(
            Vec::from_iter(listed.unwrap()),
            ["d/a", "d/b"],
            "{bucket:?}"
        );
    }
}

#[tokio::test]
async fn a_listing_of_versions_that_fails_is_not_empty() {
    let list = async |bucket: Store| bucket.list_versions("d", "a", Box::new(|_| true)).await;
    for cloud in [Cloud::S3, Cloud::Azure, Cloud::Google] {
        for status in [400, 403] {
            failure(list(serve(cloud, move |_| (status, error_body("No"))).await).await);
        }
    }
    for cloud in [Cloud::Azure, Cloud::Google] {
        failure(list(serve(cloud, |_| (200, "{}".to_owned())).await).await);
    }
    let without_soft_delete = |line: &str| {
        let status = if line.contains("softDeleted") {
            400
        } else {
            200
        };
        (status, r#"{"kind":"storage#objects"}"#.to_owned())
    };
    assert_eq!(
        list(serve(Cloud::Google, without_soft_delete).await).await,
        Ok([].into())
    );
    for key in ["a", VERSIONED] {
        let denied = |line: &str| {
            (
                if line.starts_with("HEAD") { 200 } else { 403 },
                String::new(),
            )
        };
        let listed = serve(Cloud::S3, denied)
            .await
            .list_versions("d", key, Box::new(|_| true))
            .await;
        assert_eq!(listed.is_ok(), key != VERSIONED, "{listed:?}");
    }
}

#[tokio::test]
async fn azure_is_not_asked_to_copy() {
    for (cloud, is_copied) in [(Cloud::Azure, false), (Cloud::Google, true)] {
        let bucket = serve(cloud, |_| (202, String::new())).await;
        assert_eq!(bucket.copy("a", "b").await.is_ok(), is_copied);
    }
}

#[tokio::test]
async fn an_upload_whose_parts_are_gone_is_not_completed_again() {
    for (cloud, status, code) in [
        (Cloud::Azure, 400, "InvalidBlockList"),
        (Cloud::Google, 404, "NoSuchUpload"),
    ] {
        let completions = Arc::new(Mutex::new(0_u32));
        let counted = Arc::clone(&completions);
        let reply = move |line: &str| {
            let is_last = line.contains("comp=blocklist")
                || line.starts_with("POST") && line.contains("uploadId");
            *counted.lock() += u32::from(is_last);
            if is_last && *counted.lock() == 1 {
                (status, error_body(code))
            } else {
                (
                    200,
                    "<R><UploadId>u</UploadId><ETag>e</ETag></R>".to_owned(),
                )
            }
        };
        let bucket = serve(cloud, reply).await;
        let mut upload = bucket.upload("a");
        upload
            .write(Bytes::from(vec![0; PART_BYTES]))
            .await
            .unwrap();
        let message = failure(upload.finish().await);
        assert!(message.contains(code), "{message}");
        assert_eq!(*completions.lock(), 1);
    }
}

#[test]
#[expect(clippy::disallowed_methods, reason = "the client reads real files")]
fn files_are_read_as_windows_saves_them() {
    let key =
        r#"{"private_key": "", "private_key_id": "", "client_email": "", "disable_oauth": true}"#;
    let pem = "-----BEGIN CERTIFICATE-----\nAAAA\n-----END CERTIFICATE-----\n";
    let file = tempfile::NamedTempFile::new().unwrap();
    let path = file.path().to_str().unwrap();
    let saved = |text: &str| {
        let marked = format!("\u{feff}{}", text.replace('\n', "\r\n"));
        let wide = marked.encode_utf16().flat_map(u16::to_le_bytes).collect();
        [marked.into_bytes(), wide]
    };
    for bytes in saved(key) {
        std::fs::write(path, bytes).unwrap();
        let variables = format!("GOOGLE_APPLICATION_CREDENTIALS={path}");
        open(Cloud::Google, "http://127.0.0.1:1", &variables).unwrap();
    }
    for bytes in saved(pem) {
        std::fs::write(path, bytes).unwrap();
        assert_eq!(read_certificates(path).unwrap().1.len(), 1);
    }
}

#[test]
fn unusable_credentials_are_named_and_not_repeated() {
    for (cloud, variables, named) in [
        (
            Cloud::Azure,
            "AZURE_STORAGE_ACCOUNT_NAME=AccountKey=hidden",
            "ACCOUNT_NAME",
        ),
        (
            Cloud::Azure,
            "AZURE_STORAGE_TOKEN=hidden\nhidden",
            "AZURE_STORAGE_TOKEN",
        ),
        (
            Cloud::Azure,
            "AZURE_CLIENT_SECRET=hidden",
            "AZURE_CLIENT_ID",
        ),
        (Cloud::Azure, "AZURE_TENANT_ID=<hidden>", "AZURE_TENANT_ID"),
        (Cloud::Azure, "AZURE_STORAGE_KEY=hidden!", "ACCOUNT_KEY"),
        (
            Cloud::Google,
            "GOOGLE_BEARER_TOKEN=hidden\nhidden",
            "GOOGLE_BEARER_TOKEN",
        ),
        (
            Cloud::Google,
            "GOOGLE_APPLICATION_CREDENTIALS={\"hidden\":1}",
            "cannot read",
        ),
        (
            Cloud::Google,
            "GOOGLE_SERVICE_ACCOUNT_KEY=\"hidden\"",
            "GOOGLE_SERVICE_ACCOUNT_KEY",
        ),
    ] {
        let variables = format!("{ACCOUNT} {variables}");
        let message = open(cloud, "http://127.0.0.1:1", &variables).unwrap_err();
        assert!(message.contains(named), "{message}");
        assert!(!message.contains("hidden"), "{message}");
    }
}

#[test]
fn the_credentials_of_a_source_replace_all_others() {
    let environment = parse(
        "AWS_REGION=r AZURE_STORAGE_ACCOUNT=a AZURE_STORAGE_KEY=k\n AZURE_ENDPOINT=e/ AZURE_TIMEOUT= \
         X_AZURE_STORAGE_SAS_TOKEN=s",
    );
    let mut settings = RemoteSettings::default();
    assert_eq!(
        azure::variables(&environment, &settings),
        parse("AZURE_STORAGE_ACCOUNT_NAME=a AZURE_STORAGE_ACCOUNT_KEY=k AZURE_STORAGE_ENDPOINT=e")
    );
    (settings.variable_prefix, settings.endpoint) = (Some("X_"), Some("f".to_owned()));
    assert_eq!(
        azure::variables(&environment, &settings),
        parse("AZURE_STORAGE_ACCOUNT_NAME=a AZURE_STORAGE_SAS_KEY=s AZURE_STORAGE_ENDPOINT=f")
    );
}
