//! Configures the client of Google Cloud Storage from the settings and the `GOOGLE_*` variables.
//!
//! Rules:
//! - No error repeats the value of a credential's variable or the JSON parser's message. A key is easily put where its path
//!   belongs, and the parser quotes what it did not expect.
//!   Checked by `unusable_credentials_are_named_and_not_repeated`.

use std::sync::Arc;

use object_store::ClientConfigKey;
use object_store::gcp::{GoogleCloudStorage, GoogleCloudStorageBuilder, GoogleConfigKey as Key};
use object_store::path::Path;
use sq_config::Cloud;
use sq_util::text::Comments;

use super::versions::{Login, Versions};
use super::{Client, Names, Variables, describe, is_plain_http, read_file, uploader};
use crate::store::Service;

const KEY: &str = "GOOGLE_SERVICE_ACCOUNT_KEY";
const TOKEN: &str = "GOOGLE_BEARER_TOKEN";
/// The variables that name a file with a key.
pub(super) const FILES: [&str; 2] = ["GOOGLE_APPLICATION_CREDENTIALS", "GOOGLE_SERVICE_ACCOUNT"];

pub(super) const NAMES: Names = Names {
    cloud: Cloud::Google,
    main_name: |name| Some(name.parse::<Key>().ok()?.as_ref().to_owned()),
    endpoint: "GOOGLE_BASE_URL",
    token: TOKEN,
    credentials: &[FILES[0], FILES[1], KEY, TOKEN],
};

pub(super) fn connect(
    variables: &Variables,
    client: &Client,
    bucket: &str,
    prefix: Path,
) -> Result<Service, String> {
    let store = build(variables, client.clone(), bucket)?;
    let endpoint = variables
        .get(NAMES.endpoint)
        .map_or("https://storage.googleapis.com", String::as_str);
    // Only the JSON API lists soft-deleted objects.
    let url = format!("{endpoint}/storage/v1/b/{bucket}/o");
    let login = Login::Google(Arc::clone(store.credentials()));
    Ok(Service {
        versions: Arc::new(Versions::new(login, url, prefix.clone(), client, variables)),
        uploader: uploader(Cloud::Google, store, prefix),
        one_by_one: None,
    })
}

fn build(
    variables: &Variables,
    client: Client,
    bucket: &str,
) -> Result<GoogleCloudStorage, String> {
    NAMES.check_token(variables)?;
    let mut variables = variables.clone();
    // `object_store` would read only UTF-8 without a byte order mark.
    for name in FILES.into_iter().rev() {
        let Some(path) = variables.get(name) else {
            continue;
        };
        let text = read_file(path, Comments::None).map_err(|error| {
            format!("cannot read the file that {name} names: {error}; the text of a key belongs in {KEY}")
        })?;
        let kind = serde_json::from_str::<serde_json::Value>(&text).unwrap_or_default();
        // A user's own login can only be passed as a file, and gcloud writes that.
        if kind
            .get("type")
            .is_none_or(|kind| kind != "authorized_user")
        {
            variables.remove(name);
            variables.entry(KEY.to_owned()).or_insert(text);
        }
    }
    let configure = |builder: GoogleCloudStorageBuilder, credentials: bool| {
        let chosen = variables
            .iter()
            .filter(|(name, _)| NAMES.credentials.contains(&name.as_str()) == credentials);
        chosen.fold(builder, |builder, (name, value)| {
            match name.to_ascii_lowercase().parse() {
                Ok(key) => builder.with_config(key, value),
                Err(_) => builder,
            }
        })
    };
    let builder = GoogleCloudStorageBuilder::new().with_client_options(client.options);
    let mut builder = configure(builder, false)
        .with_bucket_name(bucket)
        // Only the XML API has the codes that tell a missing object from a protected one.
        .with_disable_bulk_delete(true)
        .with_retry(client.retry)
        .with_http_connector(client.connector);
    if let Some(endpoint) = variables.get(NAMES.endpoint) {
        let allows_http = is_plain_http(endpoint)?.to_string();
        builder = builder.with_config(Key::Client(ClientConfigKey::AllowHttp), allows_http);
    }
    configure(builder.clone(), true).build().map_err(|_| {
        // If this works, the credentials were the cause.
        builder.with_bearer_token("none").build().map_or_else(describe, |_| {
            format!(
                "the credentials are not one service account's JSON key; check {} and {KEY}. sq cannot use \
                 an external_account file",
                FILES[0]
            )
        })
    })
}
