//! The trait through which workers get container images, with its request and result types. It
//! hides whether this node or another one contacts the registry.

use std::{fmt, sync::Arc};

use bbb_digest::{Digest, InstanceName};
use bbb_dyn_async::dyn_async;
use bytes::Bytes;
use tokio::sync::watch;

/// As [`ImageRequest::architecture`], asks for the named manifest or index itself, whatever its
/// platform and media types. The answer may be an attestation, so it must not be unpacked.
///
/// The architecture is a part of a record's name, so no other request gets such an answer.
pub const ANY_ARCHITECTURE: &str = "any";

/// Resolves references to images and brings their layers into the CAS.
#[dyn_async]
pub trait ImageSource: Send + Sync + 'static {
    /// The image that a reference names. Called for every action, so a recent answer comes from
    /// memory.
    ///
    /// # Errors
    /// See [`PullError`].
    async fn resolve(&self, pull: &ImageRequest) -> Result<Arc<Image>, PullError>;

    /// Makes sure that the CAS of the instance has all layers of `image`.
    ///
    /// # Errors
    /// See [`PullError`].
    async fn fetch_layers(
        &self,
        pull: &ImageRequest,
        image: &Image,
        progress: &watch::Sender<PullProgress>,
    ) -> Result<(), PullError>;
}

/// A request for an image.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct ImageRequest {
    /// The instance whose stores hold the image.
    pub instance: InstanceName,
    /// The reference as the user wrote it, with `docker://`.
    pub reference: String,
    /// The architecture, in the spelling of OCI: `amd64` or `arm64`. Or [`ANY_ARCHITECTURE`].
    pub architecture: String,
    /// The client's credentials. Without them, the operator's apply.
    pub credentials: Option<PullCredentials>,
}

/// A user name and password for a registry.
#[derive(Clone, PartialEq, Eq, Hash)]
pub struct PullCredentials {
    /// The user name.
    pub username: String,
    /// The password or access token.
    pub password: String,
}

impl fmt::Debug for PullCredentials {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("PullCredentials")
    }
}

/// An image for one architecture.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Image {
    /// The SHA-256 digest of the manifest for the architecture.
    pub manifest: Digest,
    /// A reference by digest to what was asked for, which may be an index:
    /// `docker://HOST/NAME@sha256:HEX`.
    pub digest_reference: String,
    /// The SHA-256 digests of the layer archives as the registry serves them, the lowest first.
    pub layers: Vec<Digest>,
    /// The configuration's `Env`.
    pub environment: Vec<(String, String)>,
    /// Its `Entrypoint`. `None` if that is unusable, or if the image's record lacks it.
    pub entrypoint: Option<Vec<String>>,
    /// Any indexes, the manifest and the configuration, in this order and as the registry has sent
    /// them. Empty if they are too large, or if the record lacks them.
    pub documents: Vec<Bytes>,
    /// Why the registry could not confirm that the tag still names this image. `None` unless an
    /// outage has forced the use of a stale record.
    pub unconfirmed: Option<String>,
}

impl Image {
    /// The size of all packed layers, which is the final value of [`PullProgress::bytes`].
    pub fn packed_bytes(&self) -> u64 {
        self.layers.iter().map(Digest::size_bytes).fold(0, u64::saturating_add)
    }
}

/// The download progress of an image's layers.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct PullProgress {
    /// This many layers, from the lowest, are in the CAS.
    pub stored_layers: usize,
    /// The bytes of all layers that have arrived.
    pub bytes: u64,
}

/// Why an image is not available. No text contains a password or token.
#[derive(Debug, thiserror::Error)]
pub enum PullError {
    /// The reference is malformed.
    #[error("{0}")]
    Invalid(String),
    /// The registry and all its mirrors say that the tag or digest does not exist.
    #[error("{0}")]
    Absent(String),
    /// Another attempt would fail too: the image is broken, too large, forbidden or for another
    /// architecture, or the credentials were refused.
    #[error("{0}")]
    Refused(String),
    /// The registry did not answer, even after retries.
    #[error("{0}")]
    Unreachable(String),
    /// The store failed.
    #[error(transparent)]
    Storage(#[from] bbb_store::Error),
}

impl Clone for PullError {
    fn clone(&self) -> Self {
        match self {
            Self::Invalid(why) => Self::Invalid(why.clone()),
            Self::Absent(why) => Self::Absent(why.clone()),
            Self::Refused(why) => Self::Refused(why.clone()),
            Self::Unreachable(why) => Self::Unreachable(why.clone()),
            Self::Storage(error) => Self::Storage(error.duplicate()),
        }
    }
}
