//! The files and folders that a node knows to be its own or secret, and hides from actions.

use std::path::PathBuf;

use bbb_bucket::BucketLocation;

use super::Settings;
use crate::flags::{raw::Flags, sources::read_text};

/// Where the Debian package and `init` keep the settings. systemd reads the file, so no flag names it.
const SERVICE_SETTINGS: &str = "/etc/default/buildbuildbuild";

/// Variables that name credentials.
const VARIABLES: [&str; 10] = [
    "AWS_CONFIG_FILE",
    "AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE",
    "AWS_SHARED_CREDENTIALS_FILE",
    "AWS_WEB_IDENTITY_TOKEN_FILE",
    "AZURE_CONFIG_DIR",
    "AZURE_FEDERATED_TOKEN_FILE",
    "CLOUDSDK_CONFIG",
    "CREDENTIALS_DIRECTORY",
    "GOOGLE_APPLICATION_CREDENTIALS",
    "NETRC",
];

/// The usual paths of credentials.
const IN_HOME: [&str; 8] = [
    "~/.aws",
    "~/.aws/config",
    "~/.aws/credentials",
    "~/.azure",
    "~/.config/gcloud",
    "~/.config/gcloud/application_default_credentials.json",
    "~/.git-credentials",
    "~/.netrc",
];

/// The files with secrets that the flags name.
pub(super) fn named_by(flags: &Flags) -> Vec<PathBuf> {
    let files = [&flags.secret_key_file, &flags.tls_key, &flags.config];
    files.into_iter().flatten().map(PathBuf::from).collect()
}

impl Settings {
    /// All paths to hide. They need not exist. Reads the environment and the AWS configuration.
    pub(super) fn hidden_paths(&self) -> Vec<PathBuf> {
        let mut paths = self.hidden_files.clone();
        paths.extend([self.cache_dir.clone(), SERVICE_SETTINGS.into()]);
        if let Some(BucketLocation::Folder(folder)) = self.bucket.as_ref().map(|it| &it.location) {
            paths.push(folder.clone());
        }
        paths.extend(IN_HOME.into_iter().filter_map(expand_home));
        paths.extend(VARIABLES.into_iter().filter_map(|name| expand_home(&variable(name)?)));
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
