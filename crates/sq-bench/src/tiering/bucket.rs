//! The run's bucket, and a folder in it for each broker.

use std::env;
use std::io::Write as _;
use std::sync::Arc;

use anyhow::{Context as _, Result, ensure};
use serde_json::Value;
use sq_config::{BucketUrl, Cloud, Settings};
use sq_remote::{Bucket, Patience};
use tempfile::TempDir;
use tokio::runtime::{Builder, Runtime};

use crate::stats::per_second;
use crate::time::now;

const KEY_VARIABLES: [&str; 2] = ["AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY"];

pub(super) struct Location {
    url: BucketUrl,
    endpoint: Option<String>,
    bucket: Arc<dyn Bucket>,
    runtime: Runtime,
}

/// A folder with a new, random name; deleted when dropped.
pub(super) struct Folder<'a> {
    location: &'a Location,
    name: String,
    /// Unlike a listing, this includes directories and unfinished uploads.
    _directory: Option<TempDir>,
}

fn settings(url: &str, endpoint: Option<&str>) -> String {
    // A JSON string is also a TOML string.
    let line = |key: &str, value: &str| format!("remote.{key} = {}\n", Value::from(value));
    line("url", url) + &endpoint.map_or_default(|endpoint| line("endpoint", endpoint))
}

/// Without keys the S3 client would ask the instance metadata service, and without an endpoint AWS.
fn check_s3(endpoint: Option<&str>, is_set: impl Fn(&str) -> bool) -> Result<()> {
    ensure!(endpoint.is_some(), "an s3 URL needs --endpoint");
    for name in KEY_VARIABLES {
        ensure!(is_set(name), "an s3 URL needs the variable {name}");
    }
    Ok(())
}

impl Location {
    pub(super) fn new(url: &str, endpoint: Option<&str>) -> Result<Self> {
        let remote = Settings::from_toml(&settings(url, endpoint))?.remote;
        let url = remote.url.clone().context("no bucket")?;
        if let Some(cloud) = remote.cloud() {
            ensure!(
                cloud == Cloud::S3,
                "the bucket must be a directory or in S3"
            );
            check_s3(endpoint, |name| {
                env::var(name).is_ok_and(|value| !value.is_empty())
            })?;
        }
        Ok(Self {
            url,
            bucket: sq_remote::open(&remote, Patience::Short, None)?.context("no bucket")?,
            endpoint: remote.endpoint,
            runtime: Builder::new_current_thread().build()?,
        })
    }

    pub(super) fn folder(&self) -> Result<Folder<'_>> {
        let mut names = tempfile::Builder::new();
        names.prefix("sq-bench-").rand_bytes(16);
        let directory = match &self.url {
            BucketUrl::Directory(path) => names.tempdir_in(path)?,
            // Only its name is used.
            BucketUrl::Cloud(..) => names.tempdir()?,
        };
        let name = directory.path().file_name().context("no folder name")?;
        Ok(Folder {
            location: self,
            name: name.to_string_lossy().into_owned(),
            _directory: matches!(self.url, BucketUrl::Directory(_)).then_some(directory),
        })
    }
}

impl Folder<'_> {
    /// The broker settings that make this its bucket.
    pub(super) fn settings(&self) -> String {
        let Location { url, endpoint, .. } = self.location;
        settings(&format!("{url}/{}", self.name), endpoint.as_deref())
    }

    fn keys(&self) -> Result<Vec<String>> {
        let Location {
            bucket, runtime, ..
        } = self.location;
        let listed = runtime.block_on(bucket.list(&self.name, Box::new(|_| true)))?;
        Ok(listed.into_keys().collect())
    }

    /// The keys of the objects that hold records.
    pub(super) fn objects(&self) -> Result<Vec<String>> {
        let mut keys = self.keys()?;
        keys.retain(|key| key.contains("/data/"));
        keys.sort_unstable();
        Ok(keys)
    }

    /// Downloads whole objects, one at a time, and returns the speed in MB/s.
    pub(super) fn download(&self, keys: &[String]) -> Result<f64> {
        let Location {
            bucket, runtime, ..
        } = self.location;
        let (began, mut bytes) = (now(), 0);
        for key in keys {
            bytes += runtime.block_on(bucket.get(key, None))?.len() as u64;
        }
        Ok(per_second(bytes, now() - began) / 1e6)
    }

    fn delete(&self) -> Result<()> {
        let Location {
            bucket, runtime, ..
        } = self.location;
        Ok(runtime.block_on(bucket.delete(self.keys()?))?)
    }
}

impl Drop for Folder<'_> {
    fn drop(&mut self) {
        if let Err(error) = self.delete() {
            let _ = writeln!(
                std::io::stderr(),
                "{} is left in the bucket: {error}",
                self.name
            );
        }
    }
}

#[cfg(test)]
mod tests {
    use super::{KEY_VARIABLES, Location, check_s3};

    #[test]
    fn s3_needs_an_endpoint_and_both_keys() {
        let endpoint = Some("http://127.0.0.1:1");
        check_s3(endpoint, |_| true).unwrap();
        check_s3(None, |_| true).unwrap_err();
        for missing in KEY_VARIABLES {
            let error = check_s3(endpoint, |name| name != missing).unwrap_err();
            assert!(error.to_string().contains(missing), "{error}");
        }
    }

    #[test]
    fn a_dropped_folder_deletes_only_its_own_objects() {
        let dir = tempfile::tempdir().unwrap();
        let location = Location::new(dir.path().to_str().unwrap(), None).unwrap();
        let [dropped, kept] = [(); 2].map(|()| location.folder().unwrap());
        let key = |name: &str| format!("{name}/cluster/data/object");
        for name in [&dropped.name, &kept.name] {
            let upload = location.bucket.upload(&key(name));
            location.runtime.block_on(upload.finish()).unwrap();
        }
        drop(dropped);
        let all = location.bucket.list("", Box::new(|_| true));
        let all = location.runtime.block_on(all).unwrap();
        assert_eq!(all, [(key(&kept.name), 0)].into());
    }
}
