//! Adds background renewal ([`RenewingProvider`]) to the credential providers of `object_store`.
//!
//! Shortly before its credentials expire, such a provider blocks every request on the renewal, and
//! fails the request if the renewal fails. It does not expose the expiry time, so
//! [`ExpiryObserver`] reads that from the HTTP responses that the provider receives.

use std::{
    sync::{Arc, Mutex},
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use async_trait::async_trait;
use bbb_dyn_async::dyn_async;
use bbb_sync::{lock, spawn_blocking};
use object_store::{
    ClientOptions, CredentialProvider,
    client::{HttpClient, HttpConnector, HttpError, HttpRequest, HttpResponse, HttpService},
};
use serde_json::Value;
use tokio::{runtime::Handle, time};

use super::{
    CredentialsError, ExpiringCredentials, FetchCredentials, RenewingProvider, parse_time,
};
use crate::answers::element;

/// The time for one fetch, which may be several calls. It is below the timeout of a bucket request,
/// so that the request's error names the credentials as the cause.
const FETCH_TIMEOUT: Duration = Duration::from_secs(15);

/// How long credentials count as valid if no HTTP answer brought them, as with a token that the
/// library signs itself or gets from `az`. Neither gives out a token with less than five minutes
/// left.
const ASSUMED_LIFETIME: Duration = Duration::from_secs(4 * 60);

type Provider<C> = Arc<dyn CredentialProvider<Credential = C>>;

/// An HTTP connector that notes when the credentials in the latest answer expire.
#[derive(Clone, Debug)]
pub(crate) struct ExpiryObserver {
    connector: Arc<dyn HttpConnector>,
    expires: Arc<Mutex<Option<SystemTime>>>,
}

impl ExpiryObserver {
    pub(crate) fn new(connector: impl HttpConnector) -> Self {
        Self { connector: Arc::new(connector), expires: Arc::default() }
    }

    /// Renews the credentials of a provider that was built with this connector. `name` appears in
    /// errors and logs.
    pub(crate) fn renewing<C: Send + Sync + 'static>(
        self,
        name: &'static str,
        provider: &Provider<C>,
    ) -> Provider<C> {
        let source = ObservedSource { provider: Arc::clone(provider), expires: self.expires };
        Arc::new(RenewingProvider::new(name, source))
    }
}

/// Renews the credentials of a provider that blocks its thread while it runs a program. No timeout
/// applies, because the blocked thread cannot be cancelled.
pub(crate) fn renewing_blocking<C: Send + Sync + 'static>(
    name: &'static str,
    provider: &Provider<C>,
) -> Provider<C> {
    Arc::new(RenewingProvider::new(name, BlockingSource(Arc::clone(provider))))
}

struct ObservedSource<C> {
    provider: Provider<C>,
    expires: Arc<Mutex<Option<SystemTime>>>,
}

#[dyn_async]
impl<C: Send + Sync + 'static> FetchCredentials<C> for ObservedSource<C> {
    async fn fetch(&self) -> Result<ExpiringCredentials<C>, CredentialsError> {
        let fetched = time::timeout(FETCH_TIMEOUT, self.provider.get_credential()).await;
        let keys = fetched.map_err(|_| format!("no credentials within {FETCH_TIMEOUT:?}"))??;
        let expires = lock(&self.expires).unwrap_or_else(|| SystemTime::now() + ASSUMED_LIFETIME);
        Ok(ExpiringCredentials { keys, expires: Some(expires) })
    }
}

struct BlockingSource<C>(Provider<C>);

#[dyn_async]
impl<C: Send + Sync + 'static> FetchCredentials<C> for BlockingSource<C> {
    async fn fetch(&self) -> Result<ExpiringCredentials<C>, CredentialsError> {
        let provider = Arc::clone(&self.0);
        let runtime = Handle::current();
        let keys = spawn_blocking(move || runtime.block_on(provider.get_credential())).await??;
        Ok(ExpiringCredentials { keys, expires: Some(SystemTime::now() + ASSUMED_LIFETIME) })
    }
}

impl HttpConnector for ExpiryObserver {
    fn connect(&self, options: &ClientOptions) -> object_store::Result<HttpClient> {
        let http = self.connector.connect(options)?;
        Ok(HttpClient::new(ObservingService { http, expires: Arc::clone(&self.expires) }))
    }
}

#[derive(Debug)]
struct ObservingService {
    http: HttpClient,
    expires: Arc<Mutex<Option<SystemTime>>>,
}

#[async_trait]
impl HttpService for ObservingService {
    async fn call(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        let sent = SystemTime::now();
        let (parts, body) = self.http.execute(request).await?.into_parts();
        let body = body.bytes().await?;
        if let Some(expires) = expiry_in(&body, sent).filter(|_| parts.status.is_success()) {
            *lock(&self.expires) = Some(expires);
        }
        Ok(HttpResponse::from_parts(parts, Vec::from(body).into()))
    }
}

/// The earliest expiry that an answer states: by `Expiration` in the JSON or XML of AWS, by
/// `expires_in` of OAuth (RFC 6749, section 5.1), or by `expires_on` of Azure's managed identities.
fn expiry_in(body: &[u8], sent: SystemTime) -> Option<SystemTime> {
    let text = str::from_utf8(body).ok()?;
    let json: Value = serde_json::from_str(text).unwrap_or_default();
    let after = |start: SystemTime, field: &str| {
        let seconds = json[field].as_u64().or_else(|| json[field].as_str()?.parse().ok())?;
        start.checked_add(Duration::from_secs(seconds))
    };
    let of_aws = json["Expiration"].as_str().or_else(|| element(text, "Expiration"));
    [of_aws.and_then(parse_time), after(sent, "expires_in"), after(UNIX_EPOCH, "expires_on")]
        .into_iter()
        .flatten()
        .min()
}

#[cfg(test)]
mod tests {
    use proptest::{prelude::*, test_runner::RngSeed};

    use super::*;

    fn expiry_s(body: &str) -> Option<u64> {
        let expires = expiry_in(body.as_bytes(), UNIX_EPOCH + Duration::from_secs(100))?;
        Some(expires.duration_since(UNIX_EPOCH).unwrap().as_secs())
    }

    #[test]
    fn finds_the_expiry_in_the_answer_of_each_service() {
        for (body, expected) in [
            (r#"{"Expiration": "1970-01-01T00:10:00Z"}"#, Some(600)),
            ("<Credentials><Expiration>1970-01-01T00:10:00.5Z</Expiration>", Some(600)),
            (r#"{"access_token": "t", "expires_in": 3599}"#, Some(3699)),
            // Azure repeats the whole lifetime with a token that it has cached.
            (r#"{"expires_in": "86400", "expires_on": "700"}"#, Some(700)),
            (r#"{"expires_in": 18446744073709551615}"#, None),
            ("name-of-a-role", None),
            ("[1]", None),
        ] {
            assert_eq!(expiry_s(body), expected, "{body}");
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

        #[test]
        fn other_fields_never_extend_the_expiry(token in ".*", expires_on: i128) {
            let body = serde_json::json!({
                "access_token": token, "expires_in": 60, "expires_on": expires_on.to_string(),
            });
            prop_assert!(expiry_s(&body.to_string()).unwrap() <= 160);
        }
    }
}
