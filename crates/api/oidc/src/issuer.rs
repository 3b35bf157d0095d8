//! Verifies the JWTs of one OIDC issuer (OpenID Connect Core, section 3.1.3.7), and caches its
//! discovery document and public keys (JWKS).
//!
//! Keys stay in use until the issuer publishes others, so an issuer that is down stops no token
//! whose key is known.

use std::{
    sync::{Arc, Mutex},
    time::Duration,
};

use bbb_sync::{Throttle, lock};
use jsonwebtoken::{
    DecodingKey, Validation,
    errors::ErrorKind,
    jwk::{Jwk, PublicKeyUse},
};
use reqwest::Method;
use serde::Deserialize;
use serde_json::Value;
use tokio::time::{Instant, sleep_until};

use crate::{Claims, Error, fetch, signature};

/// How far the clocks of an issuer and of this machine may differ.
pub const LEEWAY_SECONDS: u64 = 30;
/// After this time keys are read again, so that one that the issuer has withdrawn stops working.
const KEYS_MAX_AGE: Duration = Duration::from_mins(10);
/// How soon the background refresh repeats a failed read of the keys.
const RETRY_AFTER: Duration = Duration::from_secs(30);
/// The least time between two reads, however many tokens name unknown keys.
const MIN_READ_INTERVAL: Duration = Duration::from_secs(1);
const DISCOVERY_PATH: &str = "/.well-known/openid-configuration";

/// An issuer of tokens.
#[derive(Debug)]
pub struct Issuer {
    pub(crate) url: String,
    metadata: Mutex<Option<Arc<IssuerMetadata>>>,
    /// The start and the outcome of the last read. Locked during a read, so that all who wait share
    /// the next one.
    last_read: tokio::sync::Mutex<Option<(Instant, Result<(), Error>)>>,
    warnings: Throttle,
    pub(crate) user_info_warnings: Throttle,
}

#[derive(Debug)]
pub(crate) struct IssuerMetadata {
    pub(crate) discovery: DiscoveryDocument,
    /// The public keys, each with its key id (`kid`).
    keys: Vec<(Option<String>, DecodingKey)>,
}

/// OpenID Connect Discovery, section 3. Issuers for CI have no endpoints for signing in.
#[derive(Debug, Deserialize)]
pub(crate) struct DiscoveryDocument {
    issuer: String,
    jwks_uri: String,
    pub(crate) authorization_endpoint: Option<String>,
    pub(crate) token_endpoint: Option<String>,
    pub(crate) userinfo_endpoint: Option<String>,
    #[serde(default)]
    pub(crate) claims_supported: Value,
    /// Only Microsoft's AD FS sets this. A sign-in then skips the UserInfo endpoint.
    pub(crate) access_token_issuer: Option<Value>,
}

#[derive(Deserialize)]
struct KeySet {
    keys: Vec<Value>,
}

/// Decodes a token's claims without checking its signature. Use them only to choose the issuer that
/// verifies the token.
pub fn unverified_claims(token: &str) -> Option<Claims> {
    jsonwebtoken::dangerous::insecure_decode_claims(token).ok()
}

/// Whether the claim `iss` names the issuer at `url`.
pub fn is_issuer(url: &str, iss: &str) -> bool {
    spellings(url).contains(&iss)
}

/// Google documents that its claim `iss` may lack the scheme.
fn spellings(url: &str) -> [&str; 2] {
    [url, url.split_once("://").map_or(url, |(_, rest)| rest)]
}

impl Issuer {
    /// The issuer whose tokens have `url` as their claim `iss`. Sends no request.
    pub fn new(url: &str) -> Self {
        signature::install();
        Self {
            url: url.to_owned(),
            metadata: Mutex::default(),
            last_read: tokio::sync::Mutex::default(),
            warnings: Throttle::default(),
            user_info_warnings: Throttle::default(),
        }
    }

    /// Checks the signature, issuer, audience and times of `token`, and returns its claims. A key
    /// that is not known makes it read the keys again.
    ///
    /// # Errors
    /// [`Error::Unavailable`] only if the key is not known and the issuer does not answer.
    pub async fn verify(&self, token: &str, audience: &str) -> Result<Claims, Error> {
        let header = jsonwebtoken::decode_header(token)
            .map_err(|_| Error::invalid("the token is not signed with a known algorithm"))?;
        let keys = || {
            let metadata = lock(&self.metadata).clone();
            let all = metadata.iter().flat_map(|metadata| &metadata.keys);
            let named = all.filter(|(id, _)| header.kid.is_none() || *id == header.kid);
            named.map(|(_, key)| key.clone()).collect::<Vec<_>>()
        };
        if keys().is_empty() {
            self.reload_keys().await?;
        }
        let mut validation = Validation::new(header.alg);
        validation.set_required_spec_claims(&["exp", "iss", "aud", "sub"]);
        validation.set_issuer(&spellings(&self.url));
        validation.set_audience(&[audience]);
        validation.validate_nbf = true;
        validation.leeway = LEEWAY_SECONDS;
        for key in keys() {
            let error = match jsonwebtoken::decode::<Claims>(token, &key, &validation) {
                Ok(decoded) => return Ok(decoded.claims),
                Err(error) => error,
            };
            return Err(match error.kind() {
                ErrorKind::InvalidSignature | ErrorKind::InvalidAlgorithm => continue,
                ErrorKind::ExpiredSignature => Error::invalid("the token has expired"),
                ErrorKind::ImmatureSignature => Error::invalid("the token is not valid yet"),
                ErrorKind::InvalidIssuer => {
                    Error::Invalid(format!("the token's claim iss is not {:?}", self.url))
                }
                ErrorKind::InvalidAudience => {
                    Error::Invalid(format!("the token is not for the audience {audience:?}"))
                }
                _ => Error::Invalid(format!("the token is malformed: {error}")),
            });
        }
        Err(Error::Invalid(format!("the token is not signed with a key of {}", self.url)))
    }

    /// Reads the keys if they are old or were never read. A failure is logged.
    pub async fn refresh(&self) {
        let is_due = self.last_read.lock().await.as_ref().is_none_or(|(started, outcome)| {
            started.elapsed() >= if outcome.is_ok() { KEYS_MAX_AGE } else { RETRY_AFTER }
        });
        if is_due {
            let _logged = self.reload_keys().await;
        }
    }

    /// The issuer's discovery document and keys, fetched now if none are cached.
    pub(crate) async fn metadata(&self) -> Result<Arc<IssuerMetadata>, Error> {
        let known = || lock(&self.metadata).clone();
        if known().is_none() {
            self.reload_keys().await?;
        }
        known().ok_or_else(|| Error::Unavailable(format!("{} has not answered", self.url)))
    }

    /// Returns the outcome of a read that has started after this call.
    async fn reload_keys(&self) -> Result<(), Error> {
        let requested_at = Instant::now();
        let mut last_read = self.last_read.lock().await;
        match &*last_read {
            Some((started, outcome)) if *started >= requested_at => return outcome.clone(),
            Some((started, _)) => sleep_until(*started + MIN_READ_INTERVAL).await,
            None => {}
        }
        let started = Instant::now();
        // Record a failure in advance, in case this future is dropped during the read. The next
        // caller then still waits for the interval, and makes a read of its own.
        *last_read =
            Some((requested_at, Err(Error::Unavailable(format!("{} has not answered", self.url)))));
        let outcome = self.read().await.map(|new| *lock(&self.metadata) = Some(Arc::new(new)));
        if let Err(error) = &outcome
            && let Some(left_out) = self.warnings.admit()
        {
            tracing::warn!(
                id = "issuer_keys_unreadable", issuer = self.url, %error, left_out,
                "Failed to read the keys of an issuer; keeping the known ones. Check that this node reaches the issuer"
            );
        }
        *last_read = Some((started, outcome.clone()));
        outcome
    }

    async fn read(&self) -> Result<IssuerMetadata, Error> {
        let url = self.url.trim_end_matches('/').trim_end_matches(DISCOVERY_PATH).to_owned()
            + DISCOVERY_PATH;
        let discovery: DiscoveryDocument =
            fetch::json(Method::GET, &url, |request| request).await?;
        if discovery.issuer != self.url {
            let other = discovery.issuer;
            // Microsoft Entra answers so for `common` and `organizations`, which stand for all of
            // its customers.
            let advice =
                if other.contains("{tenantid}") { ", with the id of your tenant" } else { "" };
            return Err(Error::Unavailable(format!(
                "{url} is that of the issuer {other:?}; write this as the issuer's url{advice}"
            )));
        }
        let set: KeySet = fetch::json(Method::GET, &discovery.jwks_uri, |request| request).await?;
        // A key of an unknown kind must not make the others unusable.
        let keys = set.keys.into_iter().filter_map(|key| serde_json::from_value::<Jwk>(key).ok());
        let keys = keys
            .filter(|key| matches!(key.common.public_key_use, None | Some(PublicKeyUse::Signature)))
            .filter_map(|key| Some((key.common.key_id.clone(), DecodingKey::from_jwk(&key).ok()?)));
        Ok(IssuerMetadata { discovery, keys: keys.collect() })
    }
}
