//! Mirror fallback: chooses the servers and credentials for an image reference, and tries the
//! mirrors first, then the registry. A mirror that was recently unavailable is tried last.

use std::{
    collections::HashMap,
    sync::{Arc, Mutex},
    time::Duration,
};

use bbb_assets::OriginClient;
use bbb_sync::lock;
use quick_cache::unsync::Cache;
use tokio::time::Instant;
use url::Url;

use crate::{
    DockerAuths, DockerConfig, Mirror, PullCredentials, Reference, Settings,
    credential_helper::CredentialHelpers,
    failure::RegistryError,
    reference::RegistryHost,
    repository::{CredentialsSource, Repository, RepositoryEndpoint},
};

/// How many repositories keep their tokens.
const MAX_SESSIONS: usize = 256;

/// For this long after a mirror was unavailable, the registry is tried before it.
const MIRROR_DEMOTED_FOR: Duration = Duration::from_secs(60);

/// The client for all registries and mirrors.
pub(crate) struct RegistryClient {
    origins: OriginClient,
    config: Option<DockerConfig>,
    helpers: Arc<CredentialHelpers>,
    mirrors: Vec<Mirror>,
    sessions: Mutex<Cache<RepositoryEndpoint, Arc<Repository>>>,
    /// When each mirror last failed to answer.
    mirror_outages: Mutex<HashMap<String, Instant>>,
}

/// The mirrors and the registry that may serve one repository.
pub(crate) struct Servers {
    mirrors: Vec<RepositoryEndpoint>,
    registry: RepositoryEndpoint,
}

impl Servers {
    /// The credentials for the registry.
    pub(crate) fn credentials(&self) -> &CredentialsSource {
        &self.registry.credentials
    }
}

impl RegistryClient {
    pub(crate) fn new(origins: OriginClient, settings: &Settings) -> Self {
        Self {
            origins: origins.allowing(settings.named_servers()),
            config: settings.config.clone(),
            helpers: Arc::new(CredentialHelpers::new(settings)),
            mirrors: settings.mirrors.clone(),
            sessions: Mutex::new(Cache::new(MAX_SESSIONS)),
            mirror_outages: Mutex::default(),
        }
    }

    /// The servers for `reference`. The client's `credentials` are for the registry, so no mirror
    /// gets them.
    pub(crate) async fn servers(
        &self,
        reference: &Reference,
        credentials: Option<&PullCredentials>,
    ) -> Servers {
        let auths = match &self.config {
            Some(config) => config.auths().await,
            None => Arc::new(DockerAuths::default()),
        };
        let host = reference.registry();
        let name = reference.repository();
        let mut mirrors = Vec::new();
        for mirror in self.mirrors.iter().filter(|mirror| mirror.of == *host) {
            let name_there = mirror.repository(name);
            mirrors.push(RepositoryEndpoint {
                server: format!("the mirror {}", mirror.host),
                url: repository_url(&mirror.api, name),
                credentials: self.operator_credentials(&auths, &mirror.host, &name_there).await,
                name: name_there,
                is_mirror: true,
            });
        }
        let registry = RepositoryEndpoint {
            server: host.to_string(),
            url: repository_url(host.api(), name),
            name: name.to_owned(),
            credentials: match credentials {
                Some(credentials) => CredentialsSource::Client(credentials.clone()),
                None => self.operator_credentials(&auths, host, name).await,
            },
            is_mirror: false,
        };
        Servers { mirrors, registry }
    }

    /// As in Docker, a helper comes before the registry's login in the file, which may be an old
    /// one. That login still works if the helper gives none, as when it is not installed.
    async fn operator_credentials(
        &self,
        auths: &DockerAuths,
        host: &RegistryHost,
        repository: &str,
    ) -> CredentialsSource {
        let login = auths.find(host, repository);
        // Docker never writes a login for only some repositories, so that is the operator's choice.
        let is_for_repository = login.is_some_and(|login| !login.prefix.is_empty());
        let answer = match auths.helper(host).filter(|_| !is_for_repository) {
            Some(query) => self.helpers.get(query).await,
            None => CredentialsSource::Anonymous,
        };
        match (answer, login) {
            (answer @ CredentialsSource::Operator(_), _) | (answer, None) => answer,
            (_, Some(login)) => CredentialsSource::Operator(login.credentials.clone()),
        }
    }

    /// Runs `request` against each of `servers` until one succeeds or the failure is final.
    pub(crate) async fn try_servers<T, F: Future<Output = Result<T, RegistryError>>>(
        &self,
        servers: &Servers,
        request: impl Fn(Arc<Repository>) -> F,
    ) -> Result<T, RegistryError> {
        let (demoted, preferred): (Vec<_>, Vec<_>) =
            servers.mirrors.iter().partition(|mirror| self.is_demoted(mirror));
        let mut mirror_failures = Vec::new();
        if let Some(response) = self.try_mirrors(&preferred, &request, &mut mirror_failures).await?
        {
            return Ok(response);
        }
        let registry_failure = match request(self.repository(&servers.registry)).await {
            Err(failure) if !is_final(&failure) => failure,
            outcome => return outcome,
        };
        match self.try_mirrors(&demoted, &request, &mut mirror_failures).await? {
            Some(response) => Ok(response),
            None => Err(mirror_failures.iter().fold(registry_failure, RegistryError::with_mirror)),
        }
    }

    /// Returns `None` if all `mirrors` fail, and adds the reasons to `failures`.
    async fn try_mirrors<T, F: Future<Output = Result<T, RegistryError>>>(
        &self,
        mirrors: &[&RepositoryEndpoint],
        request: &impl Fn(Arc<Repository>) -> F,
        failures: &mut Vec<RegistryError>,
    ) -> Result<Option<T>, RegistryError> {
        for mirror in mirrors {
            let failure = match request(self.repository(mirror)).await {
                Err(failure) if !is_final(&failure) => failure,
                outcome => return outcome.map(Some),
            };
            if matches!(failure, RegistryError::Unavailable(..)) && !self.is_demoted(mirror) {
                tracing::warn!(
                    id = "mirror_unavailable", %failure,
                    "Registry mirror is unavailable; preferring the registry for a minute. Check the mirror"
                );
                lock(&self.mirror_outages).insert(mirror.server.clone(), Instant::now());
            } else {
                tracing::debug!(%failure, "Registry mirror failed");
            }
            failures.push(failure);
        }
        Ok(None)
    }

    fn is_demoted(&self, mirror: &RepositoryEndpoint) -> bool {
        let outages = lock(&self.mirror_outages);
        outages.get(&mirror.server).is_some_and(|since| since.elapsed() < MIRROR_DEMOTED_FOR)
    }

    fn repository(&self, endpoint: &RepositoryEndpoint) -> Arc<Repository> {
        let mut sessions = lock(&self.sessions);
        if let Some(repository) = sessions.get(endpoint) {
            return Arc::clone(repository);
        }
        let repository = Arc::new(Repository::new(self.origins.clone(), endpoint.clone()));
        sessions.insert(endpoint.clone(), Arc::clone(&repository));
        repository
    }
}

/// Whether another server would make no difference.
fn is_final(failure: &RegistryError) -> bool {
    matches!(failure, RegistryError::Unusable(_) | RegistryError::Storage(_))
}

fn repository_url(api: &Url, repository: &str) -> Url {
    let mut url = api.clone();
    url.set_path(&format!("{}/{repository}", api.path()));
    url
}
