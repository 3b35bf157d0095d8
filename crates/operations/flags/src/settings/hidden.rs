//! Lists the paths that the sandbox hides from actions: the node's stores, its settings, and files
//! with keys or cloud credentials.

use std::path::{Path, PathBuf};

use bbb_bucket::BucketLocation;

use super::Settings;
use crate::{
    raw::Flags,
    sources::{Origin, read_text},
    subcommand::Subcommand,
};

/// Where the Debian package and `init` keep the settings. systemd reads the file, so no flag names
/// it.
const SERVICE_SETTINGS: &str = "/etc/default/buildbuildbuild";

/// Variables that name credentials.
const CREDENTIAL_VARIABLES: [&str; 12] = [
    "AWS_CONFIG_FILE",
    "AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE",
    "AWS_ECR_CACHE_DIR",
    "AWS_SHARED_CREDENTIALS_FILE",
    "AWS_WEB_IDENTITY_TOKEN_FILE",
    "AZURE_CONFIG_DIR",
    "AZURE_FEDERATED_TOKEN_FILE",
    "CLOUDSDK_CONFIG",
    "CREDENTIALS_DIRECTORY",
    "GOOGLE_APPLICATION_CREDENTIALS",
    "NETRC",
    "PASSWORD_STORE_DIR",
];

/// The usual paths of credentials.
const CREDENTIALS_IN_HOME: [&str; 11] = [
    "~/.aws",
    "~/.aws/config",
    "~/.aws/credentials",
    "~/.azure",
    "~/.config/gcloud",
    "~/.config/gcloud/application_default_credentials.json",
    "~/.docker",
    "~/.ecr",
    "~/.git-credentials",
    "~/.netrc",
    "~/.password-store",
];

/// The files to hide that flags name: keys, registry credentials, the policy and `--config`.
pub(super) fn named_by(flags: &Flags) -> Vec<PathBuf> {
    let files = [
        &flags.secret_key_file,
        &flags.tls_key,
        &flags.registry_config,
        &flags.policy,
        &flags.config,
    ];
    let client_key = match &flags.subcommand {
        Some(Subcommand::Worker(server)) => server.client_key().map(PathBuf::from),
        _ => None,
    };
    files.into_iter().flatten().map(PathBuf::from).chain(client_key).collect()
}

/// Whether `init` has written into `folder`. Other programs have a `cluster.env` too, and an
/// operator may have moved any one of the other files away.
pub(super) fn is_folder_of_init(folder: &Path) -> bool {
    let has = |name| folder.join(name).exists();
    has("cluster.env") && ["this-machine.env", "admin.env", "ca.key"].into_iter().any(has)
}

/// The flags and variables whose values are credentials.
const SECRET_SETTINGS: [&str; 7] = [
    "secret_key",
    "required_header",
    "read_only_header",
    "otlp_header",
    "webhook",
    "AWS_SECRET_ACCESS_KEY",
    "AWS_SESSION_TOKEN",
];

/// The files whose permissions `doctor` checks: keys, registry credentials, and `--config` if it
/// contains a secret.
pub(super) fn secret_files(flags: &Flags) -> Vec<PathBuf> {
    let settings = flags.sources.flag_values.iter().chain(&flags.sources.library_variables);
    let is_cloud_key =
        |name| bbb_bucket::CloudVariable::named(name).is_some_and(|(_, kind)| kind.is_secret());
    let mut secrets =
        settings.filter(|it| SECRET_SETTINGS.contains(&it.name.as_str()) || is_cloud_key(&it.name));
    let config = secrets.find_map(|setting| match &setting.origin {
        Origin::File { path, .. } => Some(path),
        _ => None,
    });
    let files = [&flags.secret_key_file, &flags.tls_key, &flags.registry_config];
    files.into_iter().flatten().chain(config).map(PathBuf::from).collect()
}

impl Settings {
    /// All paths to hide. They need not exist. Reads the environment and the AWS configuration.
    pub(super) fn hidden_paths(&self) -> Vec<PathBuf> {
        let mut paths = self.hidden_files.clone();
        paths.extend([self.cache_dir.clone(), SERVICE_SETTINGS.into()]);
        if let Some(BucketLocation::Folder(folder)) = self.bucket.as_ref().map(|it| &it.location) {
            paths.push(folder.clone());
        }
        paths.extend(CREDENTIALS_IN_HOME.into_iter().filter_map(expand_home));
        paths.extend(
            CREDENTIAL_VARIABLES.into_iter().filter_map(|name| expand_home(&variable(name)?)),
        );
        for (name, default) in [
            ("AWS_CONFIG_FILE", "~/.aws/config"),
            ("AWS_SHARED_CREDENTIALS_FILE", "~/.aws/credentials"),
        ] {
            let file = expand_home(variable(name).as_deref().unwrap_or(default));
            let profiles = file.and_then(|file| read_text(file).ok()).unwrap_or_default();
            let tokens = bbb_textfile::assignments(&profiles)
                .filter(|line| line.name.eq_ignore_ascii_case("web_identity_token_file"));
            paths.extend(tokens.filter_map(|line| expand_home(line.value?)));
        }
        paths
    }
}

fn variable(name: &str) -> Option<String> {
    let value = std::env::var(name).ok()?;
    Some(value.trim().to_owned()).filter(|value| !value.is_empty())
}

fn expand_home(path: &str) -> Option<PathBuf> {
    match path.strip_prefix("~/") {
        Some(below) => Some(PathBuf::from(variable("HOME")?).join(below)),
        None => Some(path.into()),
    }
}
