//! [`Identities`]: verifies credentials, and keeps the policy file, the
//! stored tokens and the issuers' keys current.
//!
//! A credential is verified once and then cached, so a request costs only lookups in a hash table.
//! It is checked when a request begins: one that expires or is revoked during a call does not end
//! the call. Times are in Unix seconds.

mod calls;
mod distrust;
mod expiry;
mod names;
mod rotation;
mod routing;
pub(crate) mod seals;
mod sso;
#[cfg(test)]
mod tests;
pub(crate) mod tokens;

use std::{
    collections::HashMap,
    fmt,
    path::Path,
    sync::{
        Arc, Mutex,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use bbb_lifecycle::TaskGroup;
use bbb_oidc::{Issuer, LEEWAY_SECONDS, is_issuer};
use bbb_rows::AuditEvent;
use bbb_sync::lock;
use bbb_telemetry::Client;
use futures::future::join_all;
use object_store::{ObjectStore, memory::InMemory};
use quick_cache::sync::Cache;
use serde_json::Value;
use tokio::time::sleep;

use crate::{
    Error,
    access_store::AccessStore,
    audit::Audit,
    caller::Caller,
    entries::{TOKEN_PREFIX, TokenHash, now},
    identity::Identity,
    policy_file::{PolicyFile, Subject, Tokenless},
    rules::{AccessRules, PolicySource},
    sign_outs::SignOuts,
    token_headers,
    writers::DistrustedWriters,
};

/// How often the policy file is read. A change applies once two reads agree, so a half-written file
/// never does.
const POLICY_INTERVAL: Duration = Duration::from_secs(1);
/// How often the node checks whether an OIDC issuer's keys need a refresh.
const KEYS_INTERVAL: Duration = Duration::from_secs(5);
/// How much of an unknown issuer's URL an error quotes.
const MAX_QUOTED_URL_BYTES: usize = 200;

const MAX_CACHED_IDENTITIES: usize = 4096;
/// After this time an issuer's token is verified again, because the issuer may have withdrawn its
/// key.
const REVERIFY_AFTER_SECONDS: u64 = 60;

/// The identities of a cluster, as this node knows them.
pub struct Identities {
    pub(crate) settings: AccessRules,
    policy: Mutex<Arc<PolicyFile>>,
    /// Grows after each change of `policy`.
    policy_version: AtomicU64,
    /// Why the changed policy file failed to load. `None` if its latest version is in force.
    refusal: Mutex<Option<String>>,
    /// The stored tokens, signing keys and distrusted writers.
    access_store: Arc<AccessStore>,
    /// The OIDC issuers by URL. They and their keys outlive changes of the policy.
    issuers: Mutex<HashMap<String, Arc<Issuer>>>,
    /// Verified tokens, by header value.
    by_header: Cache<Box<[u8]>, CachedIdentity>,
    /// The identities of clients without a token.
    tokenless: Cache<Tokenless, CachedIdentity>,
    /// When each expired named token was last presented to this node. Has only stored tokens.
    presented_expired: Mutex<HashMap<TokenHash, u64>>,
    audit: Audit,
}

#[derive(Clone)]
struct CachedIdentity {
    identity: Arc<Identity>,
    /// The entry is stale once [`Identities::version`] differs from this.
    version: u64,
    /// When the credential must be verified again.
    until: u64,
}

impl Identities {
    /// Reads the policy file of `settings`, if any, and the entries in `store`, and keeps both
    /// current in `tasks`. If `store` is a bucket, `disk` keeps copies of the entries whose loss
    /// matters.
    ///
    /// # Errors
    /// If the file is wrong or either cannot be read.
    pub async fn start(
        settings: AccessRules,
        store: Arc<dyn ObjectStore>,
        disk: Option<Arc<dyn ObjectStore>>,
        audit: Audit,
        tasks: &TaskGroup,
    ) -> Result<Arc<Self>, Error> {
        let (policy, file) = match &settings.policy {
            Some(path) => {
                let bytes = read(path).await;
                let policy = parse(path, &bytes).map_err(Error::Invalid)?;
                (policy.with_flags(&settings), Some((path.clone(), bytes)))
            }
            None => (PolicyFile::built_in(&settings), None),
        };
        let identities = Self::new(settings, policy, AccessStore::open(store, disk).await?, audit);
        let this = Arc::clone(&identities);
        let stop = tasks.stop();
        tasks.spawn("identities", async move {
            let follow_file = async {
                if let Some((path, bytes)) = file {
                    let reloading = this.reload_policy_on_change(&path, bytes);
                    tokio::join!(reloading, this.refresh_issuer_keys());
                }
            };
            let all = async {
                tokio::join!(
                    follow_file,
                    this.access_store.run(),
                    this.access_store.delete_expired_periodically()
                )
            };
            stop.until_requested(all).await;
        });
        Ok(identities)
    }

    /// The identities of the flags alone, without any stored entry.
    pub(crate) fn of_flags(settings: AccessRules) -> Arc<Self> {
        let policy = PolicyFile::built_in(&settings);
        let access_store = AccessStore::new(Arc::new(InMemory::new()), None);
        Self::new(settings, policy, access_store, Audit::default())
    }

    fn new(
        settings: AccessRules,
        policy: PolicyFile,
        access_store: AccessStore,
        audit: Audit,
    ) -> Arc<Self> {
        Arc::new(Self {
            settings,
            policy: Mutex::new(Arc::new(policy)),
            policy_version: AtomicU64::new(0),
            refusal: Mutex::default(),
            access_store: Arc::new(access_store),
            issuers: Mutex::default(),
            by_header: Cache::new(MAX_CACHED_IDENTITIES),
            tokenless: Cache::new(MAX_CACHED_IDENTITIES),
            presented_expired: Mutex::default(),
            audit,
        })
    }

    /// Where the rules come from.
    pub fn source(&self) -> PolicySource {
        self.settings.source()
    }

    /// The distrusted writers, which stay current.
    pub fn writers(&self) -> DistrustedWriters {
        DistrustedWriters(Arc::clone(&self.access_store))
    }

    pub(crate) fn sign_outs(&self) -> SignOuts<'_> {
        SignOuts(&self.access_store)
    }

    /// A number that is equal on nodes whose policy files in force have the same content. It is 0
    /// without a file.
    pub fn policy_fingerprint(&self) -> u64 {
        self.policy().fingerprint
    }

    /// Whether a rule grants the right `work`, which external workers need.
    pub fn admits_workers(&self) -> bool {
        self.policy().admits_workers()
    }

    /// Grows after each change of the policy.
    pub fn policy_version(&self) -> u64 {
        self.policy_version.load(Ordering::Acquire)
    }

    /// Describes a restrictive rule that has no effect, because an earlier rule matches first and
    /// allows more.
    pub fn shadowed_restriction(&self) -> Option<String> {
        self.policy().shadowed_restriction()
    }

    /// What is wrong with the policy file, while an earlier version stays in force.
    pub fn policy_refusal(&self) -> Option<String> {
        lock(&self.refusal).clone()
    }

    /// Whether the value of a header claims to be a token of the cluster or of one of its issuers.
    /// It may be invalid.
    pub(crate) fn recognises(&self, header: &[u8]) -> bool {
        if self.source() == PolicySource::Flags {
            return false;
        }
        if self.by_header.get(header).is_some_and(|it| it.version == self.version()) {
            return true;
        }
        let Some(token) = token_headers::token(header) else { return false };
        token.starts_with(TOKEN_PREFIX)
            || bbb_oidc::unverified_claims(&token)
                .is_some_and(|it| self.policy().is_for_cluster(&it))
    }

    /// Grows after each change of the policy or of the stored entries.
    fn version(&self) -> u64 {
        self.access_store.version() + self.policy_version.load(Ordering::Acquire)
    }

    /// Identifies the caller by the token in `header`.
    pub(crate) async fn identify(&self, header: &[u8]) -> Result<Arc<Identity>, Error> {
        // Read the version first, so that a concurrent change invalidates the new cache entry.
        let version = self.version();
        let is_current = |it: &CachedIdentity| it.version == version && now() < it.until;
        if let Some(cached) = self.by_header.get(header).filter(is_current) {
            return Ok(cached.identity);
        }
        let (identity, until) = Box::pin(self.verify(header)).await?;
        let identity = Arc::new(identity);
        self.by_header.insert(
            header.into(),
            CachedIdentity { identity: Arc::clone(&identity), version, until },
        );
        Ok(identity)
    }

    /// Refuses a revoked certificate, whatever else its client shows.
    pub(crate) fn check_certificate(&self, client: &Client) -> Result<(), Error> {
        match &client.certificate_fingerprint {
            Some(fingerprint) if self.policy().revoked_certificates.contains(fingerprint) => {
                Err(Error::invalid("the client certificate is revoked"))
            }
            _ => Ok(()),
        }
    }

    pub(crate) fn identify_tokenless(&self, client: Tokenless) -> Result<Arc<Identity>, Error> {
        let version = self.version();
        if let Some(cached) = self.tokenless.get(&client).filter(|it| it.version == version) {
            return Ok(cached.identity);
        }
        let identity = Arc::new(self.policy().identify(Subject::Tokenless(&client))?);
        let cached = CachedIdentity { identity: Arc::clone(&identity), version, until: u64::MAX };
        self.tokenless.insert(client, cached);
        Ok(identity)
    }

    /// Verifies the token in `header`. Returns its identity, and until when that may be cached.
    async fn verify(&self, header: &[u8]) -> Result<(Identity, u64), Error> {
        let malformed = || {
            Error::invalid("the credential is neither a token of this cluster nor one of an issuer")
        };
        let token = token_headers::token(header).ok_or_else(malformed)?;
        if let Some(sealed) = token.strip_prefix(calls::CALL_TOKEN_PREFIX) {
            return self.identify_call(sealed).await;
        }
        if token.starts_with(TOKEN_PREFIX) {
            let hash = TokenHash::of(&token);
            return self.identify_token(hash).await.inspect_err(|_| self.note_if_expired(hash));
        }
        let claimed = bbb_oidc::unverified_claims(&token).ok_or_else(malformed)?;
        let url = claimed.get("iss").and_then(Value::as_str).unwrap_or_default();
        let policy = self.policy();
        let shown = &url[..url.floor_char_boundary(MAX_QUOTED_URL_BYTES)];
        let mut refusal =
            Error::Invalid(format!("the token's issuer {shown:?} is not in the policy"));
        for (name, settings) in policy.issuers.iter().filter(|(_, it)| is_issuer(&it.url, url)) {
            match self.issuer(&settings.url).verify(&token, &settings.audience).await {
                Ok(claims) => {
                    let expires = claims.get("exp").and_then(Value::as_u64).unwrap_or(0);
                    let until =
                        expires.saturating_add(LEEWAY_SECONDS).min(now() + REVERIFY_AFTER_SECONDS);
                    return Ok((policy.identify(Subject::Claims(name, &claims))?, until));
                }
                Err(error) => refusal = error,
            }
        }
        Err(refusal)
    }

    pub(crate) fn policy(&self) -> Arc<PolicyFile> {
        Arc::clone(&lock(&self.policy))
    }

    /// `url` must come from the policy file, never from a token, because the node sends requests to
    /// it.
    fn issuer(&self, url: &str) -> Arc<Issuer> {
        Arc::clone(
            lock(&self.issuers).entry(url.to_owned()).or_insert_with(|| Arc::new(Issuer::new(url))),
        )
    }

    /// Reads keys before a token needs them, so that they are known when the issuer goes down.
    async fn refresh_issuer_keys(&self) {
        loop {
            let issuers: Vec<_> =
                self.policy().issuers.values().map(|it| self.issuer(&it.url)).collect();
            join_all(issuers.iter().map(|issuer| issuer.refresh())).await;
            sleep(KEYS_INTERVAL).await;
        }
    }

    async fn reload_policy_on_change(&self, path: &Path, mut handled: FileBytes) {
        self.audit.record(&Caller::ANONYMOUS, AuditEvent::PolicyLoaded, &checksum(&handled)).await;
        let mut previous = handled.clone();
        loop {
            sleep(POLICY_INTERVAL).await;
            let bytes = read(path).await;
            let is_stable = std::mem::replace(&mut previous, bytes.clone()) == bytes;
            if !is_stable || bytes == handled {
                continue;
            }
            let (event, detail) = match parse(path, &bytes) {
                Ok(policy) => {
                    *lock(&self.policy) = Arc::new(policy.with_flags(&self.settings));
                    self.policy_version.fetch_add(1, Ordering::Release);
                    tracing::info!(path = %path.display(), "Loaded the changed policy file");
                    (AuditEvent::PolicyLoaded, checksum(&bytes))
                }
                Err(error) => {
                    tracing::warn!(
                        id = "policy_refused",
                        error,
                        "Refused the changed policy file; keeping the last one. Correct the file before the node restarts"
                    );
                    (AuditEvent::PolicyRefused, error)
                }
            };
            *lock(&self.refusal) = (event == AuditEvent::PolicyRefused).then(|| detail.clone());
            self.audit.record(&Caller::ANONYMOUS, event, &detail).await;
            handled = bytes;
        }
    }
}

impl fmt::Debug for Identities {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Identities").finish_non_exhaustive()
    }
}

/// The content of the policy file, or why it cannot be read.
type FileBytes = Result<Vec<u8>, String>;

async fn read(path: &Path) -> FileBytes {
    tokio::fs::read(path).await.map_err(|error| format!("cannot read {}: {error}", path.display()))
}

/// Logs the warnings of a file that is accepted.
fn parse(path: &Path, bytes: &FileBytes) -> Result<PolicyFile, String> {
    let path = path.display();
    let policy = PolicyFile::parse(bytes.as_ref()?).map_err(|error| format!("{path}, {error}"))?;
    for warning in policy.warnings() {
        let problem = format!("{path}, {warning}");
        tracing::warn!(
            id = "policy_mistake",
            problem,
            fix = warning.fix,
            "The policy file has a probable mistake"
        );
    }
    Ok(policy)
}

/// Names a version of the file as `sha256sum` does.
fn checksum(bytes: &FileBytes) -> String {
    use sha2::Digest as _;
    format!(
        "sha256 {}",
        const_hex::encode(sha2::Sha256::digest(bytes.as_deref().unwrap_or_default()))
    )
}
