//! The request and response types that the gRPC services exchange with `Assets`.

use std::time::{Duration, SystemTime};

use bbb_digest::{Digest, Function, InstanceName};
use bbb_store::Provenance;

use crate::{AssetKind, AssetUri, Qualifiers, key::key};

/// The default and maximum fetch timeouts.
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(600);
const LONGEST_TIMEOUT: Duration = Duration::from_secs(3600);

/// A request to fetch an asset.
#[derive(Clone, Debug)]
pub struct AssetFetch {
    /// The REAPI instance whose stores hold the asset.
    pub instance: InstanceName,
    /// Blob or directory.
    pub kind: AssetKind,
    /// The digest function for the content.
    pub function: Function,
    /// The asset's URIs; at least one.
    pub uris: Vec<AssetUri>,
    /// With a URI, these identify the asset. They also carry the client's headers.
    pub qualifiers: Qualifiers,
    /// The timeout that the client requested; `None` for the default.
    pub timeout: Option<Duration>,
    /// The request's `oldest_content_accepted`.
    pub oldest: Option<SystemTime>,
    /// The requesting client, which is stored in the record of a download.
    pub writer: Provenance,
}

/// A request to associate URIs with content in the CAS.
#[derive(Clone, Debug)]
pub struct AssetPush {
    /// The REAPI instance whose stores hold the asset.
    pub instance: InstanceName,
    /// The asset's URIs; at least one.
    pub uris: Vec<AssetUri>,
    /// With a URI, these identify the asset. They also carry the client's headers.
    pub qualifiers: Qualifiers,
    /// Blob or directory.
    pub kind: AssetKind,
    /// The blob, or the root of the tree.
    pub content: Digest,
    /// Other blobs to retain with the asset.
    pub blobs: Vec<Digest>,
    /// Other trees to retain with the asset.
    pub directories: Vec<Digest>,
    /// When the asset expires; `None` if it has no expiry of its own.
    pub expires: Option<SystemTime>,
    /// The pushing client.
    pub writer: Provenance,
}

/// An asset that is available in the CAS.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FoundAsset {
    /// The index of the URI that provided the asset.
    pub uri_index: usize,
    /// The blob, or the root of the tree.
    pub content: Digest,
    /// When the asset expires; `None` if it has no expiry of its own.
    pub expires: Option<SystemTime>,
}

impl AssetFetch {
    /// Whether the request has an http or https URL and only supported qualifiers.
    pub fn has_origin(&self) -> bool {
        self.qualifiers.unsupported().is_empty() && self.uris.iter().any(|uri| uri.url().is_some())
    }

    /// The client's timeout or the default, capped at the maximum.
    pub fn effective_timeout(&self) -> Duration {
        self.timeout.unwrap_or(DEFAULT_TIMEOUT).min(LONGEST_TIMEOUT)
    }

    /// The key that deduplicates in-flight fetches across the cluster. It depends on the
    /// credentials, so it must not be persisted.
    pub fn key(&self) -> Digest {
        let mut bytes = format!("{:?}", self.instance).into_bytes();
        let credentials = self.qualifiers.credentials().fingerprint();
        bytes.extend_from_slice(credentials.hash());
        for uri in &self.uris {
            bytes.extend_from_slice(key(self.kind, self.function, uri, &self.qualifiers).hash());
        }
        Digest::of(Function::Sha256, &bytes)
    }
}
