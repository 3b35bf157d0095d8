//! Builds the client for Azure Blob Storage from the variables of the Azure CLI and SDKs.

mod container;

use std::{net::IpAddr, sync::Arc};

use bbb_sync::with_causes;
use http::Uri;
use object_store::{
    azure::{AzureConfigKey, MicrosoftAzureBuilder},
    client::HttpConnector as _,
};

use super::{CloudEnvironment, CloudVariable, server_url};
use crate::{
    ObjectClients,
    credentials::library::{ExpiryObserver, renewing_blocking},
    http_options::{base_options, no_retries},
    wire::BucketConnector,
};
use container::Container;

const ACCOUNTS: [&str; 2] = ["AZURE_STORAGE_ACCOUNT", "AZURE_STORAGE_ACCOUNT_NAME"];
const KEYS: [&str; 2] = ["AZURE_STORAGE_KEY", "AZURE_STORAGE_ACCOUNT_KEY"];
const SAS: &str = "AZURE_STORAGE_SAS_TOKEN";
const CONNECTION: &str = "AZURE_STORAGE_CONNECTION_STRING";
const CLIENT: &str = "AZURE_CLIENT_ID";
const TENANT: &str = "AZURE_TENANT_ID";
const CLIENT_SECRET: &str = "AZURE_CLIENT_SECRET";
const TOKEN_FILE: &str = "AZURE_FEDERATED_TOKEN_FILE";
const AUTHORITY: &str = "AZURE_AUTHORITY_HOST";
const USE_CLI: &str = "AZURE_USE_AZURE_CLI";
/// App Service and Container Apps set this for their managed identity.
const IDENTITY: &str = "IDENTITY_ENDPOINT";

pub(super) const VARIABLES: [(&str, CloudVariable); 13] = [
    (ACCOUNTS[0], CloudVariable::Setting),
    (ACCOUNTS[1], CloudVariable::Setting),
    (KEYS[0], CloudVariable::Secret),
    (KEYS[1], CloudVariable::Secret),
    (SAS, CloudVariable::Secret),
    (CONNECTION, CloudVariable::Secret),
    (CLIENT, CloudVariable::Setting),
    (TENANT, CloudVariable::Setting),
    (CLIENT_SECRET, CloudVariable::Secret),
    (TOKEN_FILE, CloudVariable::File),
    (AUTHORITY, CloudVariable::Setting),
    (USE_CLI, CloudVariable::Session),
    (IDENTITY, CloudVariable::Session),
];

/// A value, and the variable that it comes from.
#[derive(Clone, Copy)]
struct SourcedValue<'a> {
    variable: &'static str,
    value: &'a str,
}

/// The first of `variables` that is set, or else the connection string's `field`.
fn find<'a>(
    environment: &'a CloudEnvironment,
    variables: &[&'static str],
    field: Option<&str>,
) -> Option<SourcedValue<'a>> {
    let of_variable =
        |&variable| Some(SourcedValue { variable, value: environment.get(variable)? });
    variables.iter().find_map(of_variable).or_else(|| {
        let field = field?;
        let mut fields =
            environment.get(CONNECTION)?.split(';').filter_map(|it| it.split_once('='));
        let (_, value) = fields.find(|(name, _)| name.trim().eq_ignore_ascii_case(field))?;
        Some(SourcedValue { variable: CONNECTION, value: value.trim() })
    })
}

/// The configured credentials. Without any, `object_store` asks for the machine's managed identity.
fn credentials(environment: &CloudEnvironment) -> Option<(AzureConfigKey, SourcedValue<'_>)> {
    let uses_cli =
        find(environment, &[USE_CLI], None).filter(|it| it.value.eq_ignore_ascii_case("true"));
    let sources = [
        (AzureConfigKey::AccessKey, find(environment, &KEYS, Some("AccountKey"))),
        (AzureConfigKey::SasKey, find(environment, &[SAS], Some("SharedAccessSignature"))),
        (AzureConfigKey::FederatedTokenFile, find(environment, &[TOKEN_FILE], None)),
        (AzureConfigKey::ClientSecret, find(environment, &[CLIENT_SECRET], None)),
        (AzureConfigKey::UseAzureCli, uses_cli),
    ];
    sources.into_iter().find_map(|(key, found)| Some((key, found?)))
}

/// The variable that the credentials come from. `None` means the machine's identity.
pub(super) fn credential_source(environment: &CloudEnvironment) -> Option<String> {
    credentials(environment).map(|(_, found)| found.variable.to_owned())
}

/// Builds the client. An error names the setting that is wrong.
pub(super) fn connect(
    environment: &CloudEnvironment,
    container: &str,
    endpoint: Option<Uri>,
) -> Result<ObjectClients, String> {
    let (account, account_url) = account(environment, endpoint)?;
    let options = base_options().with_allow_http(account_url.starts_with("http://"));
    let connector = BucketConnector::default();
    let mut builder = MicrosoftAzureBuilder::new()
        .with_account(&account)
        .with_container_name(container)
        .with_endpoint(account_url.clone())
        .with_retry(no_retries())
        .with_client_options(options.clone())
        .with_http_connector(connector.clone());
    for (key, variable) in [
        (AzureConfigKey::ClientId, CLIENT),
        (AzureConfigKey::AuthorityId, TENANT),
        (AzureConfigKey::AuthorityHost, AUTHORITY),
        (AzureConfigKey::MsiEndpoint, IDENTITY),
    ] {
        if let Some(value) = environment.get(variable) {
            // Kubernetes ends the authority in a slash, and `object_store` adds another.
            builder = builder.with_config(key, value.trim_end_matches('/'));
        }
    }
    let credentials = credentials(environment);
    if let Some((key, SourcedValue { variable, value })) = credentials {
        // Without a client ID and a tenant, `object_store` would silently fall back to the
        // machine's identity.
        let names_application = environment.get(CLIENT).and(environment.get(TENANT)).is_some();
        if [TOKEN_FILE, CLIENT_SECRET].contains(&variable) && !names_application {
            return Err(format!("{variable} needs {CLIENT} and {TENANT}"));
        }
        builder = builder.with_config(key, value);
    }
    let unusable = |error: object_store::Error| match credentials {
        Some((_, found)) => format!("{} cannot be used: {}", found.variable, with_causes(&error)),
        None => with_causes(&error),
    };
    let kind = credentials.map(|(key, _)| key);
    // The other sources give tokens that expire. A first client is built only for its credential
    // provider, which is then renewed in the background.
    if !matches!(kind, Some(AzureConfigKey::AccessKey | AzureConfigKey::SasKey)) {
        let observer = ExpiryObserver::new(connector.clone());
        let client = builder.clone().with_http_connector(observer.clone()).build();
        let client = client.map_err(unusable)?;
        builder = builder.with_credentials(if kind == Some(AzureConfigKey::UseAzureCli) {
            renewing_blocking("Azure CLI", client.credentials())
        } else {
            observer.renewing("Azure credentials", client.credentials())
        });
    }
    let store = builder.build().map_err(unusable)?;
    let http = connector.connect(&options).map_err(|error| with_causes(&error))?;
    let url = format!("{account_url}/{container}").parse();
    let url = url.map_err(|error| format!("the endpoint is not a URL: {error}"))?;
    Ok(ObjectClients::basic(Arc::new(Container { store, http, account, url })))
}

/// The name of the storage account, and its URL without a slash at the end.
fn account(environment: &CloudEnvironment, flag: Option<Uri>) -> Result<(String, String), String> {
    let field = |name| find(environment, &[], Some(name)).map(|found| found.value);
    let endpoint = match (flag, field("BlobEndpoint")) {
        (None, Some(text)) => Some(
            server_url(text)
                .ok_or_else(|| format!("the BlobEndpoint of {CONNECTION} is not a URL"))?,
        ),
        (flag, _) => flag,
    };
    let named = find(environment, &ACCOUNTS, Some("AccountName")).map(|found| found.value);
    let Some(account) = named.or_else(|| account_in(endpoint.as_ref()?)) else {
        return Err(format!("set {} to the container's storage account", ACCOUNTS[0]));
    };
    let is_plain = account.bytes().all(|byte| byte.is_ascii_lowercase() || byte.is_ascii_digit());
    if !is_plain || !(3..=24).contains(&account.len()) {
        return Err(format!("set {} to a name of 3 to 24 small letters and digits", ACCOUNTS[0]));
    }
    let url = match &endpoint {
        Some(endpoint) if lacks_subdomains(endpoint) && endpoint.path() == "/" => {
            format!("{}/{account}", endpoint.to_string().trim_end_matches('/'))
        }
        Some(endpoint) => endpoint.to_string().trim_end_matches('/').to_owned(),
        None => {
            let suffix = field("EndpointSuffix").unwrap_or("core.windows.net");
            format!("https://{account}.blob.{suffix}")
        }
    };
    Ok((account.to_owned(), url))
}

/// The account in `http://HOST/ACCOUNT` or `https://ACCOUNT.blob.DOMAIN`.
fn account_in(endpoint: &Uri) -> Option<&str> {
    match endpoint.path().trim_matches('/') {
        "" => endpoint.host()?.split_once(".blob.").map(|(account, _)| account),
        path => Some(path),
    }
}

/// Whether the host cannot name the account, as with an emulator. The path names it then.
fn lacks_subdomains(endpoint: &Uri) -> bool {
    endpoint.host().is_some_and(|host| !host.contains('.') || host.parse::<IpAddr>().is_ok())
}

#[cfg(test)]
mod tests {
    use crate::tests::variables;

    use super::*;

    #[test]
    fn finds_the_account_and_its_url() {
        const AZURE: &str = "https://team.blob.core.windows.net";
        const EMULATOR: &str = "http://127.0.0.1:9/team";
        for (variable, value, flag, url) in [
            (ACCOUNTS[0], "team", None, AZURE),
            (ACCOUNTS[1], "team\r", Some("http://127.0.0.1:9"), EMULATOR),
            (ACCOUNTS[0], "team", Some("http://azurite:9/"), "http://azurite:9/team"),
            (ACCOUNTS[0], "team", Some("https://cache.example"), "https://cache.example"),
            (ACCOUNTS[0], "", Some("http://127.0.0.1:9/team/"), EMULATOR),
            (
                CONNECTION,
                "AccountName=team;EndpointSuffix=example;",
                None,
                "https://team.blob.example",
            ),
            (CONNECTION, "blobendpoint=https://team.blob.core.windows.net/", None, AZURE),
            (CONNECTION, "BlobEndpoint=https://other.blob.example", Some(EMULATOR), EMULATOR),
        ] {
            let found = account(&variables(&[(variable, value)]), flag.and_then(server_url));
            assert_eq!(found, Ok(("team".to_owned(), url.to_owned())), "{value} {flag:?}");
        }
    }

    #[test]
    fn takes_the_first_credentials_that_are_set() {
        let all = [
            (KEYS[0], "a=="),
            (CONNECTION, "SharedAccessSignature=sv=1&sig=b"),
            (TOKEN_FILE, "/token"),
            (CLIENT_SECRET, "c"),
            (USE_CLI, "True"),
        ];
        for first in 0..all.len() {
            assert_eq!(credential_source(&variables(&all[first..])).unwrap(), all[first].0);
        }
        assert_eq!(credentials(&variables(&all[1..])).unwrap().1.value, "sv=1&sig=b");
        assert_eq!(credential_source(&variables(&[(USE_CLI, "false"), (CLIENT, "a")])), None);
    }
}
