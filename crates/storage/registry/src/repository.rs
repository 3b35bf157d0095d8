//! Requests to one repository on one server, by the OCI distribution API, with Basic or Bearer
//! authentication.

use std::{
    sync::{Arc, Mutex},
    time::Duration,
};

use base64::{Engine as _, engine::general_purpose::STANDARD};
use bbb_assets::{Document, OriginClient, PartialDownload, Rejection, Transfer, TransferError};
use bbb_digest::Digest;
use bbb_disk::{Disk, ScratchBlob};
use bbb_sync::lock;
use http::{HeaderValue, Method, StatusCode, header};
use serde_json::Value;
use tokio::time::Instant;
use url::{Position, Url};

use crate::{
    Challenge, PullCredentials, Version,
    failure::RegistryError,
    manifest::{MANIFEST_TYPES, MAX_DOCUMENT_BYTES},
    reference::is_loopback,
};

/// The timeout for reading a manifest, configuration or token, including retries.
const DOCUMENT_TIMEOUT: Duration = Duration::from_secs(30);

/// How long after its start a layer's transfer may still be retried. An attempt that makes progress
/// may run past this time.
const LAYER_RETRIED_FOR: Duration = Duration::from_secs(60 * 60);

const MAX_TOKEN_BYTES: u64 = 64 << 10;

/// The lifetime of a token that states none (Docker's token specification), and the cap on a stated
/// lifetime.
const DEFAULT_TOKEN_LIFETIME: Duration = Duration::from_secs(60);
const MAX_TOKEN_LIFETIME: Duration = Duration::from_secs(60 * 60);

/// A repository's location on one server, and the credentials to use there.
#[derive(Clone, PartialEq, Eq, Hash)]
pub(crate) struct RepositoryEndpoint {
    /// The server, as errors name it.
    pub(crate) server: String,
    /// The URL that `manifests/` and `blobs/` lie in.
    pub(crate) url: Url,
    /// The repository's name on this server.
    pub(crate) name: String,
    pub(crate) credentials: CredentialsSource,
    pub(crate) is_mirror: bool,
}

/// Credentials, and who supplied them.
#[derive(Clone, PartialEq, Eq, Hash)]
pub(crate) enum CredentialsSource {
    Anonymous,
    /// Anonymous, because the operator's credential helper has failed with this error.
    FailedHelper(String),
    Operator(PullCredentials),
    Client(PullCredentials),
}

/// A client for one repository, which caches its authorization between requests.
pub(crate) struct Repository {
    origins: OriginClient,
    pub(crate) endpoint: RepositoryEndpoint,
    session: Mutex<Session>,
    /// Held while a token is fetched, so that concurrent requests share it.
    auth_lock: tokio::sync::Mutex<()>,
}

#[derive(Clone, Default)]
struct Session {
    /// The `Authorization` header, and when it expires.
    authorization: Option<(HeaderValue, Instant)>,
    /// Whether a registry on loopback has turned out to speak TLS.
    needs_tls: bool,
}

impl Repository {
    pub(crate) fn new(origins: OriginClient, endpoint: RepositoryEndpoint) -> Self {
        Self { origins, endpoint, session: Mutex::default(), auth_lock: Default::default() }
    }

    /// Sends a GET or HEAD for a manifest or index.
    pub(crate) async fn manifest(
        &self,
        method: Method,
        version: &Version,
    ) -> Result<Document, RegistryError> {
        let what = match version {
            Version::Tag(tag) => format!("the tag {tag}"),
            Version::Digest(_) => format!("the manifest {version}"),
        };
        self.read(method, &format!("manifests/{version}"), MANIFEST_TYPES, &what).await
    }

    /// Reads an image's configuration. The caller checks its digest.
    pub(crate) async fn configuration(&self, digest: Digest) -> Result<Document, RegistryError> {
        let name = oci_digest(digest);
        let what = format!("the configuration {name}");
        self.read(Method::GET, &format!("blobs/{name}"), "*/*", &what).await
    }

    /// Downloads and verifies a layer. Resumes from `partial`, and leaves the received bytes there
    /// after a failure.
    pub(crate) async fn layer(
        &self,
        disk: &Arc<Disk>,
        digest: Digest,
        partial: &tokio::sync::Mutex<PartialDownload>,
        on_progress: &(dyn Fn(u64) + Sync),
    ) -> Result<ScratchBlob, RegistryError> {
        let name = oci_digest(digest);
        let what = format!("the layer {name} of {} bytes", digest.size_bytes());
        let path = format!("blobs/{name}");
        let send = |url, authorization| async move {
            let transfer = self.transfer(&url, authorization, LAYER_RETRIED_FOR);
            transfer.download(disk, digest, &mut *partial.lock().await, on_progress).await
        };
        loop {
            let before = partial.lock().await.size_bytes();
            match self.request(&path, &what, &send).await {
                // The download made progress before the denial, so its token has expired. Retry
                // with a new one.
                Err(RegistryError::Denied(_)) if partial.lock().await.size_bytes() > before => {}
                outcome => return outcome,
            }
        }
    }

    async fn read(
        &self,
        method: Method,
        path: &str,
        accept: &'static str,
        what: &str,
    ) -> Result<Document, RegistryError> {
        let method = &method;
        self.request(path, what, |url, authorization| async move {
            let transfer = self.transfer(&url, authorization, DOCUMENT_TIMEOUT);
            transfer.read(method.clone(), accept, MAX_DOCUMENT_BYTES).await
        })
        .await
    }

    /// Calls `send` with the URL of `path` and the `Authorization` header. Repeats that once after
    /// a challenge, and once if the server wants TLS.
    async fn request<T, F: Future<Output = Result<T, TransferError>>>(
        &self,
        path: &str,
        what: &str,
        send: impl Fn(Url, Option<HeaderValue>) -> F,
    ) -> Result<T, RegistryError> {
        let mut new_authorization = None;
        loop {
            let session = lock(&self.session).clone();
            let url = self.url(path, session.needs_tls);
            let authorization = new_authorization.clone().or_else(|| session.authorization());
            let rejection = match send(url.clone(), authorization.clone()).await {
                Ok(answer) => return Ok(answer),
                // A redirect target must not obtain the credentials by sending its own challenge.
                Err(TransferError::Rejected(it)) if it.url.origin() == url.origin() => it,
                Err(error) => {
                    return Err(RegistryError::of_transfer(error, &self.endpoint.server, what));
                }
            };
            match rejection.status {
                StatusCode::UNAUTHORIZED if new_authorization.is_none() => {
                    new_authorization = Some(self.authenticate(&rejection, authorization).await?);
                }
                StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN => {
                    return Err(self.denied(rejection.status));
                }
                // This is how Go and nginx answer plain HTTP on a TLS port.
                StatusCode::BAD_REQUEST
                    if authorization.is_none() && self.may_upgrade_to_tls(&url) =>
                {
                    lock(&self.session).needs_tls = true;
                }
                _ => {
                    let error = TransferError::Rejected(rejection);
                    return Err(RegistryError::of_transfer(error, &self.endpoint.server, what));
                }
            }
        }
    }

    /// Whether plain HTTP was only a guess, as for a registry on loopback. A mirror's scheme is
    /// configured.
    fn may_upgrade_to_tls(&self, url: &Url) -> bool {
        url.scheme() == "http" && is_loopback(url) && !self.endpoint.is_mirror
    }

    /// Answers the challenge in `rejection`, and returns the new `Authorization` header. `rejected`
    /// is the header that was refused; if another request has replaced it meanwhile, that
    /// replacement is used.
    async fn authenticate(
        &self,
        rejection: &Rejection,
        rejected: Option<HeaderValue>,
    ) -> Result<HeaderValue, RegistryError> {
        let _guard = self.auth_lock.lock().await;
        let current = lock(&self.session).authorization();
        if let Some(newer) = current.filter(|current| Some(current) != rejected.as_ref()) {
            return Ok(newer);
        }
        let values = rejection.headers.get_all(header::WWW_AUTHENTICATE);
        let challenge = Challenge::parse(values.iter().filter_map(|value| value.to_str().ok()));
        let (authorization, lifetime) = match challenge {
            Some(Challenge::Basic) => {
                (self.basic().ok_or_else(|| self.denied(rejection.status))?, MAX_TOKEN_LIFETIME)
            }
            Some(Challenge::Bearer { realm, service, scope }) => {
                self.token(&self.token_url(&rejection.url, &realm, service, scope)?).await?
            }
            None => {
                return Err(RegistryError::Denied(format!(
                    "{} answers {}, and offers neither Basic nor Bearer authentication",
                    self.endpoint.server, rejection.status
                )));
            }
        };
        lock(&self.session).authorization =
            Some((authorization.clone(), Instant::now() + lifetime));
        Ok(authorization)
    }

    fn token_url(
        &self,
        registry: &Url,
        realm: &str,
        service: Option<String>,
        scope: Option<String>,
    ) -> Result<Url, RegistryError> {
        let server = &self.endpoint.server;
        let url = registry.join(realm).ok().filter(|url| matches!(url.scheme(), "http" | "https"));
        let mut url = url.ok_or_else(|| {
            RegistryError::Faulty(format!("{server} names a token server that is not an HTTP URL"))
        })?;
        if registry.scheme() == "https" && url.scheme() == "http" {
            return Err(RegistryError::Faulty(format!(
                "{server} names a token server without TLS"
            )));
        }
        let scope = scope.unwrap_or_else(|| format!("repository:{}:pull", self.endpoint.name));
        url.query_pairs_mut()
            .extend_pairs(service.map(|service| ("service", service)))
            .extend_pairs(scope.split(' ').map(|scope| ("scope", scope)));
        Ok(url)
    }

    /// Returns the header with a new token, and how long to use it.
    async fn token(&self, url: &Url) -> Result<(HeaderValue, Duration), RegistryError> {
        let server = &url[Position::BeforeHost..Position::AfterPort];
        let transfer = self.transfer(url, self.basic(), DOCUMENT_TIMEOUT);
        let document = match transfer.read(Method::GET, "application/json", MAX_TOKEN_BYTES).await {
            Ok(document) => document,
            // The 404 of a token server does not say that the image is absent.
            Err(TransferError::Rejected(it))
                if matches!(it.status.as_u16(), 401 | 403 | 404 | 410) =>
            {
                return Err(self.denied(it.status));
            }
            Err(error) => {
                let what = format!("a token for {}", self.endpoint.server);
                return Err(RegistryError::of_transfer(error, server, &what));
            }
        };
        // The parser's error is dropped, because it could quote the token.
        let json: Value = serde_json::from_slice(&document.body).unwrap_or_default();
        let field = |name| json.get(name)?.as_str().filter(|token| !token.is_empty());
        let token = field("token").or(field("access_token"));
        let header = token.and_then(|token| secret_header(&format!("Bearer {token}")));
        let header = header.ok_or_else(|| {
            RegistryError::Faulty(format!("the token server {server} answers without a token"))
        })?;
        let lifetime = json.get("expires_in").and_then(Value::as_u64).map(Duration::from_secs);
        // Expire the token early, so that it is still valid when a request reaches the registry.
        Ok((header, lifetime.unwrap_or(DEFAULT_TOKEN_LIFETIME).min(MAX_TOKEN_LIFETIME) * 9 / 10))
    }

    fn basic(&self) -> Option<HeaderValue> {
        let (CredentialsSource::Operator(credentials) | CredentialsSource::Client(credentials)) =
            &self.endpoint.credentials
        else {
            return None;
        };
        let pair = STANDARD.encode(format!("{}:{}", credentials.username, credentials.password));
        secret_header(&format!("Basic {pair}"))
    }

    /// The error for refused access. It names both causes, because many registries answer alike for
    /// a private repository and for one that does not exist.
    fn denied(&self, status: StatusCode) -> RegistryError {
        let cause = match &self.endpoint.credentials {
            CredentialsSource::FailedHelper(error) => &format!("it needs a login, but {error}"),
            CredentialsSource::Anonymous if self.endpoint.is_mirror => {
                "it needs a login from --registry_config"
            }
            CredentialsSource::Anonymous => {
                "it needs a login, from container-registry-username and \
                 container-registry-password or from --registry_config"
            }
            CredentialsSource::Operator(_) => "the login from --registry_config is refused",
            CredentialsSource::Client(_) => {
                "the login from container-registry-username and container-registry-password is refused"
            }
        };
        let server = &self.endpoint.server;
        RegistryError::Denied(format!(
            "{server} answers {status}: {cause}, or the repository does not exist"
        ))
    }

    fn url(&self, path: &str, needs_tls: bool) -> Url {
        let mut url = self.endpoint.url.clone();
        url.set_path(&format!("{}/{path}", self.endpoint.url.path()));
        if needs_tls {
            // The change from http to https cannot fail.
            let _ = url.set_scheme("https");
        }
        url
    }

    fn transfer<'a>(
        &'a self,
        url: &'a Url,
        authorization: Option<HeaderValue>,
        within: Duration,
    ) -> Transfer<'a> {
        Transfer { origins: &self.origins, url, authorization, deadline: Instant::now() + within }
    }
}

impl Session {
    fn authorization(&self) -> Option<HeaderValue> {
        let (header, expires) = self.authorization.as_ref()?;
        (Instant::now() < *expires).then(|| header.clone())
    }
}

/// A SHA-256 digest as registries write it.
pub fn oci_digest(digest: Digest) -> String {
    format!("sha256:{}", digest.hex().as_str())
}

fn secret_header(text: &str) -> Option<HeaderValue> {
    let mut value = HeaderValue::from_str(text).ok()?;
    value.set_sensitive(true);
    Some(value)
}
