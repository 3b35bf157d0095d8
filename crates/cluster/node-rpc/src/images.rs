//! Forwards each container image pull to one node, so that the cluster downloads an image from its
//! registry only once. Rendezvous hashing of the repository name picks that node, the owner.
//!
//! A node pulls for itself if the owner is slow or gone, or fails. The owner may lack
//! credentials or a route to the registry that this node has.

mod service;
mod wire;

use std::{sync::Arc, time::Duration};

use bbb_digest::{Digest, Function};
use bbb_dyn_async::dyn_async;
use bbb_membership::ClusterView;
use bbb_registry::{
    Image, ImageRequest, ImageResolution, ImageSource, PullError, PullProgress, RecentImages,
    Reference, Registries,
};
use tokio::{
    sync::{Semaphore, SemaphorePermit, watch},
    time::Instant,
};

pub use service::ImagesService;

pub use self::wire::{image as write_image, read_image};
use crate::{
    CallError, Connections, Peer,
    call::{PeerScope, WaitsFor},
    proto::{FetchLayersRequest, FetchLayersResponse, ResolveImageRequest, ResolveImageResponse},
};

const RESOLVE: &str = "/bbb.peer.v1.Images/Resolve";
const FETCH_LAYERS: &str = "/bbb.peer.v1.Images/FetchLayers";

/// Maximum number of forwarded calls in flight; further ones run locally. Each occupies a stream of
/// a connection that also carries blobs and results.
const MAX_FORWARDED: usize = 256;

/// The [`ImageSource`] of a node in a cluster. This node checks its own rules for allowed images
/// and sizes, even if the owner pulls.
pub struct SharedImages {
    /// Caches resolved references, and recent failures.
    recent: RecentImages,
    forwarder: Arc<Forwarder>,
}

struct Forwarder {
    local: Registries,
    view: watch::Receiver<Arc<ClusterView>>,
    connections: Arc<Connections>,
    /// One permit for each forwarded call in flight.
    calls: Semaphore,
}

impl SharedImages {
    /// Creates a source that picks owners from `view`. Serve the same `local` with
    /// [`ImagesService`].
    pub fn new(
        local: Registries,
        view: watch::Receiver<Arc<ClusterView>>,
        connections: Arc<Connections>,
    ) -> Self {
        let recent = RecentImages::new(local.settings().failure_remembered_for);
        let calls = Semaphore::new(MAX_FORWARDED);
        Self { recent, forwarder: Arc::new(Forwarder { local, view, connections, calls }) }
    }
}

#[dyn_async]
impl ImageSource for SharedImages {
    async fn resolve(&self, pull: &ImageRequest) -> Result<Arc<Image>, PullError> {
        let look_up = || Arc::clone(&self.forwarder).resolve(pull.clone());
        Ok(self.recent.get(pull, look_up).await?.image)
    }

    async fn fetch_layers(
        &self,
        pull: &ImageRequest,
        image: &Image,
        progress: &watch::Sender<PullProgress>,
    ) -> Result<(), PullError> {
        let Forwarder { local, .. } = &*self.forwarder;
        let reference = local.admit(pull)?;
        local.admit_size(&reference, image)?;
        if let Some((owner, _call)) = self.forwarder.owner(pull, &reference)
            && !local.has_layers(pull, image).await?
            && let Err(error) = self.forwarder.fetch_layers_at(&owner, pull, image, progress).await
        {
            tracing::debug!(owner = %owner.id, image = %reference, %error, "Pull at the owner failed; pulling locally");
        }
        // After the owner's success, this only checks that the layers are visible from here.
        local.fetch_layers(pull, image, progress).await
    }
}

impl Forwarder {
    async fn resolve(self: Arc<Self>, pull: ImageRequest) -> Result<ImageResolution, PullError> {
        let reference = self.local.admit(&pull)?;
        if let Some((owner, _call)) = self.owner(&pull, &reference) {
            match self.resolve_at(&owner, &pull).await {
                Ok(resolved) => {
                    self.local.admit_size(&reference, &resolved.image)?;
                    return Ok(resolved);
                }
                Err(error) => {
                    tracing::debug!(owner = %owner.id, image = %reference, %error, "Resolving at the owner failed; resolving locally");
                }
            }
        }
        self.local.resolve_with_expiry(&pull).await
    }

    /// The other node to ask, and the permit for the call. All tags of a repository have one owner,
    /// because they share layers and registry tokens. `None` if this node must pull: it is the
    /// owner, or has [`MAX_FORWARDED`] calls in flight.
    fn owner(
        &self,
        pull: &ImageRequest,
        reference: &Reference,
    ) -> Option<(Arc<Peer>, SemaphorePermit<'_>)> {
        let name = format!("{}\0{}", pull.instance, reference.name());
        let key = Digest::of(Function::Sha256, name.as_bytes());
        let view = Arc::clone(&self.view.borrow());
        let [first, ..] = view.owners(key.hash());
        let owner = first.filter(|owner| **owner != view.own().id)?;
        Some((self.connections.to(owner), self.calls.try_acquire().ok()?))
    }

    async fn resolve_at(
        &self,
        owner: &Peer,
        pull: &ImageRequest,
    ) -> Result<ImageResolution, CallError> {
        // The expiry counts from before the call, so this node never caches the resolution for
        // longer than the owner.
        let started = Instant::now();
        let permits = owner.acquire_permits(WaitsFor::ExternalServer)?;
        let request = ResolveImageRequest { pull: Some(wire::pull(pull)) };
        let within = self.connections.timeouts().image_resolved;
        let answer: ResolveImageResponse = owner.call(permits, RESOLVE, request, within).await?;
        let image = read_image(answer.image).map_err(|it| CallError::Refused(Box::new(it)))?;
        Ok(ImageResolution {
            image: Arc::new(image),
            expires: started
                .checked_add(Duration::from_millis(answer.valid_for_ms))
                .unwrap_or(started),
        })
    }

    async fn fetch_layers_at(
        &self,
        owner: &Peer,
        pull: &ImageRequest,
        image: &Image,
        progress: &watch::Sender<PullProgress>,
    ) -> Result<(), CallError> {
        let permits = owner.acquire_permits(WaitsFor::ExternalServer)?;
        let request =
            FetchLayersRequest { pull: Some(wire::pull(pull)), image: Some(wire::image(image)) };
        let within = self.connections.timeouts().image_progress;
        let (mut message, mut rest) = owner
            .server_streaming(permits, PeerScope::AllTiers, FETCH_LAYERS, request, within)
            .await?;
        while let Some(FetchLayersResponse { layers, bytes }) = message {
            progress.send_replace(PullProgress {
                stored_layers: image.layers.len().min(layers as usize),
                bytes,
            });
            message = rest.next(within).await?;
        }
        Ok(())
    }
}
