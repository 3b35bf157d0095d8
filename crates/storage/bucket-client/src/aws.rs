//! Resolves the S3 region, endpoint and credentials from environment variables and profiles, as the
//! AWS CLI does.
//!
//! Flags take precedence over variables, and variables over the profile. `docs/reference/aws.md`
//! has the full order. `connect.rs` builds the S3 clients from the result.

mod chain;
mod container;
pub(crate) mod ini;
mod process;
mod profile;
mod services;
mod sso;
mod sts;

use std::{
    collections::HashMap,
    fs,
    path::{Path, PathBuf},
    sync::Arc,
};

use bbb_sync::with_causes;
use object_store::{
    Certificate,
    aws::{AmazonS3Builder, AmazonS3ConfigKey, AwsCredentialProvider},
};

use crate::{
    BucketError,
    credentials::{RenewingProvider, library::ExpiryObserver},
    http_options::with_base_options,
    settings::process_variables,
    wire::BucketConnector,
};
use chain::{RoleChain, RoleChainSource, SourceCredentials};
use container::ContainerSource;
use ini::ProfileFile;
use profile::{Profile, ProfileProvider};
use services::{AwsService, AwsServices};

/// The variables that name the S3 server, in order of precedence.
pub const S3_ENDPOINT_VARIABLES: [&str; 3] =
    ["AWS_ENDPOINT_URL_S3", "AWS_ENDPOINT_URL", "AWS_ENDPOINT"];

/// The region that `AWS_REGION`, `AWS_DEFAULT_REGION` or the AWS profile names. Reads the profile's
/// files.
pub fn aws_region() -> Option<String> {
    AwsEnvironment::of_process().region()
}

/// The S3 server that `AWS_ENDPOINT_URL`, a similar variable or the AWS profile names. Reads the
/// profile's files.
///
/// # Errors
/// If the profile's `services` cannot be used.
pub fn aws_endpoint() -> Result<Option<String>, BucketError> {
    AwsEnvironment::of_process().endpoint()
}

/// Environment variables, trimmed and without the empty ones.
#[derive(Clone)]
pub struct AwsEnvironment {
    variables: HashMap<String, String>,
}

/// Where the credentials come from.
enum CredentialSource {
    /// `AWS_ACCESS_KEY_ID` and its companions.
    Variables,
    /// Static credentials in the profile's files.
    Profile(ProfileProvider),
    /// A profile whose keys come from a role, SSO or a program.
    RoleChain,
    WebIdentity {
        token_file: String,
        role: String,
        session: Option<String>,
    },
    Machine(MachineSource),
}

/// A service that issues the credentials of this container or machine.
enum MachineSource {
    /// A container's URL for credentials, without a token file.
    Container(String),
    /// The agent of ECS, or that of EKS with a token file. `object_store` reads their variables
    /// itself.
    ContainerAgent,
    MetadataService,
}

impl CredentialSource {
    /// The simplest source that gives the keys of `profile`, whose chain is `chain`.
    fn of(chain: RoleChain, profile: Profile) -> Self {
        match chain.first {
            SourceCredentials::Static(keys) if chain.roles.is_empty() => {
                Self::Profile(ProfileProvider::new(profile, keys))
            }
            SourceCredentials::WebIdentity { token_file, role } if chain.roles.is_empty() => {
                Self::WebIdentity { token_file, role: role.arn, session: role.session_name }
            }
            _ => Self::RoleChain,
        }
    }
}

impl AwsEnvironment {
    pub(crate) fn of_process() -> Self {
        Self::new(process_variables())
    }

    /// Reads `variables` instead of those of the process.
    pub fn new(variables: impl Iterator<Item = (String, String)>) -> Self {
        // Environment files with CRLF and secrets made by `echo` leave a line ending in the value.
        let trimmed = variables.map(|(name, value)| (name, value.trim().to_owned()));
        Self { variables: trimmed.filter(|(_, value)| !value.is_empty()).collect() }
    }

    /// A builder with the credentials and the other `AWS_` variables, but without an endpoint.
    /// Roles are assumed in `region`. Sends no request and starts no program.
    pub(crate) fn builder(&self, region: &str) -> Result<AmazonS3Builder, BucketError> {
        let mut builder = self.builder_without(&[]);
        let keys: AwsCredentialProvider = match self.credential_source()? {
            CredentialSource::Variables => return Ok(builder),
            CredentialSource::Machine(source) => self.machine_provider(&source, region)?,
            CredentialSource::Profile(keys) => Arc::new(keys),
            CredentialSource::RoleChain => {
                let services = self.services(region)?;
                let keys = RoleChainSource { environment: self.clone(), services };
                Arc::new(RenewingProvider::new("AWS profile", keys))
            }
            CredentialSource::WebIdentity { token_file, role, session } => {
                let session = session.as_deref().unwrap_or(sts::DEFAULT_SESSION_NAME);
                builder = builder
                    .with_config(AmazonS3ConfigKey::WebIdentityTokenFile, token_file)
                    .with_config(AmazonS3ConfigKey::RoleArn, role)
                    .with_config(AmazonS3ConfigKey::RoleSessionName, session);
                if let Some(sts) = self.service_endpoint("sts", &[AwsService::Sts.variable()])? {
                    builder = builder.with_config(AmazonS3ConfigKey::StsEndpoint, sts);
                }
                self.renewing("web identity", builder.clone(), region)?
            }
        };
        Ok(builder.with_credentials(keys))
    }

    /// A builder with the `AWS_` variables, except for the S3 endpoint and the keys `left_out`.
    fn builder_without(&self, left_out: &[AmazonS3ConfigKey]) -> AmazonS3Builder {
        let mut builder = AmazonS3Builder::new();
        for (name, value) in self.variables.iter().filter(|(name, _)| name.starts_with("AWS_")) {
            match name.to_ascii_lowercase().parse() {
                Ok(AmazonS3ConfigKey::Endpoint | AmazonS3ConfigKey::S3Endpoint) | Err(_) => {}
                Ok(key) if left_out.contains(&key) => {}
                Ok(key) => builder = builder.with_config(key, value),
            }
        }
        builder
    }

    fn machine_provider(
        &self,
        source: &MachineSource,
        region: &str,
    ) -> Result<AwsCredentialProvider, BucketError> {
        use AmazonS3ConfigKey::{
            ContainerCredentialsFullUri, ContainerCredentialsRelativeUri, WebIdentityTokenFile,
        };
        // `object_store` takes the first source that is set, which may not be the one that a
        // profile's `credential_source` names.
        match source {
            MachineSource::Container(uri) => {
                let token = self.first(&["AWS_CONTAINER_AUTHORIZATION_TOKEN"]);
                let keys = ContainerSource::new(uri, token.as_deref(), &self.connector()?)?;
                Ok(Arc::new(RenewingProvider::new("AWS_CONTAINER_CREDENTIALS_FULL_URI", keys)))
            }
            MachineSource::ContainerAgent => {
                let builder = self.builder_without(&[WebIdentityTokenFile]);
                self.renewing("container credentials", builder, region)
            }
            MachineSource::MetadataService => {
                let earlier = [
                    WebIdentityTokenFile,
                    ContainerCredentialsRelativeUri,
                    ContainerCredentialsFullUri,
                ];
                self.renewing("EC2 metadata service", self.builder_without(&earlier), region)
            }
        }
    }

    /// Puts [`RenewingProvider`] in front of the source that `object_store` chooses for `builder`.
    fn renewing(
        &self,
        name: &'static str,
        builder: AmazonS3Builder,
        region: &str,
    ) -> Result<AwsCredentialProvider, BucketError> {
        let observer = ExpiryObserver::new(self.connector()?);
        // Only the credential provider of this client is used.
        let client = with_base_options(builder)
            .with_bucket_name("unused")
            .with_s3_express(false)
            .with_region(region)
            .with_http_connector(observer.clone())
            .build()
            .map_err(|error| BucketError::Settings { what: with_causes(&error) })?;
        Ok(observer.renewing(name, client.credentials()))
    }

    /// The HTTP connector, which trusts the CAs of `AWS_CA_BUNDLE` or the profile's `ca_bundle`.
    pub(crate) fn connector(&self) -> Result<BucketConnector, BucketError> {
        Ok(BucketConnector {
            ca_certificates: self.ca_certificates(|pem| Certificate::from_pem_bundle(pem).ok())?,
        })
    }

    /// The server to use without `--endpoint`; none means Amazon S3.
    pub(crate) fn endpoint(&self) -> Result<Option<String>, BucketError> {
        Ok(self.service_endpoint("s3", &S3_ENDPOINT_VARIABLES)?.or_else(|| self.profile_endpoint()))
    }

    /// Whether a variable or a profile says where the credentials come from.
    pub(crate) fn has_configured_credentials(&self) -> bool {
        !matches!(
            self.credential_source(),
            Ok(CredentialSource::Machine(MachineSource::MetadataService)) | Err(_)
        )
    }

    fn services(&self, region: &str) -> Result<AwsServices, BucketError> {
        let ca_certificates =
            self.ca_certificates(|pem| reqwest::Certificate::from_pem_bundle(pem).ok())?;
        let sts =
            self.service_endpoint("sts", &[AwsService::Sts.variable(), "AWS_ENDPOINT_URL"])?;
        Ok(AwsServices {
            ca_certificates,
            region: region.to_owned(),
            sts: sts.or_else(|| self.profile_endpoint()),
            // The general endpoint is an S3 server, which must not get the token of a user's login.
            sso_portal: self.service_endpoint("sso", &[AwsService::SsoPortal.variable()])?,
            sso_oidc: self.service_endpoint("sso_oidc", &[AwsService::SsoOidc.variable()])?,
        })
    }

    /// The first of `variables` that is set, or else the endpoint of `service` in the profile's
    /// `[services]` section.
    fn service_endpoint(
        &self,
        service: &str,
        variables: &[&str],
    ) -> Result<Option<String>, BucketError> {
        if !self.uses_configured_endpoints() {
            return Ok(None);
        }
        if let Some(endpoint) = self.first(variables) {
            return Ok(Some(endpoint));
        }
        let profile = self.profile();
        let endpoint = profile.service_endpoint(service);
        endpoint.map_err(|what| BucketError::Profile { name: profile.name, what })
    }

    /// The profile's endpoint for all services.
    fn profile_endpoint(&self) -> Option<String> {
        self.setting(&[], "endpoint_url").filter(|_| self.uses_configured_endpoints())
    }

    /// The certificates of `AWS_CA_BUNDLE` or the profile's `ca_bundle`, parsed from PEM.
    fn ca_certificates<T>(
        &self,
        parse: impl Fn(&[u8]) -> Option<Vec<T>>,
    ) -> Result<Vec<T>, BucketError> {
        let Some(bundle) = self.setting(&["AWS_CA_BUNDLE"], "ca_bundle") else {
            return Ok(Vec::new());
        };
        let unusable = |what: String| BucketError::CaBundle { bundle: bundle.clone(), what };
        let path = self.expand_home(&bundle).unwrap_or_else(|| bundle.clone().into());
        let pem = fs::read(path).map_err(|error| unusable(error.to_string()))?;
        parse(&pem)
            .filter(|ca_certificates| !ca_certificates.is_empty())
            .ok_or_else(|| unusable("it is not a list of certificates in PEM".to_owned()))
    }

    fn uses_configured_endpoints(&self) -> bool {
        !self.is_true("AWS_IGNORE_CONFIGURED_ENDPOINT_URLS")
    }

    fn region(&self) -> Option<String> {
        self.setting(&["AWS_REGION", "AWS_DEFAULT_REGION"], "region")
    }

    fn credential_source(&self) -> Result<CredentialSource, BucketError> {
        let is_chosen = self.chosen_profile().is_some();
        if self.variables.contains_key("AWS_ACCESS_KEY_ID") {
            return Ok(CredentialSource::Variables);
        }
        if let Some(token_file) = self.first(&["AWS_WEB_IDENTITY_TOKEN_FILE"])
            && !is_chosen
        {
            // Without a role, `object_store` would silently fall back to the machine's role.
            let what = "AWS_WEB_IDENTITY_TOKEN_FILE needs AWS_ROLE_ARN".to_owned();
            let role = self.setting(&["AWS_ROLE_ARN"], "role_arn");
            let role = role.ok_or(BucketError::Settings { what })?;
            let session = self.setting(&["AWS_ROLE_SESSION_NAME"], "role_session_name");
            // Keep the default session name of `object_store`, because IAM policies may match on
            // it.
            let session = session.or_else(|| Some("WebIdentitySession".to_owned()));
            return Ok(CredentialSource::WebIdentity { token_file, role, session });
        }
        let profile = self.profile();
        let unusable = |what| BucketError::Profile { name: profile.name.clone(), what };
        let settings = profile.read().map_err(|error| unusable(error.to_string()))?;
        let why = match RoleChain::of(self) {
            Ok(Some(chain)) => return Ok(CredentialSource::of(chain, profile)),
            Ok(None) => settings.why_no_keys(),
            Err(wrong_settings) => wrong_settings,
        };
        // A `default` profile that gives no keys may be meant for other tools, so only an
        // explicitly chosen profile is an error.
        if is_chosen {
            return Err(unusable(why));
        }
        let source = self.container_source().or_else(|| self.metadata_source());
        source.map(CredentialSource::Machine).ok_or_else(|| BucketError::NoKeys {
            what: format!("AWS_EC2_METADATA_DISABLED is set, and for the profile 'default', {why}"),
        })
    }

    fn container_source(&self) -> Option<MachineSource> {
        if self.variables.contains_key("AWS_CONTAINER_CREDENTIALS_RELATIVE_URI") {
            return Some(MachineSource::ContainerAgent);
        }
        let uri = self.first(&["AWS_CONTAINER_CREDENTIALS_FULL_URI"])?;
        let has_token_file = self.variables.contains_key("AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE");
        Some(if has_token_file {
            MachineSource::ContainerAgent
        } else {
            MachineSource::Container(uri)
        })
    }

    fn metadata_source(&self) -> Option<MachineSource> {
        (!self.is_true("AWS_EC2_METADATA_DISABLED")).then_some(MachineSource::MetadataService)
    }

    fn chosen_profile(&self) -> Option<String> {
        self.first(&["AWS_PROFILE", "AWS_DEFAULT_PROFILE"])
    }

    fn profile(&self) -> Profile {
        let files = [
            (ProfileFile::Credentials, "AWS_SHARED_CREDENTIALS_FILE", "~/.aws/credentials"),
            (ProfileFile::Config, "AWS_CONFIG_FILE", "~/.aws/config"),
        ];
        let files = files.into_iter().filter_map(|(kind, variable, default)| {
            let path = self.variables.get(variable).map_or(default, String::as_str);
            Some((kind, self.expand_home(path)?))
        });
        let name = self.chosen_profile().unwrap_or_else(|| "default".to_owned());
        Profile { name, files: files.collect(), sso_cache: self.expand_home("~/.aws/sso/cache") }
    }

    fn expand_home(&self, path: &str) -> Option<PathBuf> {
        match path.strip_prefix("~/") {
            Some(below) => Some(Path::new(self.variables.get("HOME")?).join(below)),
            None => Some(path.into()),
        }
    }

    /// The first of `variables` that is set, or else the profile's setting `in_profile`.
    ///
    /// An unreadable profile counts as absent here; [`Self::builder`] reports it if the keys depend
    /// on it.
    fn setting(&self, variables: &[&str], in_profile: &str) -> Option<String> {
        self.first(variables).or_else(|| self.profile().read().ok()?.get(in_profile))
    }

    /// The value of the first of `variables` that is set.
    fn first(&self, variables: &[&str]) -> Option<String> {
        variables.iter().find_map(|&name| self.variables.get(name).cloned())
    }

    fn is_true(&self, variable: &str) -> bool {
        self.variables.get(variable).is_some_and(|value| value.eq_ignore_ascii_case("true"))
    }
}

#[cfg(test)]
mod tests;
