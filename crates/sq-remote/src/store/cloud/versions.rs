//! Lists what a service keeps of deleted objects: old versions and soft-deleted objects.
//!
//! `object_store` has no such request, so this sends its own, with that crate's credentials and signatures.

use std::collections::BTreeSet;
use std::io;

use bytes::Bytes;
use hyper::StatusCode;
use object_store::aws::{AwsAuthorizer, AwsCredentialProvider};
use object_store::azure::{AzureAuthorizer, AzureCredentialProvider};
use object_store::client::{HttpClient, HttpConnector, HttpRequest, HttpRequestBody};
use object_store::gcp::GcpCredentialProvider;
use object_store::path::Path;
use object_store::{ClientConfigKey, ClientOptions};
use reqwest::Url;
use serde::Deserialize;

use super::{Client, Variables, http};
use crate::bucket::Filter;
use crate::store::error::{Result, StoreError};

pub(super) enum Login {
    /// With the region.
    S3(AwsCredentialProvider, String),
    /// With the account.
    Azure(AzureCredentialProvider, String),
    Google(GcpCredentialProvider),
}

pub(in crate::store) struct Versions {
    login: Login,
    /// The URL of the bucket's listing.
    url: String,
    prefix: Path,
    options: ClientOptions,
    connector: http::Connector,
}

type Query = Vec<(&'static str, String)>;

/// Names, and the query for the next page, which is empty after the last.
type Page = (Vec<String>, Query);

// Each page has a required field, so that another answer does not pass for an empty listing.

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct S3Page {
    #[serde(default)]
    version: Vec<Entry>,
    is_truncated: bool,
    next_key_marker: Option<String>,
    next_version_id_marker: Option<String>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct AzurePage {
    blobs: Blobs,
    next_marker: Option<String>,
}

#[derive(Deserialize)]
struct Blobs {
    #[serde(default, rename = "Blob")]
    all: Vec<Entry>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct GooglePage {
    #[serde(rename = "kind")]
    _kind: String,
    #[serde(default)]
    items: Vec<Entry>,
    next_page_token: Option<String>,
}

#[derive(Deserialize)]
struct Entry {
    #[serde(alias = "Key", alias = "Name")]
    name: String,
}

fn invalid(error: impl std::error::Error + Send + Sync + 'static) -> StoreError {
    io::Error::other(error).into()
}

impl Versions {
    pub(super) fn new(
        login: Login,
        url: String,
        prefix: Path,
        client: &Client,
        variables: &Variables,
    ) -> Self {
        // The builders of `object_store` keep their options to themselves.
        let own = variables.iter().filter_map(|(name, value)| {
            let key: ClientConfigKey = name.split_once('_')?.1.to_ascii_lowercase().parse().ok()?;
            Some((key, value))
        });
        let options = own.fold(client.options.clone(), |options, (key, value)| {
            options.with_config(key, value)
        });
        Self {
            options: options.with_allow_http(url.starts_with("http://")),
            connector: client.connector.clone(),
            login,
            url,
            prefix,
        }
    }

    /// The keys below `folder` of which the service has any content, deleted or not.
    pub(in crate::store) async fn list(
        &self,
        folder: &Path,
        filter: Filter,
    ) -> Result<BTreeSet<String>> {
        let (client, mut found) = (self.connector.connect(&self.options)?, BTreeSet::new());
        let folder: Path = self.prefix.parts().chain(folder.parts()).collect();
        let mut keep = |name: &str| {
            let key = name.strip_prefix(self.prefix.as_ref()).unwrap_or(name);
            found.extend(
                Some(key.trim_start_matches('/'))
                    .filter(|key| filter(key))
                    .map(str::to_owned),
            );
        };
        // Each query, and whether a bucket without that feature rejects it. The other query shows that nothing else is wrong.
        let queries = match self.login {
            Login::S3(..) => [("versions=", false)].as_slice(),
            Login::Azure(..) => &[
                ("restype=container&comp=list&include=deleted", false),
                ("restype=container&comp=list&include=deleted,versions", true),
            ],
            Login::Google(_) => &[
                ("fields=kind,items/name,nextPageToken&versions=true", false),
                (
                    "fields=kind,items/name,nextPageToken&softDeleted=true",
                    true,
                ),
            ],
        };
        for (query, is_optional) in queries {
            let mut next = Query::new();
            loop {
                let is_first = next.is_empty();
                next.push(("prefix", format!("{folder}/")));
                let (status, body) = self.get(&client, query, next).await?;
                if *is_optional && is_first && status == StatusCode::BAD_REQUEST {
                    break;
                }
                if !status.is_success() {
                    let text = String::from_utf8_lossy(&body);
                    return Err(io::Error::other(format!("{status}: {text}")).into());
                }
                let names;
                (names, next) = self.parse(&body)?;
                for name in &names {
                    keep(name);
                }
                if next.is_empty() {
                    break;
                }
            }
        }
        Ok(found)
    }

    async fn get(
        &self,
        client: &HttpClient,
        query: &str,
        more: Query,
    ) -> Result<(StatusCode, Bytes)> {
        let url =
            Url::parse_with_params(&format!("{}?{query}", self.url), more).map_err(invalid)?;
        let mut request = HttpRequest::new(HttpRequestBody::empty());
        *request.uri_mut() = url.as_str().parse().map_err(invalid)?;
        match &self.login {
            Login::S3(credentials, region) => {
                let credential = credentials.get_credential().await?;
                AwsAuthorizer::new(&credential, "s3", region).try_authorize(&mut request, None)?;
            }
            Login::Azure(credentials, account) => {
                let credential = credentials.get_credential().await?;
                AzureAuthorizer::new(&credential, account).try_authorize(&mut request)?;
            }
            Login::Google(credentials) => {
                let value = format!("Bearer {}", credentials.get_credential().await?.bearer);
                request
                    .headers_mut()
                    .insert("authorization", value.parse().map_err(invalid)?);
            }
        }
        let response = client.execute(request).await.map_err(invalid)?;
        Ok((
            response.status(),
            response.into_body().bytes().await.map_err(invalid)?,
        ))
    }

    fn parse(&self, body: &[u8]) -> Result<Page> {
        let (entries, markers) = match self.login {
            Login::S3(..) => {
                let page: S3Page = quick_xml::de::from_reader(body).map_err(invalid)?;
                if page.is_truncated && page.next_key_marker.as_ref().is_none_or(String::is_empty) {
                    return Err(io::Error::other("the listing is incomplete").into());
                }
                let markers = [
                    ("key-marker", page.next_key_marker),
                    ("version-id-marker", page.next_version_id_marker),
                ];
                (
                    page.version,
                    if page.is_truncated {
                        markers.into()
                    } else {
                        Vec::new()
                    },
                )
            }
            Login::Azure(..) => {
                let page: AzurePage = quick_xml::de::from_reader(body).map_err(invalid)?;
                (page.blobs.all, vec![("marker", page.next_marker)])
            }
            Login::Google(_) => {
                let page: GooglePage = serde_json::from_slice(body).map_err(invalid)?;
                (page.items, vec![("pageToken", page.next_page_token)])
            }
        };
        let next = markers
            .into_iter()
            .filter_map(|(name, value)| Some((name, value.filter(|value| !value.is_empty())?)));
        Ok((
            entries.into_iter().map(|entry| entry.name).collect(),
            next.collect(),
        ))
    }
}
