//! The settings that `init` finds in its environment. A service has neither that environment nor the user's AWS profile.

use bbb_bucket::BucketLocation;

use super::absolute;
use crate::flags::{Flags, Machine, RawSetting, Settings};

/// These are valid for some hours, or in one container.
const TEMPORARY: [&str; 3] = ["AWS_SESSION_TOKEN", "AWS_CREDENTIAL_EXPIRATION", "AWS_CONTAINER_"];
const KEYS: [&str; 2] = ["AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY"];
const PROFILE_FILES: [&str; 2] = ["AWS_SHARED_CREDENTIALS_FILE", "AWS_CONFIG_FILE"];

/// What the files get besides the flags.
#[derive(Debug, Default)]
pub(super) struct InheritedVariables {
    /// Names and values.
    pub(super) variables: Vec<(String, String)>,
    /// Whether the bucket needs credentials that are not among them.
    pub(super) lacks_keys: bool,
    left_out: Vec<String>,
}

impl InheritedVariables {
    /// # Errors
    /// If the path in a variable cannot be made absolute.
    pub(super) fn of(
        flags: &Flags,
        settings: &Settings,
        machine: &Machine,
    ) -> anyhow::Result<Self> {
        let all = &flags.sources.for_libraries;
        let has = |name: &str| all.iter().any(|setting| setting.name == name);
        let is_s3 = (settings.bucket.as_ref())
            .is_some_and(|bucket| matches!(bucket.location, BucketLocation::S3 { .. }));
        let mut this = Self::default();
        // The values in force, which may come from the profile. Unlike `--endpoint`, the variable may have a path or the bucket's name.
        for (name, flag, value) in [
            ("AWS_ENDPOINT_URL", &flags.endpoint, &machine.aws_endpoint),
            ("BBB_REGION", &flags.region, &machine.aws_region),
        ] {
            let value = value.clone().filter(|_| is_s3 && flag.is_none());
            this.variables.extend(value.map(|value| (name.to_owned(), value)));
        }
        for setting @ RawSetting { name, value, .. } in all {
            // The loop above has dealt with the endpoint and the region.
            let is_written = name.starts_with("AWS_ENDPOINT") || name.ends_with("_REGION");
            if name == "XDG_CACHE_HOME" || name.starts_with("AWS_") && (!is_s3 || is_written) {
                continue;
            }
            let is_of_this_session = TEMPORARY.iter().any(|prefix| name.starts_with(prefix))
                || KEYS.contains(&&**name) && has("AWS_SESSION_TOKEN")
                || name.ends_with("_PROFILE") && !PROFILE_FILES.into_iter().any(has)
                || value.starts_with("~/");
            if is_of_this_session {
                this.left_out.push(name.clone());
            } else {
                let value =
                    if names_a_file(name) { absolute(setting)? } else { value.trim().to_owned() };
                this.variables.push((name.clone(), value));
            }
        }
        let sources = [KEYS[0], "AWS_WEB_IDENTITY_TOKEN_FILE", PROFILE_FILES[0]];
        this.lacks_keys =
            is_s3 && !this.variables.iter().any(|(name, _)| sources.contains(&&**name));
        Ok(this)
    }

    /// What was taken over, and what the service will lack.
    pub(super) fn notes(&self) -> Vec<String> {
        let mut notes = Vec::new();
        if !self.variables.is_empty() {
            let names: Vec<_> = self.variables.iter().map(|(name, _)| &**name).collect();
            notes.push(format!("the files have {} from your environment", names.join(", ")));
        }
        if !self.left_out.is_empty() {
            let names = self.left_out.join(", ");
            notes.push(format!(
                "the files lack {names}, which would work only for you or for some hours"
            ));
        }
        if self.lacks_keys {
            notes.push(
                "the service cannot read your AWS profile. Unless the machine has a role, put the bucket's keys into the files"
                    .to_owned(),
            );
        }
        notes
    }
}

/// Whether the value of a variable for libraries is the path of a file.
pub(super) fn names_a_file(name: &str) -> bool {
    name.ends_with("_FILE") || name == "AWS_CA_BUNDLE"
}
