//! Configures the client of Azure Blob Storage from the settings and the `AZURE_*` variables.

use std::sync::Arc;

use object_store::azure::{AzureAccessKey, AzureConfigKey as Key, MicrosoftAzureBuilder};
use object_store::path::Path;
use sq_config::{Cloud, RemoteSettings};

use super::versions::{Login, Versions};
use super::{Client, Names, Variables, describe, is_plain_http, uploader};
use crate::store::Service;

const ACCOUNT: &str = "AZURE_STORAGE_ACCOUNT_NAME";
const ACCOUNT_KEY: &str = "AZURE_STORAGE_ACCOUNT_KEY";
const TENANT: &str = "AZURE_STORAGE_TENANT_ID";
const TOKEN: &str = "AZURE_STORAGE_TOKEN";
const TOKEN_FILE: &str = "AZURE_FEDERATED_TOKEN_FILE";
const CLIENT_SECRET: &str = "AZURE_STORAGE_CLIENT_SECRET";

const NAMES: Names = Names {
    cloud: Cloud::Azure,
    main_name: |name| {
        let key = match name {
            // The names that Azure's own command line reads.
            "azure_storage_account" => Key::AccountName,
            "azure_storage_key" => Key::AccessKey,
            name => name.parse().ok()?,
        };
        Some(key.as_ref().to_owned())
    },
    endpoint: "AZURE_STORAGE_ENDPOINT",
    token: TOKEN,
    credentials: &[
        ACCOUNT_KEY,
        "AZURE_STORAGE_SAS_KEY",
        CLIENT_SECRET,
        TOKEN,
        TOKEN_FILE,
    ],
};

pub(super) fn variables(environment: &Variables, settings: &RemoteSettings) -> Variables {
    let mut all = NAMES.select(environment, settings);
    // Container Apps and App Service name the server of their managed identities in this.
    if let Some(server) = environment.get("IDENTITY_ENDPOINT") {
        let name = "AZURE_MSI_ENDPOINT".to_owned();
        all.entry(name).or_insert_with(|| server.clone());
    }
    // AKS ends it with a slash, and `object_store` adds another.
    if let Some(host) = all.get_mut("AZURE_STORAGE_AUTHORITY_HOST") {
        host.truncate(host.trim_end_matches('/').len());
    }
    all
}

pub(super) fn connect(
    variables: &Variables,
    client: &Client,
    container: &str,
    prefix: Path,
) -> Result<Service, String> {
    let builder = builder(variables, client.clone())?.with_container_name(container);
    let store = builder.build().map_err(describe)?;
    let account = variables.get(ACCOUNT).cloned().unwrap_or_default();
    let url = match variables.get(NAMES.endpoint) {
        Some(endpoint) => format!("{endpoint}/{container}"),
        None => format!("https://{account}.blob.core.windows.net/{container}"),
    };
    let login = Login::Azure(Arc::clone(store.credentials()), account);
    Ok(Service {
        versions: Arc::new(Versions::new(login, url, prefix.clone(), client, variables)),
        uploader: uploader(Cloud::Azure, store, prefix),
        one_by_one: None,
    })
}

fn builder(variables: &Variables, client: Client) -> Result<MicrosoftAzureBuilder, String> {
    check(variables)?;
    let mut builder = MicrosoftAzureBuilder::new().with_client_options(client.options);
    for (name, value) in variables {
        if let Ok(key) = name.to_ascii_lowercase().parse() {
            builder = builder.with_config(key, value);
        }
    }
    if let Some(endpoint) = variables.get(NAMES.endpoint) {
        builder = builder.with_allow_http(is_plain_http(endpoint)?);
    }
    Ok(builder
        .with_retry(client.retry)
        .with_http_connector(client.connector))
}

/// Refuses the values on which `object_store` would panic, or log in with another identity.
fn check(variables: &Variables) -> Result<(), String> {
    let has = |name: &str| variables.contains_key(name);
    let account = variables.get(ACCOUNT);
    if !account.is_some_and(|name| name.chars().all(|c| c.is_ascii_alphanumeric())) {
        return Err(format!(
            "set {ACCOUNT} to the name of the storage account; sq reads no URL or connection string"
        ));
    }
    NAMES.check_token(variables)?;
    let key = variables.get(ACCOUNT_KEY);
    if key.is_some_and(|key| AzureAccessKey::try_new(key).is_err()) {
        return Err(format!(
            "{ACCOUNT_KEY} must be an access key of the storage account, in Base64"
        ));
    }
    let tenant = variables.get(TENANT);
    if tenant
        .is_some_and(|id| id.contains(|c: char| !c.is_ascii_alphanumeric() && !"-.".contains(c)))
    {
        return Err("AZURE_TENANT_ID must be the id or the domain of a tenant".to_owned());
    }
    let has_application = has("AZURE_STORAGE_CLIENT_ID") && has(TENANT);
    let has_key = has(ACCOUNT_KEY) || has("AZURE_STORAGE_SAS_KEY") || has(TOKEN);
    if (has(TOKEN_FILE) || has(CLIENT_SECRET)) && !has_application && !has_key {
        return Err(format!(
            "{TOKEN_FILE} and AZURE_CLIENT_SECRET need AZURE_CLIENT_ID and AZURE_TENANT_ID"
        ));
    }
    Ok(())
}
