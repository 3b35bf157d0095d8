//! Caches the temporary credentials or tokens of any cloud, and renews them before they expire.
//!
//! A request shortly before the expiry starts a fetch in the background, and requests keep using
//! the old credentials meanwhile. `aws` has sources of its own, and `library` adapts those of
//! `object_store`.

pub(crate) mod library;

use std::{
    error::Error,
    fmt, io,
    sync::{Arc, Mutex},
    time::{Duration, SystemTime},
};

use async_trait::async_trait;
use bbb_bucket_errors::cause;
use bbb_dyn_async::dyn_async;
use bbb_lifecycle::TaskGroup;
use bbb_sync::{SharedCall, SingleFlight, lock, with_causes};
use chrono::DateTime;
use http::HeaderValue;
use object_store::{CredentialProvider, aws::AwsCredential};
use tokio::time::{self, Instant};

/// How long before their expiry credentials are renewed.
pub(crate) const RENEW_BEFORE: Duration = Duration::from_secs(5 * 60);

/// The least time between two fetches while the credentials are valid.
pub(crate) const MIN_RENEWAL_INTERVAL: Duration = Duration::from_secs(10);

/// How long the outcome of a fetch is reused while there are no valid credentials, so that a burst
/// of requests does not start one process or call each.
const MIN_FETCH_INTERVAL: Duration = Duration::from_secs(1);

/// Credentials with less time than this may have expired by the server's clock, so a request waits
/// up to [`LAST_MINUTE_WAIT`] for a renewal that is in flight.
const LAST_MINUTE: Duration = Duration::from_secs(60);
const LAST_MINUTE_WAIT: Duration = Duration::from_secs(1);

/// Why credentials could not be fetched. Its message has no secret.
pub(crate) type CredentialsError = Box<dyn Error + Send + Sync>;

/// A failure that lasts until the operator acts. `retry.rs` does not retry this kind of error.
pub(crate) fn permanent(message: impl Into<String>) -> CredentialsError {
    io::Error::new(io::ErrorKind::PermissionDenied, message.into()).into()
}

/// Why a request got no credentials, if it failed for that and so never reached the bucket.
pub(crate) fn credentials_failure(error: &object_store::Error) -> Option<String> {
    cause::<SharedError>(error).map(|error| with_causes(&*error.0))
}

/// Credentials and the time at which they expire.
pub(crate) struct ExpiringCredentials<C = AwsCredential> {
    pub(crate) keys: Arc<C>,
    /// `None` for credentials that do not expire.
    expires: Option<SystemTime>,
}

impl ExpiringCredentials {
    /// Fails for credentials that cannot be sent in headers, on which the signer would panic.
    pub(crate) fn new(
        keys: AwsCredential,
        expires: Option<SystemTime>,
    ) -> Result<Self, CredentialsError> {
        if keys.token.iter().chain([&keys.key_id]).any(|it| HeaderValue::from_str(it).is_err()) {
            return Err(permanent("the key id or the session token has a control character"));
        }
        Ok(Self { keys: Arc::new(keys), expires })
    }
}

impl<C> ExpiringCredentials<C> {
    /// Whether the credentials are still valid after `time`.
    pub(crate) fn are_valid_for(&self, time: Duration) -> bool {
        self.expires.is_none_or(|expires| SystemTime::now() + time < expires)
    }
}

impl<C> Clone for ExpiringCredentials<C> {
    fn clone(&self) -> Self {
        Self { keys: Arc::clone(&self.keys), expires: self.expires }
    }
}

/// Parses a time in RFC 3339. Early versions of the AWS CLI wrote `UTC` for `Z`.
pub(crate) fn parse_time(text: &str) -> Option<SystemTime> {
    DateTime::parse_from_rfc3339(&text.replace("UTC", "Z")).ok().map(SystemTime::from)
}

/// A source of temporary credentials.
#[dyn_async]
pub(crate) trait FetchCredentials<C = AwsCredential>: Send + Sync {
    /// Fetches new credentials, within a bounded time.
    async fn fetch(&self) -> Result<ExpiringCredentials<C>, CredentialsError>;
}

/// The credential provider for a source of temporary credentials.
pub(crate) struct RenewingProvider<C = AwsCredential> {
    cache: Arc<CredentialCache<C>>,
    in_flight: SingleFlight<(), FetchOutcome<C>>,
    /// Has at most one task. It is never shut down, because the last writes of a stopping node need
    /// credentials too.
    tasks: TaskGroup,
}

struct CredentialCache<C> {
    /// Names the source in errors and logs.
    name: &'static str,
    source: Box<dyn FetchCredentials<C>>,
    current: Mutex<Option<ExpiringCredentials<C>>>,
    /// When the last fetch ended, and how.
    last_fetch: Mutex<Option<(Instant, FetchOutcome<C>)>>,
}

type FetchOutcome<C> = Result<Arc<C>, SharedError>;

/// A [`CredentialsError`] for several requests. The types in its chain decide whether they are
/// retried.
#[derive(Clone, Debug)]
struct SharedError(Arc<dyn Error + Send + Sync>);

impl<C: Send + Sync + 'static> RenewingProvider<C> {
    pub(crate) fn new(name: &'static str, source: impl FetchCredentials<C> + 'static) -> Self {
        let cache = CredentialCache {
            name,
            source: Box::new(source),
            current: Mutex::default(),
            last_fetch: Mutex::default(),
        };
        Self {
            cache: Arc::new(cache),
            in_flight: SingleFlight::default(),
            tasks: TaskGroup::new("bucket credentials"),
        }
    }

    async fn keys(&self) -> FetchOutcome<C> {
        let Some(old) = self.cache.valid_keys() else {
            return match self.cache.outcome_within(MIN_FETCH_INTERVAL) {
                Some(outcome) => outcome,
                None => self.join_or_start_fetch().await,
            };
        };
        if old.are_valid_for(RENEW_BEFORE)
            || self.cache.outcome_within(MIN_RENEWAL_INTERVAL).is_some()
        {
            return Ok(old.keys);
        }
        let fetch = self.join_or_start_fetch();
        if old.are_valid_for(LAST_MINUTE) {
            return Ok(old.keys);
        }
        match time::timeout(LAST_MINUTE_WAIT, fetch.clone()).await {
            Ok(Ok(renewed)) => Ok(renewed),
            _ if old.are_valid_for(Duration::ZERO) => Ok(old.keys),
            _ => fetch.await,
        }
    }

    /// The fetch runs in a task of its own, so it finishes even if all requests that wait for it
    /// time out.
    fn join_or_start_fetch(&self) -> SharedCall<FetchOutcome<C>> {
        let (fetch, is_joined) = self.in_flight.join_or_start((), Arc::clone(&self.cache).fetch());
        if !is_joined {
            let fetch = fetch.clone();
            self.tasks.spawn("fetch", async move { _ = fetch.await });
        }
        fetch
    }
}

impl<C> CredentialCache<C> {
    async fn fetch(self: Arc<Self>) -> FetchOutcome<C> {
        let outcome = match self.source.fetch().await {
            Ok(fetched) => Ok(Arc::clone(&lock(&self.current).insert(fetched).keys)),
            Err(error) => Err(SharedError(error.into())),
        };
        *lock(&self.last_fetch) = Some((Instant::now(), outcome.clone()));
        // Without valid credentials, the requests report the error.
        if let Err(error) = &outcome
            && self.valid_keys().is_some()
        {
            tracing::warn!(
                id = "credentials_renewal_failed",
                source = self.name,
                error = with_causes(error),
                "Failed to renew the bucket's credentials; using the previous ones until they expire, in at most five minutes. Fix the cause in `error`"
            );
        }
        outcome
    }

    fn valid_keys(&self) -> Option<ExpiringCredentials<C>> {
        lock(&self.current).clone().filter(|keys| keys.are_valid_for(Duration::ZERO))
    }

    /// The outcome of the last fetch, if it ended less than `age` ago.
    fn outcome_within(&self, age: Duration) -> Option<FetchOutcome<C>> {
        let (at, outcome) = lock(&self.last_fetch).clone()?;
        (at.elapsed() < age).then_some(outcome)
    }
}

#[async_trait]
impl<C: Send + Sync + 'static> CredentialProvider for RenewingProvider<C> {
    type Credential = C;

    async fn get_credential(&self) -> object_store::Result<Arc<C>> {
        self.keys().await.map_err(|error| object_store::Error::Generic {
            store: self.cache.name,
            source: error.into(),
        })
    }
}

impl<C> fmt::Debug for RenewingProvider<C> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RenewingProvider").field("name", &self.cache.name).finish_non_exhaustive()
    }
}

impl fmt::Display for SharedError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.0)
    }
}

impl Error for SharedError {
    fn source(&self) -> Option<&(dyn Error + 'static)> {
        Some(&*self.0)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};

    use futures::{FutureExt as _, future::join_all};

    use super::*;

    /// Each fetch takes two seconds and returns its number as the key id, with the next lifetime in
    /// seconds. `None` is a failure.
    struct Scripted(AtomicUsize, &'static [Option<u64>]);

    #[dyn_async]
    impl FetchCredentials for Scripted {
        async fn fetch(&self) -> Result<ExpiringCredentials, CredentialsError> {
            let number = self.0.fetch_add(1, Ordering::Relaxed);
            time::sleep(Duration::from_secs(2)).await;
            let lifetime = Duration::from_secs(self.1[number].ok_or("the source is down")?);
            let keys =
                AwsCredential { key_id: number.to_string(), secret_key: "s".into(), token: None };
            ExpiringCredentials::new(keys, Some(SystemTime::now() + lifetime))
        }
    }

    fn provider(lifetimes: &'static [Option<u64>]) -> RenewingProvider {
        RenewingProvider::new("test", Scripted(AtomicUsize::new(0), lifetimes))
    }

    /// The key ids that three concurrent requests get.
    async fn key_ids(provider: &RenewingProvider) -> Vec<String> {
        let outcomes = join_all((0..3).map(|_| provider.get_credential())).await.into_iter();
        outcomes.map(|keys| keys.map_or("error".into(), |keys| keys.key_id.clone())).collect()
    }

    #[tokio::test(start_paused = true)]
    async fn no_request_waits_for_the_renewal_of_valid_keys() {
        // 240 seconds are within `RENEW_BEFORE`, so the first credentials are due for renewal at
        // once.
        let provider = provider(&[Some(240), None, Some(3600)]);
        assert_eq!(key_ids(&provider).await, ["0"; 3]);
        let at_once = || key_ids(&provider).now_or_never().unwrap();
        assert_eq!(at_once(), ["0"; 3], "too early for a renewal");
        time::sleep(MIN_RENEWAL_INTERVAL).await;
        assert_eq!(at_once(), ["0"; 3], "a renewal starts, and fails");
        time::sleep(MIN_RENEWAL_INTERVAL * 2).await;
        assert_eq!(at_once(), ["0"; 3], "a renewal starts, and succeeds");
        time::sleep(MIN_RENEWAL_INTERVAL * 2).await;
        assert_eq!(at_once(), ["2"; 3]);
    }

    #[tokio::test(start_paused = true)]
    async fn requests_wait_briefly_for_a_renewal_in_the_last_minute() {
        let provider = provider(&[Some(50), Some(3600)]);
        assert_eq!(key_ids(&provider).await, ["0"; 3]);
        time::sleep(MIN_RENEWAL_INTERVAL).await;
        assert_eq!(key_ids(&provider).await, ["0"; 3], "the renewal is too slow");
        time::sleep(LAST_MINUTE_WAIT / 2).await;
        assert_eq!(key_ids(&provider).await, ["1"; 3], "it ends during the wait");
    }

    #[tokio::test(start_paused = true)]
    async fn fetch_outlives_a_cancelled_request() {
        let provider = provider(&[Some(3600)]);
        time::timeout(Duration::from_secs(1), provider.get_credential()).await.unwrap_err();
        assert_eq!(key_ids(&provider).await, ["0"; 3]);
    }

    #[tokio::test(start_paused = true)]
    async fn requests_without_valid_keys_share_one_failure() {
        let provider = provider(&[Some(0), None, Some(3600)]);
        assert_eq!(key_ids(&provider).await, ["0"; 3]);
        time::sleep(MIN_FETCH_INTERVAL).await;
        assert_eq!(key_ids(&provider).await, ["error"; 3], "expired keys are not used");
        time::sleep(MIN_FETCH_INTERVAL).await;
        assert_eq!(key_ids(&provider).await, ["2"; 3]);
    }
}
