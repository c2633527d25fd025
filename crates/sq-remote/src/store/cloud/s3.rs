//! Configures the S3 client from the settings and the `AWS_*` variables.

use std::sync::{Arc, LazyLock};

use object_store::aws::{AmazonS3Builder, AmazonS3ConfigKey as Key};
use object_store::path::Path;
use object_store::prefix::PrefixStore;
use sq_config::{Cloud, RemoteSettings};

use super::versions::{Login, Versions};
use super::{Client, Variables, describe, is_plain_http, uploader};
use crate::store::{Connect, Objects, Service};

pub(super) fn connect(
    variables: &Variables,
    client: &Client,
    bucket: &str,
    prefix: Path,
) -> Result<Service, String> {
    let builder = builder(variables, client.clone())?.with_bucket_name(bucket);
    let store = builder.clone().build().map_err(describe)?;
    let value = |key| builder.get_config_value(&key);
    let region = value(Key::Region).unwrap_or_else(|| "us-east-1".to_owned());
    let is_in_host =
        value(Key::VirtualHostedStyleRequest).is_some_and(|value| super::http::is_true(&value));
    let url = match (
        value(Key::S3Endpoint).or_else(|| value(Key::Endpoint)),
        is_in_host,
    ) {
        (Some(endpoint), true) => endpoint,
        (Some(endpoint), false) => format!("{}/{bucket}", endpoint.trim_end_matches('/')),
        (None, true) => format!("https://{bucket}.s3.{region}.amazonaws.com"),
        (None, false) => format!("https://s3.{region}.amazonaws.com/{bucket}"),
    };
    let login = Login::S3(Arc::clone(store.credentials()), region);
    let versions = Arc::new(Versions::new(login, url, prefix.clone(), client, variables));
    let uploader = uploader(Cloud::S3, store, prefix.clone());
    let one_by_one: Connect = Box::new(move || {
        let store = builder.with_disable_bulk_delete(true).build().ok()?;
        Some(Arc::new(PrefixStore::new(store, prefix)) as Objects)
    });
    Ok(Service {
        uploader,
        one_by_one: Some(Arc::new(LazyLock::new(one_by_one))),
        versions,
    })
}

/// The `AWS_*` variables. The settings override them, and variables with the settings' prefix
/// override both.
pub(super) fn variables(mut all: Variables, settings: &RemoteSettings) -> Variables {
    let prefixed = all.iter().filter_map(|(name, value)| {
        let name = name.strip_prefix(settings.variable_prefix?)?;
        Some((name.to_owned(), value.clone()))
    });
    let mut prefixed: Variables = prefixed.collect();
    if let Some(endpoint) = prefixed.remove("AWS_ENDPOINT_URL") {
        let name = "AWS_ENDPOINT_URL_S3".to_owned();
        prefixed.entry(name).or_insert(endpoint);
    }
    if prefixed.contains_key("AWS_ACCESS_KEY_ID") {
        // It belongs to the other key.
        all.remove("AWS_SESSION_TOKEN");
    }
    for (name, value) in [
        ("AWS_ENDPOINT_URL_S3", &settings.endpoint),
        ("AWS_REGION", &settings.region),
    ] {
        all.extend(value.clone().map(|value| (name.to_owned(), value)));
    }
    all.extend(prefixed);
    all.retain(|name, _| name.starts_with("AWS_"));
    all
}

pub(super) fn builder(variables: &Variables, client: Client) -> Result<AmazonS3Builder, String> {
    let mut builder = AmazonS3Builder::new().with_client_options(client.options);
    for (name, value) in variables {
        if let Ok(key) = name.to_ascii_lowercase().parse() {
            builder = builder.with_config(key, value);
        }
    }
    let endpoint = builder.get_config_value(&Key::S3Endpoint);
    if let Some(endpoint) = endpoint.or_else(|| builder.get_config_value(&Key::Endpoint)) {
        builder = builder.with_allow_http(is_plain_http(&endpoint)?);
    }
    Ok(builder
        .with_retry(client.retry)
        .with_http_connector(client.connector))
}

#[test]
fn prefixed_variables_override_the_settings_and_the_other_variables() {
    let map = |text: &str| -> Variables {
        let pairs = text.split(' ').filter_map(|pair| pair.split_once('='));
        pairs.map(|(k, v)| (k.to_owned(), v.to_owned())).collect()
    };
    let environment = map(
        "HOME=/ AWS_ACCESS_KEY_ID=a AWS_SESSION_TOKEN=t AWS_REGION=r X_AWS_ACCESS_KEY_ID=b X_AWS_ENDPOINT_URL=x",
    );
    let mut settings = RemoteSettings::default();
    (settings.endpoint, settings.region) = (Some("e".into()), Some("s".into()));
    assert_eq!(
        variables(environment.clone(), &settings),
        map("AWS_ACCESS_KEY_ID=a AWS_SESSION_TOKEN=t AWS_REGION=s AWS_ENDPOINT_URL_S3=e")
    );
    settings.variable_prefix = Some("X_");
    assert_eq!(
        variables(environment, &settings),
        map("AWS_ACCESS_KEY_ID=b AWS_REGION=s AWS_ENDPOINT_URL_S3=x")
    );
}
