//! The `bbb.peer.v1.Images` gRPC service: resolves and pulls container images for other nodes.
//! `images.rs` is its client.

use bbb_registry::{ImageSource as _, PullError, PullProgress, Registries};
use futures::{
    StreamExt as _, future,
    stream::{self, BoxStream},
};
use tokio::{sync::watch, time::Instant};
use tonic::{Request, Response, Status};

use super::wire;
use crate::proto::{
    FetchLayersRequest, FetchLayersResponse, ResolveImageRequest, ResolveImageResponse,
    images_server::{Images, ImagesServer},
};

/// The largest accepted request. An image's lists of layers and variables take less than half of
/// that.
const MAX_MESSAGE_BYTES: usize = 1 << 20;

/// Implements `bbb.peer.v1.Images`. It pulls on this node, so that calls cannot loop.
#[derive(Debug)]
pub struct ImagesService {
    local: Registries,
}

impl ImagesService {
    /// Creates the server. Serve it to nodes only.
    pub fn new(local: Registries) -> ImagesServer<Self> {
        ImagesServer::new(Self { local }).max_decoding_message_size(MAX_MESSAGE_BYTES)
    }
}

#[tonic::async_trait]
impl Images for ImagesService {
    type FetchLayersStream = BoxStream<'static, Result<FetchLayersResponse, Status>>;

    async fn resolve(
        &self,
        request: Request<ResolveImageRequest>,
    ) -> Result<Response<ResolveImageResponse>, Status> {
        let pull = wire::read_pull(request.into_inner().pull)?;
        let resolved = self.local.resolve_with_expiry(&pull).await.map_err(status)?;
        let valid_for = resolved.expires.saturating_duration_since(Instant::now());
        Ok(Response::new(ResolveImageResponse {
            image: Some(wire::image(&resolved.image)),
            valid_for_ms: valid_for.as_millis() as u64,
        }))
    }

    async fn fetch_layers(
        &self,
        request: Request<FetchLayersRequest>,
    ) -> Result<Response<Self::FetchLayersStream>, Status> {
        let FetchLayersRequest { pull, image } = request.into_inner();
        let pull = wire::read_pull(pull)?;
        let image = wire::read_image(image)?;
        let local = self.local.clone();
        let (progress, mut changes) = watch::channel(PullProgress::default());
        changes.mark_changed();
        // The response drives the fetch, so a caller that leaves stops waiting for the downloads.
        let fetch = async move { local.fetch_layers(&pull, &image, &progress).await };
        let failure = stream::once(fetch)
            .filter_map(|fetched| future::ready(fetched.err().map(|error| Err(status(error)))));
        // This ends when the fetch drops the sender.
        let reports = stream::unfold(changes, |mut changes| async move {
            changes.changed().await.ok()?;
            let PullProgress { stored_layers: layers, bytes } = *changes.borrow_and_update();
            Some((Ok(FetchLayersResponse { layers: layers as u32, bytes }), changes))
        });
        Ok(Response::new(stream::select(reports, failure).boxed()))
    }
}

fn status(error: PullError) -> Status {
    match error {
        PullError::Invalid(why) => Status::invalid_argument(why),
        PullError::Absent(why) | PullError::Refused(why) => Status::failed_precondition(why),
        PullError::Unreachable(_) | PullError::Storage(_) => Status::unavailable(error.to_string()),
    }
}
