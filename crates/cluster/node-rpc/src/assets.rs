//! Forwards remote asset fetches from the Fetch service to their owner node, so that concurrent
//! requests across the cluster share one download.
//!
//! The caller fetches the asset itself if the owner is unreachable or busy, or exceeds the fetch's
//! timeout.

use std::{fmt, sync::Arc, time::Duration};

use bbb_digest::Digest;
use bbb_membership::{ClusterView, MemberId};
use prost::Message;
use tokio::sync::{Semaphore, watch};

use crate::{Connections, call::WaitsFor};

const FETCH_BLOB: &str = "/build.bazel.remote.asset.v1.Fetch/FetchBlob";
const FETCH_DIRECTORY: &str = "/build.bazel.remote.asset.v1.Fetch/FetchDirectory";

/// Maximum number of forwarded fetches in flight; further ones run locally. Each occupies a stream
/// of a connection that also carries blobs and results.
const MAX_FORWARDED: usize = 256;

/// The kind of asset to fetch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Asset {
    /// A blob: `FetchBlobRequest`, `FetchBlobResponse`.
    Blob,
    /// A directory: `FetchDirectoryRequest`, `FetchDirectoryResponse`.
    Directory,
}

/// Forwards fetches to their owners.
pub struct SharedAssets {
    view: watch::Receiver<Arc<ClusterView>>,
    connections: Arc<Connections>,
    /// One permit for each forwarded fetch in flight.
    in_flight: Semaphore,
}

impl SharedAssets {
    /// Creates a forwarder that picks owners from `view`.
    pub fn new(view: watch::Receiver<Arc<ClusterView>>, connections: Arc<Connections>) -> Self {
        Self { view, connections, in_flight: Semaphore::new(MAX_FORWARDED) }
    }

    /// The node that owns a fetch, or `None` if no other node does.
    fn owner(&self, key: Digest) -> Option<MemberId> {
        let view = self.view.borrow();
        let [first, ..] = view.owners(key.hash());
        first.filter(|owner| **owner != view.own().id).cloned()
    }

    /// Sends `request` to the owner of `key`; `timeout` is that of the fetch itself. Returns `None`
    /// if the caller must fetch locally: this node is the owner, too many fetches are forwarded, or
    /// the call failed.
    pub async fn fetch<Q, A>(
        &self,
        asset: Asset,
        key: Digest,
        request: Q,
        timeout: Duration,
    ) -> Option<A>
    where
        Q: Message + 'static,
        A: Message + Default + 'static,
    {
        let owner = self.owner(key)?;
        let _permit = self.in_flight.try_acquire().ok()?;
        let path = match asset {
            Asset::Blob => FETCH_BLOB,
            Asset::Directory => FETCH_DIRECTORY,
        };
        let within = timeout.saturating_add(self.connections.timeouts().asset_forwarding);
        // The owner waits for an external server, so a timeout must not open its circuit breaker.
        match self.connections.call(&owner, WaitsFor::ExternalServer, path, request, within).await {
            Ok(answer) => {
                tracing::debug!(%owner, "an asset was fetched by its owner");
                Some(answer)
            }
            Err(error) => {
                tracing::debug!(%owner, %error, "Asset fetch at the owner failed; fetching locally");
                None
            }
        }
    }
}

impl fmt::Debug for SharedAssets {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SharedAssets").finish_non_exhaustive()
    }
}
