//! Container credentials from `AWS_CONTAINER_CREDENTIALS_FULL_URI` without a token file.
//!
//! `object_store` ignores that combination and asks the machine's metadata service, whose role is another one. The rules
//! are those of the "container credential provider" in the reference of the AWS SDKs.

use std::{
    fmt,
    net::{IpAddr, Ipv4Addr, Ipv6Addr},
    sync::Arc,
    time::{Duration, SystemTime},
};

use async_trait::async_trait;
use chrono::DateTime;
use http::{HeaderValue, Uri, header::AUTHORIZATION};
use http_body_util::{BodyExt as _, Limited};
use object_store::{
    ClientOptions, CredentialProvider,
    aws::AwsCredential,
    client::{HttpClient, HttpConnector as _, HttpRequest, HttpRequestBody},
};
use serde::Deserialize;
use tokio::{sync::Mutex, time::Instant};

use crate::{BucketError, wire::Wire};

/// The agents of ECS and EKS. Besides loopback, only they may be asked without TLS.
const AGENTS: [IpAddr; 3] = [
    IpAddr::V4(Ipv4Addr::new(169, 254, 170, 2)),
    IpAddr::V4(Ipv4Addr::new(169, 254, 170, 23)),
    IpAddr::V6(Ipv6Addr::new(0xfd00, 0xec2, 0, 0, 0, 0, 0, 0x23)),
];

const TIMEOUT: Duration = Duration::from_secs(5);
const MAX_ANSWER_BYTES: usize = 64 << 10;

/// How long before their expiry keys are fetched again.
const REFRESH_BEFORE: Duration = Duration::from_secs(5 * 60);

/// The least time between two requests while the keys are valid.
const MIN_REFRESH_INTERVAL: Duration = Duration::from_secs(10);

type Cause = Box<dyn std::error::Error + Send + Sync>;

/// Fetches the keys of a container, and fetches them again before they expire.
pub(super) struct ContainerKeys {
    uri: Uri,
    token: Option<HeaderValue>,
    client: HttpClient,
    /// Locked during a request, so that callers share it.
    cached: Mutex<Option<CachedKeys>>,
}

struct CachedKeys {
    keys: Arc<AwsCredential>,
    /// `None` for keys that do not expire.
    expires: Option<SystemTime>,
    asked: Instant,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Answer {
    access_key_id: String,
    secret_access_key: String,
    token: Option<String>,
    expiration: Option<String>,
}

impl ContainerKeys {
    /// Checks the values of the variables. Sends no request.
    pub(super) fn new(uri: &str, token: Option<&str>, wire: &Wire) -> Result<Self, BucketError> {
        let invalid = |what: &str| BucketError::Settings { what: what.to_owned() };
        let uri = uri.parse().ok().filter(is_allowed).ok_or_else(|| {
            invalid(
                "AWS_CONTAINER_CREDENTIALS_FULL_URI must be an https:// URL, or an http:// URL of a \
                 loopback address or of the agent of ECS or EKS",
            )
        })?;
        let token = token.map(HeaderValue::from_str).transpose();
        let token = token
            .map_err(|_| invalid("AWS_CONTAINER_AUTHORIZATION_TOKEN has a control character"))?;
        let options = ClientOptions::new().with_allow_http(true).with_timeout(TIMEOUT);
        let client = wire.connect(&options).map_err(|error| invalid(&error.to_string()))?;
        Ok(Self { uri, token, client, cached: Mutex::default() })
    }

    async fn fetch(&self) -> Result<CachedKeys, Cause> {
        let mut request = HttpRequest::new(HttpRequestBody::empty());
        *request.uri_mut() = self.uri.clone();
        request.headers_mut().extend(self.token.clone().map(|token| (AUTHORIZATION, token)));
        let response = self.client.execute(request).await?;
        if !response.status().is_success() {
            return Err(format!("the server answers {}", response.status()).into());
        }
        let body = Limited::new(response.into_body(), MAX_ANSWER_BYTES).collect().await?;
        // The parser's message could quote a secret.
        let answer: Answer = serde_json::from_slice(&body.to_bytes())
            .map_err(|_| "the answer is not JSON with AccessKeyId and SecretAccessKey")?;
        let expires = answer.expiration.as_deref().map(DateTime::parse_from_rfc3339).transpose()?;
        let Answer { access_key_id: key_id, secret_access_key: secret_key, token, .. } = answer;
        // Both become headers, and the signer panics on an invalid one.
        for value in token.iter().chain([&key_id]) {
            HeaderValue::from_str(value)?;
        }
        let keys = Arc::new(AwsCredential { key_id, secret_key, token });
        Ok(CachedKeys { keys, expires: expires.map(SystemTime::from), asked: Instant::now() })
    }
}

#[async_trait]
impl CredentialProvider for ContainerKeys {
    type Credential = AwsCredential;

    async fn get_credential(&self) -> object_store::Result<Arc<AwsCredential>> {
        let mut cached = self.cached.lock().await;
        if let Some(valid) = cached.as_mut().filter(|cached| cached.lasts(Duration::ZERO)) {
            if !valid.lasts(REFRESH_BEFORE) && valid.asked.elapsed() >= MIN_REFRESH_INTERVAL {
                match self.fetch().await {
                    Ok(fetched) => *valid = fetched,
                    Err(error) => {
                        tracing::debug!(%error, "Failed to refresh the container's credentials");
                        valid.asked = Instant::now();
                    }
                }
            }
            return Ok(Arc::clone(&valid.keys));
        }
        let fetched = self.fetch().await.map_err(|source| object_store::Error::Generic {
            store: "AWS_CONTAINER_CREDENTIALS_FULL_URI",
            source,
        })?;
        Ok(Arc::clone(&cached.insert(fetched).keys))
    }
}

impl CachedKeys {
    fn lasts(&self, time: Duration) -> bool {
        self.expires.is_none_or(|expires| SystemTime::now() + time < expires)
    }
}

fn is_allowed(uri: &Uri) -> bool {
    let host = uri.host().unwrap_or_default().trim_matches(['[', ']']);
    let is_local = |address: IpAddr| address.is_loopback() || AGENTS.contains(&address);
    match uri.scheme_str() {
        Some("https") => true,
        Some("http") => host == "localhost" || host.parse().is_ok_and(is_local),
        _ => false,
    }
}

impl fmt::Debug for ContainerKeys {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ContainerKeys").field("host", &self.uri.host()).finish_non_exhaustive()
    }
}
