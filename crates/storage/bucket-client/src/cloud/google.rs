//! Builds the client for Google Cloud Storage, which uses the XML API.

use std::{path::Path, sync::Arc};

use bbb_sync::with_causes;
use http::Uri;
use object_store::gcp::GoogleCloudStorageBuilder;

use super::{CloudEnvironment, CloudVariable};
use crate::{
    ObjectClients,
    credentials::library::ExpiryObserver,
    http_options::{base_options, no_retries},
    wire::BucketConnector,
};

const TOKEN: &str = "GOOGLE_BEARER_TOKEN";
const KEY: &str = "GOOGLE_SERVICE_ACCOUNT_KEY";
const FILE: &str = "GOOGLE_APPLICATION_CREDENTIALS";
const GCLOUD_FOLDER: &str = "CLOUDSDK_CONFIG";

pub(super) const VARIABLES: [(&str, CloudVariable); 4] = [
    (TOKEN, CloudVariable::Token),
    (KEY, CloudVariable::Secret),
    (FILE, CloudVariable::File),
    (GCLOUD_FOLDER, CloudVariable::Session),
];

/// The file that `gcloud auth application-default login` writes into its folder.
const LOGIN_FILE: &str = "application_default_credentials.json";

/// Configured credentials. Without any, `object_store` asks the machine's metadata service.
enum CredentialSource<'a> {
    Token(&'a str),
    /// The JSON of a service account's key.
    Key(&'a str),
    File(&'a str),
    /// The path of [`LOGIN_FILE`].
    Login(String),
}

impl<'a> CredentialSource<'a> {
    fn of(environment: &'a CloudEnvironment) -> Option<Self> {
        let login = || {
            let chosen = environment.get(GCLOUD_FOLDER).map(str::to_owned);
            let default = environment.get("HOME").map(|home| format!("{home}/.config/gcloud"));
            let mut files =
                chosen.into_iter().chain(default).map(|folder| format!("{folder}/{LOGIN_FILE}"));
            files.find(|file| Path::new(file).exists()).map(Self::Login)
        };
        (environment.get(TOKEN).map(Self::Token))
            .or_else(|| environment.get(KEY).map(Self::Key))
            .or_else(|| environment.get(FILE).map(Self::File))
            .or_else(login)
    }

    fn name(&self) -> &str {
        match self {
            Self::Token(_) => TOKEN,
            Self::Key(_) => KEY,
            Self::File(_) => FILE,
            Self::Login(file) => file,
        }
    }
}

/// The variable or file that the credentials come from. `None` means the machine's identity.
pub(super) fn credential_source(environment: &CloudEnvironment) -> Option<String> {
    CredentialSource::of(environment).map(|source| source.name().to_owned())
}

/// Builds the client. An error names the setting that is wrong.
pub(super) fn connect(
    environment: &CloudEnvironment,
    bucket: &str,
    endpoint: Option<Uri>,
) -> Result<ObjectClients, String> {
    let mut builder = GoogleCloudStorageBuilder::new()
        .with_bucket_name(bucket)
        .with_retry(no_retries())
        // A bulk delete belongs to the JSON API, and all other requests to the XML API.
        .with_disable_bulk_delete(true)
        // Plain HTTP is used only if the endpoint begins with `http://`.
        .with_client_options(base_options().with_allow_http(true))
        .with_http_connector(BucketConnector::default());
    if let Some(endpoint) = endpoint {
        builder = builder.with_base_url(endpoint.to_string().trim_end_matches('/'));
    }
    let source = CredentialSource::of(environment);
    // The errors of `object_store` would quote the secret in the cases that are refused here.
    builder = match &source {
        Some(CredentialSource::Token(token))
            if token.bytes().all(|byte| byte.is_ascii_graphic()) =>
        {
            builder.with_bearer_token(*token)
        }
        Some(CredentialSource::Token(_)) => return Err(format!("{TOKEN} is not an access token")),
        Some(CredentialSource::Key(key)) if key.starts_with('{') => {
            builder.with_service_account_key(*key)
        }
        Some(CredentialSource::Key(_)) => {
            return Err(format!("{KEY} is not a key in JSON; a path belongs in {FILE}"));
        }
        Some(CredentialSource::File(file)) if file.contains("private_key") => {
            return Err(format!("{FILE} is not a path; a key in JSON belongs in {KEY}"));
        }
        Some(CredentialSource::File(file)) => builder.with_application_credentials(*file),
        Some(CredentialSource::Login(file)) => builder.with_application_credentials(file),
        None => builder,
    };
    let unusable = |error: object_store::Error| match &source {
        Some(source) => format!(
            "{} gives neither a service account's key nor a user's login: {}",
            source.name(),
            with_causes(&error)
        ),
        None => with_causes(&error),
    };
    // All sources but a fixed token give credentials that expire. A first client is built only for
    // its credential provider, which is then renewed in the background.
    if !matches!(source, Some(CredentialSource::Token(_))) {
        let observer = ExpiryObserver::new(BucketConnector::default());
        let client = builder.clone().with_http_connector(observer.clone()).build();
        let keys = observer.renewing("Google credentials", client.map_err(unusable)?.credentials());
        builder = builder.with_credentials(keys);
    }
    Ok(ObjectClients::basic(Arc::new(builder.build().map_err(unusable)?)))
}
