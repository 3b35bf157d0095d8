//! The images that the Docker daemon of one action pulls. They come from the cluster's
//! [`ImageSource`], so its cache, its registry credentials and the operator's rules apply.

use std::{
    collections::{BTreeMap, BTreeSet, HashMap},
    sync::{Arc, Mutex},
};

use bbb_digest::{Digest, Function};
use bbb_images::{ARCHITECTURE, registry_credentials_for};
use bbb_registry::{Image, ImageRequest, ImageSource, PullError, oci_digest};
use bbb_store::ReadOptions;
use bbb_sync::{lock, with_causes};
use bbb_worker::LoadedAction;
use bytes::Bytes;
use futures::{Stream, TryStreamExt as _};
use tokio::sync::{Semaphore, SetOnce, watch};

/// How many images one action may pull.
const MAX_IMAGES: usize = 128;

/// The limits on the refusals in the response's message.
const MAX_REFUSALS: usize = 16;
const MAX_REFUSAL_BYTES: usize = 1 << 10;

/// One more than Docker's parallel downloads. A node drops an external worker that asks too much
/// at once.
const MAX_CONCURRENT_CALLS: usize = 4;

pub(crate) struct Pulls {
    source: Arc<dyn ImageSource>,
    action: Arc<LoadedAction>,
    calls: Semaphore,
    state: Mutex<PullState>,
    storage_fault: SetOnce<String>,
}

#[derive(Default)]
struct PullState {
    /// By reference, so that a tag means one image for the whole action.
    images: BTreeMap<String, Arc<Image>>,
    /// The parts of those images by [`oci_digest`]. The action can read no other blob of the CAS.
    contents: HashMap<String, ImageBlob>,
    refusals: BTreeSet<String>,
}

/// A part of an image.
#[derive(Clone)]
pub(crate) enum ImageBlob {
    /// An index, a manifest or a configuration.
    Document(Bytes),
    Layer(Layer),
}

#[derive(Clone)]
pub(crate) struct Layer {
    pub(crate) digest: Digest,
    image: Arc<Image>,
}

impl Pulls {
    pub(crate) fn new(source: Arc<dyn ImageSource>, action: Arc<LoadedAction>) -> Self {
        let calls = Semaphore::new(MAX_CONCURRENT_CALLS);
        Self { source, action, calls, state: Mutex::default(), storage_fault: SetOnce::new() }
    }

    /// The index or manifest that `reference` names. The image's other parts can be read
    /// afterwards.
    pub(crate) async fn resolve(&self, reference: String) -> Result<Bytes, PullError> {
        let resolving = async {
            let image = self.image(reference).await?;
            image.documents.first().cloned().ok_or_else(|| {
                PullError::Refused(format!(
                    "the manifest and configuration of {} are too large, or only a node of 0.2.0 \
                     has read them",
                    image.digest_reference
                ))
            })
        };
        resolving.await.inspect_err(|error| self.record_failure(error))
    }

    async fn image(&self, reference: String) -> Result<Arc<Image>, PullError> {
        if let Some(known) = lock(&self.state).images.get(&reference) {
            return Ok(Arc::clone(known));
        }
        let _permit = self.calls.acquire().await;
        if lock(&self.state).images.len() >= MAX_IMAGES {
            return Err(PullError::Refused(format!("an action may pull {MAX_IMAGES} images")));
        }
        let image = self.source.resolve(&self.image_request_of(&reference)).await?;
        let PullState { images, contents, .. } = &mut *lock(&self.state);
        let image = images.entry(reference).or_insert(image);
        for &digest in &image.layers {
            let layer = Layer { digest, image: Arc::clone(image) };
            contents.insert(oci_digest(digest), ImageBlob::Layer(layer));
        }
        for body in &image.documents {
            let digest = Digest::of(Function::Sha256, body);
            contents.insert(oci_digest(digest), ImageBlob::Document(body.clone()));
        }
        Ok(Arc::clone(image))
    }

    /// The part of a resolved image that has this digest.
    pub(crate) fn content(&self, digest: &str) -> Option<ImageBlob> {
        lock(&self.state).contents.get(digest).cloned()
    }

    /// The packed bytes of a layer, once the cluster has its image.
    pub(crate) async fn read(
        self: Arc<Self>,
        Layer { digest, image }: Layer,
    ) -> Result<impl Stream<Item = Result<Bytes, PullError>>, PullError> {
        let opening = async {
            let _permit = self.calls.acquire().await;
            let pull = self.image_request_of(&image.digest_reference);
            self.source.fetch_layers(&pull, &image, &watch::Sender::default()).await?;
            Ok(self.action.stores.cas.get(digest, ReadOptions::ALL).await?)
        };
        let blob = opening.await.inspect_err(|error| self.record_failure(error))?;
        Ok(blob.into_stream().err_into().inspect_err(move |error| self.record_failure(error)))
    }

    /// Waits until the cluster's store fails a pull, and returns the cause.
    pub(crate) async fn storage_fault(&self) -> String {
        self.storage_fault.wait().await.clone()
    }

    pub(crate) fn has_refusals(&self) -> bool {
        !lock(&self.state).refusals.is_empty()
    }

    /// The pulled and the refused images, for the response's message, because tests often hide
    /// Docker's errors.
    pub(crate) fn notes(&self) -> Vec<String> {
        let state = lock(&self.state);
        let pulled = state.images.values().map(|image| match &image.unconfirmed {
            None => format!("Docker asked for {}", image.digest_reference),
            Some(why) => {
                format!(
                    "Docker asked for {}, whose tag may have moved: {why}",
                    image.digest_reference
                )
            }
        });
        let refused =
            state.refusals.iter().map(|why| format!("Docker did not get an image: {why}"));
        pulled.chain(refused).collect::<BTreeSet<_>>().into_iter().collect()
    }

    fn image_request_of(&self, reference: &str) -> ImageRequest {
        let submission = &self.action.task.submission;
        ImageRequest {
            instance: submission.key.instance.clone(),
            reference: reference.to_owned(),
            architecture: ARCHITECTURE.to_owned(),
            credentials: registry_credentials_for(reference, submission, self.action.properties()),
        }
    }

    fn record_failure(&self, error: &PullError) {
        let mut why = with_causes(error);
        why.truncate(why.floor_char_boundary(MAX_REFUSAL_BYTES));
        let refusals = &mut lock(&self.state).refusals;
        if let PullError::Storage(_) = error {
            let _first_counts = self.storage_fault.set(why);
        } else if refusals.len() < MAX_REFUSALS {
            refusals.insert(why);
        }
    }
}
