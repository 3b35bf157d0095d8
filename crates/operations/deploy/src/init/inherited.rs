//! Chooses the environment variables, such as bucket credentials and proxies, that `init` copies
//! into its env files. The systemd service has neither the user's environment nor the user's cloud
//! credentials.

use bbb_bucket::{BucketLocation, Cloud, CloudVariable, S3_ENDPOINT_VARIABLES};
use bbb_flags::{Flags, Machine, RawSetting, Settings};

use super::absolute;

/// Credentials in these variables are valid only for some hours, or in one container.
const TEMPORARY_PREFIXES: [&str; 3] =
    ["AWS_SESSION_TOKEN", "AWS_CREDENTIAL_EXPIRATION", "AWS_CONTAINER_"];
const AWS_KEYS: [&str; 2] = ["AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY"];
const PROFILE_FILES: [&str; 2] = ["AWS_SHARED_CREDENTIALS_FILE", "AWS_CONFIG_FILE"];

/// The variables that the env files get besides the flags.
#[derive(Debug, Default)]
pub(super) struct InheritedVariables {
    /// Names and values.
    pub(super) variables: Vec<(String, String)>,
    /// The variables to fill in, if the bucket needs credentials that are not among them.
    pub(super) missing_keys: Vec<&'static str>,
    /// Google or Azure; `None` for any other bucket, and without one.
    cloud: Option<Cloud>,
    /// The variables that are not copied, because they work only for this user or for some hours.
    left_out: Vec<String>,
}

impl InheritedVariables {
    /// # Errors
    /// If the path in a variable cannot be made absolute, or the AWS profile's endpoint is unknown.
    pub(super) fn of(
        flags: &Flags,
        settings: &Settings,
        machine: &Machine,
    ) -> anyhow::Result<Self> {
        let all = &flags.sources.library_variables;
        let has = |name: &str| all.iter().any(|setting| setting.name == name);
        let is_s3 = (settings.bucket.as_ref())
            .is_some_and(|bucket| matches!(bucket.location, BucketLocation::S3 { .. }));
        let cloud = settings.bucket.as_ref().and_then(|bucket| bucket.location.cloud());
        let mut this = Self { cloud, ..Self::default() };
        // Copy the endpoint and the region in force, which may come from the user's AWS profile.
        // The endpoint stays an AWS variable, because unlike `--endpoint` it may contain a path or
        // the bucket's name. It is S3's own variable, because the general one would redirect STS.
        let has_endpoint = flags.endpoint.is_some() || S3_ENDPOINT_VARIABLES.into_iter().any(has);
        if is_s3
            && !has_endpoint
            && let Some(endpoint) = bbb_bucket::aws_endpoint()?
        {
            this.variables.push(("AWS_ENDPOINT_URL_S3".to_owned(), endpoint));
        }
        if is_s3
            && flags.region.is_none()
            && let Some(region) = &machine.aws_region
        {
            this.variables.push(("BBB_REGION".to_owned(), region.clone()));
        }
        for setting @ RawSetting { name, value, .. } in all {
            // The region is written above.
            let is_written = name.ends_with("_REGION");
            if name == "XDG_CACHE_HOME" || name.starts_with("AWS_") && (!is_s3 || is_written) {
                continue;
            }
            let kind = match CloudVariable::named(name) {
                Some((other, _)) if Some(other) != cloud => continue,
                named => named.map(|(_, kind)| kind),
            };
            let is_of_this_session =
                TEMPORARY_PREFIXES.iter().any(|prefix| name.starts_with(prefix))
                    || AWS_KEYS.contains(&&**name) && has("AWS_SESSION_TOKEN")
                    || name.ends_with("_PROFILE") && !PROFILE_FILES.into_iter().any(has)
                    || matches!(kind, Some(CloudVariable::Token | CloudVariable::Session))
                    || value.starts_with("~/");
            if is_of_this_session {
                this.left_out.push(name.clone());
            } else {
                let value =
                    if names_a_file(name) { absolute(setting)? } else { value.trim().to_owned() };
                // The files have a line for each value, and a key in JSON has many.
                let is_json = name == "GOOGLE_SERVICE_ACCOUNT_KEY";
                let value = if is_json { value.replace(['\r', '\n'], "") } else { value };
                this.variables.push((name.clone(), value));
            }
        }
        let sources = [AWS_KEYS[0], "AWS_WEB_IDENTITY_TOKEN_FILE", PROFILE_FILES[0]];
        let has_keys = this.variables.iter().any(|(name, _)| match CloudVariable::named(name) {
            Some((_, kind)) => matches!(kind, CloudVariable::Secret | CloudVariable::File),
            None => sources.contains(&&**name),
        });
        this.missing_keys = match cloud {
            _ if has_keys => Vec::new(),
            Some(cloud) => vec![cloud.key_variable()],
            None if is_s3 => AWS_KEYS.to_vec(),
            None => Vec::new(),
        };
        Ok(this)
    }

    /// Tells the user which variables were copied, and which the service will lack.
    pub(super) fn notes(&self) -> Vec<String> {
        let mut notes = Vec::new();
        if !self.variables.is_empty() {
            let names: Vec<_> = self.variables.iter().map(|(name, _)| &**name).collect();
            notes.push(format!("the settings have {} from your environment", names.join(", ")));
        }
        if !self.left_out.is_empty() {
            let names = self.left_out.join(", ");
            notes.push(format!(
                "the settings lack {names}, which would work only for you or for some hours"
            ));
        }
        if !self.missing_keys.is_empty() {
            let user_credentials = match self.cloud {
                Some(Cloud::Google) => "gcloud login",
                Some(Cloud::Azure) => "Azure CLI login",
                None => "AWS profile",
            };
            notes.push(format!(
                "the service cannot read your {user_credentials}. Unless the machine has a role, put the bucket's keys into the settings"
            ));
        }
        let names_account = |(name, _): &(String, String)| {
            [
                "AZURE_STORAGE_ACCOUNT",
                "AZURE_STORAGE_ACCOUNT_NAME",
                "AZURE_STORAGE_CONNECTION_STRING",
            ]
            .contains(&&**name)
        };
        if self.cloud == Some(Cloud::Azure) && !self.variables.iter().any(names_account) {
            notes.push(
                "put AZURE_STORAGE_ACCOUNT into the settings, unless --endpoint names the account"
                    .to_owned(),
            );
        }
        notes
    }
}

/// Whether the value of a variable for libraries is the path of a file.
pub(crate) fn names_a_file(name: &str) -> bool {
    name.ends_with("_FILE")
        || name == "AWS_CA_BUNDLE"
        || matches!(CloudVariable::named(name), Some((_, CloudVariable::File)))
}
