//! Resolves an AWS profile to credentials, including role chaining by `source_profile`.
//!
//! A chain starts with source credentials (static, web identity, the machine's, SSO or a program),
//! and then assumes each role with the credentials of the step before. The rules are those of
//! "Assume role credential provider" in the reference of the AWS SDKs.

use bbb_dyn_async::dyn_async;
use object_store::aws::AwsCredential;

use super::{
    AwsEnvironment, MachineSource,
    process::CredentialProcess,
    profile::{Profile, ProfileSettings},
    services::AwsServices,
    sso::SsoRole,
    sts::Role,
};
use crate::credentials::{CredentialsError, ExpiringCredentials, FetchCredentials, permanent};

/// How a profile gets its credentials.
pub(super) struct RoleChain {
    pub(super) first: SourceCredentials,
    /// In the order in which they are assumed.
    pub(super) roles: Vec<Role>,
}

/// The source at the start of a chain.
pub(super) enum SourceCredentials {
    Static(AwsCredential),
    WebIdentity {
        token_file: String,
        role: Role,
    },
    /// A role with a `credential_source`.
    Machine {
        source: MachineSource,
        role: Role,
    },
    Sso(SsoRole),
    Process(CredentialProcess),
}

impl RoleChain {
    /// Reads the profile's files. `None` if the profile names no source of credentials. An error
    /// says what is wrong with the settings.
    pub(super) fn of(environment: &AwsEnvironment) -> Result<Option<Self>, String> {
        let mut profile = environment.profile();
        let mut visited = vec![profile.name.clone()];
        let mut roles = Vec::new();
        let settings = loop {
            let settings = profile.read().map_err(|error| error.to_string())?;
            let Some((arn, source)) = role_and_source(&settings, visited.len() > 1) else {
                break settings;
            };
            let role = Role::of(arn, &settings).checked();
            roles.insert(0, role.map_err(|problem| located(problem, &visited))?);
            // A profile that names itself assumes its role with its own credentials.
            if source == profile.name {
                break settings;
            }
            visit(&source, &mut visited)?;
            profile.name = source;
        };
        let first = SourceCredentials::of(environment, &profile, &settings);
        match first.map_err(|problem| located(problem, &visited))? {
            Some(first) => Ok(Some(Self { first, roles })),
            None if roles.is_empty() => Ok(None),
            None => Err(located(settings.why_no_keys(), &visited)),
        }
    }

    async fn fetch(
        self,
        environment: &AwsEnvironment,
        services: &AwsServices,
    ) -> Result<ExpiringCredentials, CredentialsError> {
        let mut keys = match self.first {
            SourceCredentials::Static(keys) => ExpiringCredentials::new(keys, None)?,
            SourceCredentials::WebIdentity { token_file, role } => {
                role.assume_with_web_identity(services, &token_file).await?
            }
            SourceCredentials::Machine { source, role } => {
                let provider = environment.machine_provider(&source, &services.region);
                let provider = provider.map_err(|error| permanent(error.to_string()))?;
                role.assume(services, &*provider.get_credential().await?).await?
            }
            SourceCredentials::Sso(role) => role.fetch(services).await?,
            SourceCredentials::Process(process) => process.run().await?,
        };
        for role in self.roles {
            keys = role.assume(services, &keys.keys).await?;
        }
        Ok(keys)
    }
}

/// Adds `source` to the `visited` profiles, and fails if it was among them already.
fn visit(source: &str, visited: &mut Vec<String>) -> Result<(), String> {
    let is_cycle = visited.iter().any(|name| name == source);
    visited.push(source.to_owned());
    if is_cycle {
        return Err(format!("source_profile forms a cycle: {}", visited.join(" -> ")));
    }
    Ok(())
}

/// Says that `problem` is in the last of the `visited` profiles, unless that is the user's own.
fn located(problem: String, visited: &[String]) -> String {
    match visited {
        [_, .., source] => format!("source_profile '{source}': {problem}"),
        _ => problem,
    }
}

/// The `role_arn` and `source_profile` to follow. A source profile's own credentials end the chain.
fn role_and_source(settings: &ProfileSettings, is_source: bool) -> Option<(String, String)> {
    if is_source && settings.keys().is_some() || settings.has("web_identity_token_file") {
        return None;
    }
    settings.get("role_arn").zip(settings.get("source_profile"))
}

/// The source that a `credential_source` names. An error says why it cannot be used.
fn named_source(environment: &AwsEnvironment, name: &str) -> Result<MachineSource, String> {
    let source = match name {
        "Ec2InstanceMetadata" => {
            environment.metadata_source().ok_or("AWS_EC2_METADATA_DISABLED is set")
        }
        "EcsContainer" => {
            environment.container_source().ok_or("no AWS_CONTAINER_CREDENTIALS_ variable is set")
        }
        "Environment" => Err("AWS_ACCESS_KEY_ID is not set, and would override the profile and \
             its role; put the keys into a source_profile"),
        _ => Err("must be Ec2InstanceMetadata, EcsContainer or Environment"),
    };
    source.map_err(|problem| format!("its credential_source is {name}, but {problem}"))
}

impl SourceCredentials {
    fn of(
        environment: &AwsEnvironment,
        profile: &Profile,
        settings: &ProfileSettings,
    ) -> Result<Option<Self>, String> {
        if let Some(keys) = settings.keys() {
            return Ok(Some(Self::Static(keys)));
        }
        if let Some(arn) = settings.get("role_arn") {
            if let Some(token_file) = settings.get("web_identity_token_file") {
                return Ok(Some(Self::WebIdentity { token_file, role: Role::of(arn, settings) }));
            }
            if !settings.has("source_profile") {
                // The credentials of the sources below would not be those of the role, so a role
                // without a source gives none.
                let Some(name) = settings.get("credential_source") else { return Ok(None) };
                let source = named_source(environment, &name)?;
                return Ok(Some(Self::Machine {
                    source,
                    role: Role::of(arn, settings).checked()?,
                }));
            }
        }
        if let Some(role) = SsoRole::of(profile, settings)? {
            return Ok(Some(Self::Sso(role)));
        }
        let command = settings.get("credential_process");
        command.map(|command| CredentialProcess::parse(&command).map(Self::Process)).transpose()
    }
}

/// Fetches the credentials of a profile. Each fetch reads the files again, so source credentials
/// can be rotated.
pub(super) struct RoleChainSource {
    pub(super) environment: AwsEnvironment,
    pub(super) services: AwsServices,
}

#[dyn_async]
impl FetchCredentials for RoleChainSource {
    async fn fetch(&self) -> Result<ExpiringCredentials, CredentialsError> {
        let name = self.environment.profile().name;
        let unusable = |what: &str| permanent(format!("'{name}' cannot be used: {what}"));
        // Blocks for small local files, once in the lifetime of the credentials.
        let chain = RoleChain::of(&self.environment).map_err(|what| unusable(&what))?;
        let chain = chain.ok_or_else(|| unusable("it no longer names a source of keys"))?;
        chain.fetch(&self.environment, &self.services).await
    }
}
