//! Caches temporary AWS keys for the S3 clients, and renews them before they expire.
//!
//! There is no task: the first request in the last minutes of the keys fetches new ones, and other
//! requests go on with the old keys meanwhile.

use std::{
    error::Error,
    fmt, io,
    sync::{Arc, Mutex},
    time::{Duration, SystemTime},
};

use async_trait::async_trait;
use bbb_sync::{lock, with_causes};
use chrono::DateTime;
use futures::{FutureExt as _, future::BoxFuture};
use http::HeaderValue;
use object_store::{CredentialProvider, aws::AwsCredential};
use tokio::time::Instant;

/// How long before their expiry keys are renewed.
pub(super) const RENEW_BEFORE: Duration = Duration::from_secs(5 * 60);

/// The least time between two fetches while the keys are valid.
const MIN_RENEWAL_INTERVAL: Duration = Duration::from_secs(10);

/// How long the outcome of a fetch is reused while there are no valid keys, so that a burst of
/// requests does not start one process or call each.
const MIN_FETCH_INTERVAL: Duration = Duration::from_secs(1);

/// Why keys could not be fetched. Its message has no secret.
pub(super) type KeysError = Box<dyn Error + Send + Sync>;

/// A failure that lasts until the operator acts. `retry.rs` does not retry this kind of error.
pub(super) fn permanent(message: impl Into<String>) -> KeysError {
    io::Error::new(io::ErrorKind::PermissionDenied, message.into()).into()
}

/// Keys and the time at which they expire.
#[derive(Clone)]
pub(super) struct ExpiringKeys {
    pub(super) keys: Arc<AwsCredential>,
    /// `None` for keys that do not expire.
    expires: Option<SystemTime>,
}

impl ExpiringKeys {
    /// Fails for keys that cannot be sent in headers, on which the signer would panic.
    pub(super) fn new(keys: AwsCredential, expires: Option<SystemTime>) -> Result<Self, KeysError> {
        if keys.token.iter().chain([&keys.key_id]).any(|it| HeaderValue::from_str(it).is_err()) {
            return Err(permanent("the key id or the session token has a control character"));
        }
        Ok(Self { keys: Arc::new(keys), expires })
    }

    /// Whether the keys are still valid after `time`.
    pub(super) fn outlast(&self, time: Duration) -> bool {
        self.expires.is_none_or(|expires| SystemTime::now() + time < expires)
    }
}

/// Parses a time in RFC 3339. Early versions of the AWS CLI wrote `UTC` for `Z`.
pub(super) fn parse_time(text: &str) -> Option<SystemTime> {
    DateTime::parse_from_rfc3339(&text.replace("UTC", "Z")).ok().map(SystemTime::from)
}

/// A source of temporary keys.
#[async_trait]
pub(super) trait FetchKeys: Send + Sync {
    /// Fetches new keys, within a bounded time.
    async fn fetch(&self) -> Result<ExpiringKeys, KeysError>;
}

/// The credential provider for a source of temporary keys.
pub(super) struct RenewedKeys {
    /// Names the source in errors and logs.
    name: &'static str,
    source: Arc<dyn FetchKeys>,
    current: Mutex<Option<ExpiringKeys>>,
    /// Locked during a fetch, so that there is one at a time.
    fetches: tokio::sync::Mutex<Fetches>,
}

#[derive(Default)]
struct Fetches {
    /// A fetch whose request was cancelled. The next request resumes it, so that a source which is
    /// slower than the requests' timeouts still ends.
    unfinished: Option<BoxFuture<'static, Result<ExpiringKeys, KeysError>>>,
    /// When the last fetch ended, and how.
    last: Option<(Instant, FetchOutcome)>,
}

type FetchOutcome = Result<Arc<AwsCredential>, SharedError>;

/// A [`KeysError`] for several requests. The types in its chain decide whether they are retried.
#[derive(Clone, Debug)]
struct SharedError(Arc<dyn Error + Send + Sync>);

impl RenewedKeys {
    pub(super) fn new(name: &'static str, source: impl FetchKeys + 'static) -> Self {
        let source = Arc::new(source);
        Self { name, source, current: Mutex::default(), fetches: tokio::sync::Mutex::default() }
    }

    /// Renews keys that are still valid. Returns `old` if it is too early, another request is
    /// renewing them, or the renewal fails.
    async fn renew(&self, old: Arc<AwsCredential>) -> Arc<AwsCredential> {
        let Ok(mut fetches) = self.fetches.try_lock() else { return old };
        if fetches.last.as_ref().is_some_and(|(at, _)| at.elapsed() < MIN_RENEWAL_INTERVAL) {
            return old;
        }
        self.fetch(&mut fetches).await.unwrap_or_else(|error| {
            let error = with_causes(&error);
            tracing::warn!(
                source = self.name,
                error,
                "Failed to renew the AWS keys; using the previous keys until they expire"
            );
            old
        })
    }

    /// Waits for keys when there are no valid ones.
    async fn fetch_or_join(&self) -> FetchOutcome {
        let mut fetches = self.fetches.lock().await;
        if let Some(valid) = self.valid_keys() {
            return Ok(valid.keys);
        }
        if let Some((at, outcome)) = &fetches.last
            && at.elapsed() < MIN_FETCH_INTERVAL
        {
            return outcome.clone();
        }
        self.fetch(&mut fetches).await
    }

    /// Cancel-safe: see [`Fetches::unfinished`].
    async fn fetch(&self, fetches: &mut Fetches) -> FetchOutcome {
        let source = Arc::clone(&self.source);
        let start = || async move { source.fetch().await }.boxed();
        let outcome = match fetches.unfinished.get_or_insert_with(start).await {
            Ok(fetched) => Ok(Arc::clone(&lock(&self.current).insert(fetched).keys)),
            Err(error) => Err(SharedError(error.into())),
        };
        *fetches = Fetches { unfinished: None, last: Some((Instant::now(), outcome.clone())) };
        outcome
    }

    fn valid_keys(&self) -> Option<ExpiringKeys> {
        lock(&self.current).clone().filter(|keys| keys.outlast(Duration::ZERO))
    }
}

#[async_trait]
impl CredentialProvider for RenewedKeys {
    type Credential = AwsCredential;

    async fn get_credential(&self) -> object_store::Result<Arc<AwsCredential>> {
        match self.valid_keys() {
            Some(valid) if valid.outlast(RENEW_BEFORE) => Ok(valid.keys),
            Some(expiring) => Ok(self.renew(expiring.keys).await),
            None => self.fetch_or_join().await.map_err(|error| object_store::Error::Generic {
                store: self.name,
                source: error.into(),
            }),
        }
    }
}

impl fmt::Debug for RenewedKeys {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RenewedKeys").field("name", &self.name).finish_non_exhaustive()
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

    use futures::future::join_all;
    use tokio::time;

    use super::*;

    /// Each fetch takes two seconds and returns its number as the key id, with the next lifetime in
    /// seconds. `None` is a failure.
    struct Scripted(AtomicUsize, &'static [Option<u64>]);

    #[async_trait]
    impl FetchKeys for Scripted {
        async fn fetch(&self) -> Result<ExpiringKeys, KeysError> {
            let number = self.0.fetch_add(1, Ordering::Relaxed);
            time::sleep(Duration::from_secs(2)).await;
            let lifetime = Duration::from_secs(self.1[number].ok_or("the source is down")?);
            let keys =
                AwsCredential { key_id: number.to_string(), secret_key: "s".into(), token: None };
            ExpiringKeys::new(keys, Some(SystemTime::now() + lifetime))
        }
    }

    fn provider(lifetimes: &'static [Option<u64>]) -> RenewedKeys {
        RenewedKeys::new("test", Scripted(AtomicUsize::new(0), lifetimes))
    }

    /// The key ids that three concurrent requests get.
    async fn key_ids(provider: &RenewedKeys) -> Vec<String> {
        let outcomes = join_all((0..3).map(|_| provider.get_credential())).await.into_iter();
        outcomes.map(|keys| keys.map_or("error".into(), |keys| keys.key_id.clone())).collect()
    }

    #[tokio::test(start_paused = true)]
    async fn expiring_keys_serve_until_a_renewal_succeeds() {
        // 240 seconds are within `RENEW_BEFORE`, so the first keys are due for renewal at once.
        let provider = provider(&[Some(240), None, Some(3600)]);
        assert_eq!(key_ids(&provider).await, ["0"; 3]);
        assert_eq!(key_ids(&provider).await, ["0"; 3], "too early for a renewal");
        time::sleep(MIN_RENEWAL_INTERVAL).await;
        assert_eq!(key_ids(&provider).await, ["0"; 3], "the renewal fails");
        time::sleep(MIN_RENEWAL_INTERVAL).await;
        assert_eq!(key_ids(&provider).await, ["2", "0", "0"], "only one request waits");
        time::sleep(MIN_RENEWAL_INTERVAL).await;
        assert_eq!(key_ids(&provider).await, ["2"; 3]);
    }

    #[tokio::test(start_paused = true)]
    async fn next_request_resumes_the_fetch_of_a_cancelled_one() {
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
