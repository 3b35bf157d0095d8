//! The stored records that cache which image a reference resolved to, so that all nodes share one
//! registry lookup. A record's name depends on the credentials, which keeps private images from
//! other clients.
//!
//! The records are stored with the remote assets, under names that the Remote Asset API cannot
//! reach. A record references no blob: it is written before the layers arrive, and lists the layers
//! to fetch again after their eviction.

use std::{
    io,
    num::NonZeroU32,
    sync::Mutex,
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use bbb_digest::{Digest, Function};
use bbb_store::{Error, Record, RecordName};
use bbb_sync::lock;
use bytes::Bytes;
use prost::Message as _;
use quick_cache::unsync::Cache;
use ring::pbkdf2;
use tokio::sync::Semaphore;

use crate::{Image, ImageRequest, PullCredentials, Reference, repository::CredentialsSource};

/// The cost of guessing a password from the name of a record: OWASP's figure for PBKDF2 with
/// SHA-512.
const PBKDF2_ITERATIONS: NonZeroU32 = NonZeroU32::new(210_000).unwrap();

/// How many hashed passwords are kept, and how many are computed at once.
const MAX_CACHED_HASHES: usize = 256;
const HASHED_AT_ONCE: usize = 2;

/// The image that a reference has resolved to.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ImageRecord {
    /// The hash of the index or manifest that the reference names.
    pub(crate) target: [u8; 32],
    pub(crate) manifest: Digest,
    pub(crate) layers: Vec<Digest>,
    pub(crate) environment: Vec<(String, String)>,
    pub(crate) entrypoint: Option<Vec<String>>,
    /// The raw indexes, manifest and configuration. `None` in a record without that field.
    pub(crate) documents: Option<Vec<Bytes>>,
    /// When the registry last confirmed the record.
    pub(crate) confirmed: SystemTime,
}

#[derive(Clone, PartialEq, prost::Message)]
struct StoredImage {
    #[prost(bytes, tag = "1")]
    target: Vec<u8>,
    #[prost(message, optional, tag = "2")]
    manifest: Option<StoredDigest>,
    #[prost(message, repeated, tag = "3")]
    layers: Vec<StoredDigest>,
    /// Each as `NAME=VALUE`.
    #[prost(string, repeated, tag = "4")]
    environment: Vec<String>,
    #[prost(uint64, tag = "5")]
    confirmed_ms: u64,
    #[prost(string, repeated, tag = "6")]
    entrypoint: Vec<String>,
    /// Tells an empty `entrypoint` from an unknown one.
    #[prost(bool, tag = "7")]
    knows_entrypoint: bool,
    #[prost(message, optional, tag = "8")]
    documents: Option<StoredDocuments>,
}

#[derive(Clone, PartialEq, prost::Message)]
struct StoredDocuments {
    #[prost(bytes = "bytes", repeated, tag = "1")]
    bodies: Vec<Bytes>,
}

#[derive(Clone, PartialEq, prost::Message)]
struct StoredDigest {
    #[prost(bytes, tag = "1")]
    sha256: Vec<u8>,
    #[prost(uint64, tag = "2")]
    size_bytes: u64,
}

impl ImageRecord {
    /// The image of this record. `unconfirmed` says why a stale record could not be revalidated.
    pub(crate) fn image(&self, reference: &Reference, unconfirmed: Option<String>) -> Image {
        Image {
            manifest: self.manifest,
            digest_reference: reference.with_digest(self.target).to_string(),
            layers: self.layers.clone(),
            environment: self.environment.clone(),
            entrypoint: self.entrypoint.clone(),
            documents: self.documents.clone().unwrap_or_default(),
            unconfirmed,
        }
    }

    pub(crate) fn encode(&self) -> Record {
        let digest =
            |it: &Digest| StoredDigest { sha256: it.hash().to_vec(), size_bytes: it.size_bytes() };
        let confirmed = self.confirmed.duration_since(UNIX_EPOCH).unwrap_or_default();
        let stored = StoredImage {
            target: self.target.to_vec(),
            manifest: Some(digest(&self.manifest)),
            layers: self.layers.iter().map(digest).collect(),
            environment: self.environment.iter().map(|(k, v)| format!("{k}={v}")).collect(),
            confirmed_ms: confirmed.as_millis() as u64,
            entrypoint: self.entrypoint.clone().unwrap_or_default(),
            knows_entrypoint: self.entrypoint.is_some(),
            documents: self.documents.clone().map(|bodies| StoredDocuments { bodies }),
        };
        Record::of_value(stored.encode_to_vec())
    }

    /// Returns `None` for a malformed record.
    pub(crate) fn decode(record: &Record) -> Option<Self> {
        let stored = StoredImage::decode(&*record.value).ok()?;
        let digest =
            |it: &StoredDigest| Digest::from_raw(Function::Sha256, &it.sha256, it.size_bytes).ok();
        let variable = |text: &String| text.split_once('=').map(|(k, v)| (k.into(), v.into()));
        Some(Self {
            target: stored.target.try_into().ok()?,
            manifest: digest(&stored.manifest?)?,
            layers: stored.layers.iter().map(digest).collect::<Option<_>>()?,
            environment: stored.environment.iter().map(variable).collect::<Option<_>>()?,
            entrypoint: stored.knows_entrypoint.then_some(stored.entrypoint),
            documents: stored.documents.map(|documents| documents.bodies),
            confirmed: UNIX_EPOCH.checked_add(Duration::from_millis(stored.confirmed_ms))?,
        })
    }
}

/// Identifies the credentials with which a record was resolved: none, the operator's, or a hash of
/// a client's. It is part of record names, so its form must not change.
#[derive(Clone, Debug)]
pub(crate) struct CredentialsId(String);

impl CredentialsId {
    pub(crate) fn record_name(&self, reference: &Reference, architecture: &str) -> RecordName {
        format!("image 1 {reference} {architecture} {}", self.0).as_str().into()
    }
}

/// Derives [`CredentialsId`]s, and caches the expensive password hashes.
pub(crate) struct CredentialsIds {
    hashed: Mutex<Cache<(String, PullCredentials), CredentialsId>>,
    hashing: Semaphore,
}

impl CredentialsIds {
    pub(crate) fn new() -> Self {
        let hashed = Mutex::new(Cache::new(MAX_CACHED_HASHES));
        Self { hashed, hashing: Semaphore::new(HASHED_AT_ONCE) }
    }

    pub(crate) async fn of(
        &self,
        pull: &ImageRequest,
        reference: &Reference,
        credentials: &CredentialsSource,
    ) -> Result<CredentialsId, Error> {
        let credentials = match credentials {
            CredentialsSource::Anonymous | CredentialsSource::FailedHelper(_) => {
                return Ok(CredentialsId("anonymous".to_owned()));
            }
            // Every client may use the operator's credentials, so the ID omits the password. The
            // records then survive its rotation.
            CredentialsSource::Operator(_) => return Ok(CredentialsId("operator".to_owned())),
            CredentialsSource::Client(credentials) => credentials,
        };
        // The salt cannot be random, because every node must find the record from the credentials
        // alone.
        let salt = format!("{}\0{}\0{}", pull.instance, reference.registry(), credentials.username);
        let key = (salt, credentials.clone());
        if let Some(credentials_id) = lock(&self.hashed).get(&key) {
            return Ok(credentials_id.clone());
        }
        let _permit = self.hashing.acquire().await;
        let hashed = bbb_sync::spawn_blocking(move || {
            let (salt, credentials) = &key;
            (hash_credentials(salt, credentials), key)
        })
        .await;
        let (credentials_id, key) = hashed
            .map_err(|error| Error::unavailable("hashing a login", io::Error::other(error)))?;
        lock(&self.hashed).insert(key, credentials_id.clone());
        Ok(credentials_id)
    }
}

fn hash_credentials(salt: &str, credentials: &PullCredentials) -> CredentialsId {
    let mut hash = [0; 32];
    let password = credentials.password.as_bytes();
    let algorithm = pbkdf2::PBKDF2_HMAC_SHA512;
    pbkdf2::derive(algorithm, PBKDF2_ITERATIONS, salt.as_bytes(), password, &mut hash);
    CredentialsId(format!("login:{}", const_hex::encode(hash)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn record_round_trips_as_the_released_sample() {
        let digest = |text: &str| Digest::of(Function::Sha256, text.as_bytes());
        let record = ImageRecord {
            target: [7; 32],
            manifest: digest("manifest"),
            layers: vec![digest("a"), digest("bb")],
            environment: vec![("A".into(), "b=c".into()), ("D".into(), String::new())],
            entrypoint: Some(vec!["/start".into()]),
            documents: Some(vec!["{}".into()]),
            confirmed: UNIX_EPOCH + Duration::from_millis(1234),
        };
        assert_eq!(
            *record.encode().value,
            *include_bytes!("../../../../tests/released/image-1.pb")
        );
        assert_eq!(ImageRecord::decode(&record.encode()), Some(record));
        assert_eq!(ImageRecord::decode(&Record::default()), None);
    }

    #[tokio::test]
    async fn record_names_are_stable() {
        let pull = ImageRequest {
            instance: "main".parse().unwrap(),
            reference: "docker://debian".to_owned(),
            architecture: "amd64".to_owned(),
            credentials: None,
        };
        let reference = pull.reference.parse().unwrap();
        let credentials = CredentialsSource::Client(PullCredentials {
            username: "me".into(),
            password: "secret".into(),
        });
        let credentials_id =
            CredentialsIds::new().of(&pull, &reference, &credentials).await.unwrap();
        // From Python's `hashlib.pbkdf2_hmac`.
        let hash = "e0a7b5544f56d2022a66cc60626d8879b4b1607cd9d85e3e581e8627ba29abe3";
        let expected =
            format!("image 1 docker://docker.io/library/debian:latest amd64 login:{hash}");
        assert_eq!(credentials_id.record_name(&reference, "amd64").to_string(), expected);
    }
}
