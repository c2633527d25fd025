//! Works out which bucket a restore reads, and which one the new cluster uses.

use std::sync::Arc;

use anyhow::{Context, Result, ensure};
use sq_config::{BucketUrl, Cloud, Loader, RemoteSettings};
use sq_remote::{Bucket, Patience};

/// `SQ_SOURCE_AWS_REGION` replaces `AWS_REGION` for the bucket that is read, and so on.
const SOURCE_PREFIX: &str = "SQ_SOURCE_";

#[derive(Debug)]
pub(super) struct Buckets {
    source: RemoteSettings,
    target: RemoteSettings,
}

impl Buckets {
    /// Leaves the new cluster's bucket in `loader`. `url` and `endpoint` name the source.
    pub(super) fn resolve(
        loader: &mut Loader,
        url: Option<&str>,
        endpoint: Option<&str>,
    ) -> Result<Self> {
        let mut named = Loader::default();
        named.settings.remote = loader.settings.remote.clone();
        for (key, value) in [("remote.url", url), ("remote.endpoint", endpoint)] {
            value.map_or(Ok(()), |value| named.set(key, value))?;
        }
        let mut source = named.settings.remote;
        ensure!(source.url.is_some(), "name the bucket, or set remote.url");
        let cloud = source.cloud();
        ensure!(
            endpoint.is_none() || cloud.is_some(),
            "--source-endpoint needs a bucket that starts with s3://, az:// or gs://"
        );
        match &loader.settings.remote.url {
            None => loader.settings.remote = source.clone(),
            // The endpoint is then the source's. A relative path more likely lacks its scheme.
            Some(BucketUrl::Directory(path)) if path.is_absolute() && cloud.is_some() => {
                loader.settings.remote.endpoint = None;
            }
            Some(_) => {}
        }
        let target = loader.settings.remote.clone();
        if endpoint.is_none() && target.cloud().is_some() && target.cloud() != cloud {
            // It is the server of another service, which must not get the source's credentials.
            source.endpoint = None;
        }
        let prefix = format!("{SOURCE_PREFIX}{}", cloud.unwrap_or(Cloud::S3).variables());
        if std::env::vars_os().any(|(name, _)| name.to_string_lossy().starts_with(&prefix)) {
            source.variable_prefix = Some(SOURCE_PREFIX);
        }
        Ok(Self { source, target })
    }

    pub(super) fn open_source(&self) -> Result<Arc<dyn Bucket>> {
        self.source.check_scheme()?;
        open(&self.source)
    }

    /// The source and the target. If they are one bucket, they are one value, and the store can copy.
    pub(super) fn open(&self) -> Result<(Arc<dyn Bucket>, Arc<dyn Bucket>)> {
        let source = self.open_source()?;
        let target = if self.is_one() {
            Arc::clone(&source)
        } else {
            open(&self.target)?
        };
        Ok((source, target))
    }

    fn is_one(&self) -> bool {
        let access = |s: &RemoteSettings| {
            (
                s.url.as_ref().map(absolute),
                s.endpoint.clone(),
                s.variable_prefix,
            )
        };
        access(&self.source) == access(&self.target)
    }
}

fn open(settings: &RemoteSettings) -> Result<Arc<dyn Bucket>> {
    sq_remote::open(settings, Patience::Long, None)?.context("name the bucket, or set remote.url")
}

/// A URL that means the same in any working directory.
pub(super) fn absolute(url: &BucketUrl) -> BucketUrl {
    match url {
        BucketUrl::Directory(path) => {
            std::path::absolute(path).map_or_else(|_| url.clone(), BucketUrl::Directory)
        }
        BucketUrl::Cloud(..) => url.clone(),
    }
}

#[test]
fn the_argument_is_read_and_the_setting_is_written() {
    let (e, f) = ("http://127.0.0.1:1", "http://127.0.0.1:2");
    for (configured, argument, source_endpoint, expected) in [
        ("s3://a", None, None, Some((("s3://a", e), ("s3://a", e)))),
        (
            "",
            Some("s3://a"),
            Some(f),
            Some((("s3://a", f), ("s3://a", f))),
        ),
        (
            "s3://b",
            Some("s3://a"),
            None,
            Some((("s3://a", e), ("s3://b", e))),
        ),
        (
            "s3://a",
            Some("s3://a"),
            Some(f),
            Some((("s3://a", f), ("s3://a", e))),
        ),
        (
            "/b",
            Some("s3://a"),
            None,
            Some((("s3://a", e), ("file:///b", ""))),
        ),
        (
            "s3://b",
            Some("/a"),
            None,
            Some((("file:///a", ""), ("s3://b", e))),
        ),
        (
            "gs://b",
            Some("az://a"),
            None,
            Some((("az://a", ""), ("gs://b", e))),
        ),
        (
            "s3://a",
            Some("gs://a"),
            Some(f),
            Some((("gs://a", f), ("s3://a", e))),
        ),
        ("b/sq", Some("s3://a"), None, None),
        ("", Some("a/sq"), None, None),
        ("s3://b", Some("/a"), Some(f), None),
        ("", None, None, None),
    ] {
        let mut loader = Loader::default();
        loader.set("remote.endpoint", e).unwrap();
        if !configured.is_empty() {
            loader.set("remote.url", configured).unwrap();
        }
        let buckets = Buckets::resolve(&mut loader, argument, source_endpoint).ok();
        let buckets = buckets.filter(|_| loader.settings.validate().is_ok());
        assert_eq!(
            buckets.is_some(),
            expected.is_some(),
            "{configured} {argument:?}"
        );
        if let Some((buckets, (source, target))) = buckets.zip(expected) {
            for (found, (url, endpoint)) in [(&buckets.source, source), (&buckets.target, target)] {
                assert_eq!(found.url.as_ref().unwrap().to_string(), url);
                assert_eq!(found.endpoint.as_deref().unwrap_or_default(), endpoint);
            }
            assert_eq!(buckets.is_one(), source == target);
        }
    }
}
