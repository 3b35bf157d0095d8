//! Reads an AWS profile from `~/.aws/credentials` and `~/.aws/config`. Its static credentials are
//! read again every minute, so that they can be rotated without a restart.

use std::{
    collections::HashMap,
    fs, io,
    path::PathBuf,
    sync::{Arc, Mutex},
    time::{Duration, Instant},
};

use async_trait::async_trait;
use bbb_sync::lock;
use object_store::{CredentialProvider, aws::AwsCredential};

use super::ini::{self, ProfileFile};

/// How long keys are used before the files are read again to pick up rotated keys.
const REREAD_AFTER: Duration = Duration::from_secs(60);

/// The name of a profile and the files that may define it, the one that takes precedence first.
#[derive(Clone, Debug)]
pub(super) struct Profile {
    pub(super) name: String,
    pub(super) files: Vec<(ProfileFile, PathBuf)>,
    /// The folder to which `aws sso login` writes its tokens. `None` without a home folder.
    pub(super) sso_cache: Option<PathBuf>,
}

/// The settings of a profile, one map for each file that defines it.
#[derive(Default)]
pub(super) struct ProfileSettings {
    sections: Vec<HashMap<String, String>>,
}

impl Profile {
    /// Reads the files. A missing file is not an error.
    pub(super) fn read(&self) -> io::Result<ProfileSettings> {
        self.read_sections(|text, file| ini::profile(text, file, &self.name))
    }

    /// Reads the settings of `[KEYWORD NAME]` in the config file, such as `[sso-session NAME]`.
    pub(super) fn read_section(&self, keyword: &str, name: &str) -> io::Result<ProfileSettings> {
        self.read_sections(|text, file| match file {
            ProfileFile::Config => ini::named_section(text, keyword, name),
            ProfileFile::Credentials => None,
        })
    }

    /// The `endpoint_url` of `service` in the `[services]` section that the profile names. An
    /// unreadable profile names none. A missing or malformed section is an error, because the
    /// requests would go to Amazon instead.
    pub(super) fn service_endpoint(&self, service: &str) -> Result<Option<String>, String> {
        let settings = self.read().unwrap_or_default();
        let ignore = settings.get("ignore_configured_endpoint_urls");
        let is_ignored = ignore.is_some_and(|value| value.eq_ignore_ascii_case("true"));
        let Some(name) = settings.get("services").filter(|_| !is_ignored) else { return Ok(None) };
        let services = self.read_section("services", &name).map_err(|error| error.to_string())?;
        if services.sections.is_empty() {
            return Err(format!("there is no [services {name}] in the config file"));
        }
        let endpoint = services.get(&format!("{service}.endpoint_url"));
        if endpoint.is_none() && services.has("endpoint_url") {
            return Err(format!("in [services {name}], indent endpoint_url below its service"));
        }
        Ok(endpoint)
    }

    fn read_sections(
        &self,
        find: impl Fn(&str, ProfileFile) -> Option<HashMap<String, String>>,
    ) -> io::Result<ProfileSettings> {
        let mut sections = Vec::new();
        for (kind, path) in &self.files {
            match fs::read(path) {
                Ok(bytes) => sections.extend(find(&bbb_textfile::decode(&bytes), *kind)),
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                Err(error) => return Err(io::Error::other(format!("{}: {error}", path.display()))),
            }
        }
        Ok(ProfileSettings { sections })
    }
}

impl ProfileSettings {
    pub(super) fn get(&self, name: &str) -> Option<String> {
        self.sections.iter().find_map(|section| section.get(name).cloned())
    }

    pub(super) fn has(&self, name: &str) -> bool {
        self.sections.iter().any(|section| section.contains_key(name))
    }

    /// The credentials of the first file that has both a key ID and a secret key. Keys of different
    /// files are never mixed.
    pub(super) fn keys(&self) -> Option<AwsCredential> {
        self.sections.iter().find_map(|section| {
            Some(AwsCredential {
                key_id: section.get("aws_access_key_id")?.clone(),
                secret_key: section.get("aws_secret_access_key")?.clone(),
                token: section.get("aws_session_token").cloned(),
            })
        })
    }

    /// Why the settings name no complete source of keys.
    pub(super) fn why_no_keys(&self) -> String {
        if self.sections.is_empty() {
            return "there is neither [NAME] in the credentials file nor [profile NAME] in the config file".to_owned();
        }
        let needs_source = if self.has("source_profile") {
            "its source_profile is the profile itself, which has no keys"
        } else {
            "has neither source_profile, credential_source nor web_identity_token_file"
        };
        let incomplete = [
            ("role_arn", needs_source),
            ("source_profile", "lacks role_arn"),
            ("credential_source", "lacks role_arn"),
            ("sso_session", "lacks sso_account_id and sso_role_name"),
            ("sso_start_url", "lacks sso_account_id and sso_role_name"),
        ];
        match incomplete.into_iter().find(|(name, _)| self.has(name)) {
            Some((name, problem)) => format!("it gets its keys by {name}, but {problem}"),
            None => "it holds no keys (aws_access_key_id and aws_secret_access_key)".to_owned(),
        }
    }
}

/// Provides the keys of a profile and follows changes of its files.
#[derive(Debug)]
pub(super) struct ProfileProvider {
    profile: Profile,
    last_read: Mutex<(Instant, Arc<AwsCredential>)>,
}

impl ProfileProvider {
    pub(super) fn new(profile: Profile, keys: AwsCredential) -> Self {
        Self { profile, last_read: Mutex::new((Instant::now(), Arc::new(keys))) }
    }
}

#[async_trait]
impl CredentialProvider for ProfileProvider {
    type Credential = AwsCredential;

    async fn get_credential(&self) -> object_store::Result<Arc<AwsCredential>> {
        let (read_at, keys) = &mut *lock(&self.last_read);
        if read_at.elapsed() >= REREAD_AFTER {
            // Blocks for two small local files, once a minute.
            match self.profile.read().map(|settings| settings.keys()) {
                Ok(Some(rotated)) => *keys = Arc::new(rotated),
                Ok(None) => {}
                Err(error) => {
                    tracing::warn!(
                        id = "aws_profile_unreadable", %error,
                        "Failed to read the AWS profile; using its previous keys. Repair its files before those keys expire"
                    );
                }
            }
            *read_at = Instant::now();
        }
        Ok(Arc::clone(keys))
    }
}
