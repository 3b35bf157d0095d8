//! A worker's cache of unpacked container images: pins an image for a task, and pulls and unpacks
//! it first if needed.
//!
//! Guarantees:
//! - An image is unpacked once for any number of waiters, and to the end even if they leave.
//! - An image does not change, and is not removed, while it is pinned.
//! - Images count against the store's limit from their first byte, and are evicted in LRU order
//!   with its blobs.
//! - A failure leaves no files.
//! - After a restart, an image is used only if it is known to be complete on the device.

mod folder;
mod image;
mod lifetime;
mod unpacking;

use std::{
    collections::HashMap,
    io,
    path::PathBuf,
    sync::{Arc, Mutex},
    time::Duration,
};

use bbb_digest::Digest;
use bbb_disk::ExternalEntries;
use bbb_lifecycle::TaskGroup;
use bbb_registry::{Image, ImageRequest, ImageSource};
use bbb_store::Cas;
use bbb_sync::{lock, with_causes};
use tokio::{
    sync::{Semaphore, SemaphorePermit, watch},
    time::Instant,
};

use crate::{ImageError, ImageStats};
pub use image::PinnedImage;
use image::UnpackedImage;
use unpacking::Unpacking;

/// The most images that are pulled and unpacked at once. Others wait.
const MAX_UNPACKINGS: usize = 4;

/// The most layers that are decompressed and written at once. Each takes two threads.
const MAX_LAYERS_AT_ONCE: usize = 2;

/// How long a failure answers further requests for the image.
const FAILURE_LIFETIME: Duration = Duration::from_secs(10);

/// The most failures that are remembered.
const MAX_FAILURES: usize = 256;

/// How often a request waits for an unpacking that was started with other credentials or for
/// another instance, and whose failure therefore need not apply to this request.
const MAX_ATTEMPTS: usize = 4;

/// The unpacked images of a node, by the digest of their manifest.
pub struct UnpackedImages {
    folder: PathBuf,
    store: Arc<dyn ExternalEntries>,
    /// Runs unpackings and removals. Files that they leave at shutdown are removed at the next
    /// start.
    tasks: TaskGroup,
    table: Mutex<ImageTable>,
    /// Whether the images of the previous process are in the table.
    is_restored: watch::Sender<bool>,
    unpacking_permits: Semaphore,
    layer_permits: Semaphore,
    /// Locked during `syncfs`, so that it occupies only one thread.
    syncing: tokio::sync::Mutex<()>,
}

/// How far an image has come. The bytes are those of the packed layers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ImageProgress {
    /// Layers are still being downloaded.
    Pulling {
        /// How much has arrived.
        bytes: u64,
        /// The size of all layers.
        total_bytes: u64,
    },
    /// All layers have arrived.
    Unpacking {
        /// How much has been unpacked.
        bytes: u64,
        /// The size of all layers.
        total_bytes: u64,
    },
}

#[derive(Default)]
struct ImageTable {
    ready: HashMap<Digest, Arc<UnpackedImage>>,
    /// Each receiver is a waiter.
    in_flight: HashMap<Digest, watch::Sender<UnpackingState>>,
    failures: HashMap<Digest, Arc<Failure>>,
    /// Only the counts are kept up to date.
    counts: ImageStats,
}

/// The state of an unpacking, as its waiters see it.
#[derive(Clone)]
enum UnpackingState {
    Running(ImageProgress),
    /// The pin keeps the image until the last waiter has its own.
    Ready(PinnedImage),
    Failed(Arc<Failure>),
}

struct Failure {
    error: ImageError,
    pull: ImageRequest,
    at: Instant,
}

impl UnpackedImages {
    /// Takes over `folder`, which must be on the store's file system, and closes it to other users.
    /// In the background, adopts the complete images of the previous process and removes everything
    /// else.
    ///
    /// # Errors
    /// If the folder cannot be created or read.
    pub fn start(
        folder: PathBuf,
        store: Arc<dyn ExternalEntries>,
        tasks: &TaskGroup,
    ) -> io::Result<Arc<Self>> {
        let found = folder::take_over(&folder)?;
        let images = Arc::new(Self {
            folder,
            store,
            tasks: tasks.clone(),
            table: Mutex::default(),
            is_restored: watch::Sender::new(false),
            unpacking_permits: Semaphore::new(MAX_UNPACKINGS),
            layer_permits: Semaphore::new(MAX_LAYERS_AT_ONCE),
            syncing: tokio::sync::Mutex::default(),
        });
        images.tasks.spawn_until_stop("image restore", Arc::clone(&images).restore(found));
        Ok(images)
    }

    /// Pins an image, after pulling and unpacking it if needed. `cas` is that of the pull's
    /// instance. `on_progress` is called for each percent of each stage, and not at all if the
    /// image is ready.
    ///
    /// The caller must have resolved `pull` to `image`: no further permission is checked for an
    /// image that is ready.
    ///
    /// # Errors
    /// See [`ImageError`].
    pub async fn get(
        self: &Arc<Self>,
        source: &Arc<dyn ImageSource>,
        pull: &ImageRequest,
        image: &Arc<Image>,
        cas: &Arc<dyn Cas>,
        on_progress: &(dyn Fn(ImageProgress) + Send + Sync),
    ) -> Result<PinnedImage, ImageError> {
        let stop = self.tasks.stop();
        if !*self.is_restored.borrow() {
            let mut is_restored = self.is_restored.subscribe();
            let restored = async { is_restored.wait_for(|done| *done).await.is_ok() };
            stop.until_requested(restored).await.ok_or_else(stopping)?;
        }
        let mut attempts = 0;
        loop {
            let states = {
                let mut table = lock(&self.table);
                if let Some(pinned) = self.pin(&mut table, image.manifest) {
                    return Ok(pinned);
                }
                let failure = table.failures.get(&image.manifest);
                if let Some(failure) = failure.filter(|it| it.is_recent() && it.applies_to(pull)) {
                    return Err(failure.error.duplicate());
                }
                match table.in_flight.get(&image.manifest) {
                    Some(state) => state.subscribe(),
                    None => self.start_unpacking(
                        &mut table,
                        Unpacking::new(self, source, pull, image, cas),
                    ),
                }
            };
            attempts += 1;
            match stop.until_requested(outcome(states, on_progress)).await.flatten() {
                Some(Ok(pinned)) => return Ok(pinned),
                Some(Err(failure)) if !failure.applies_to(pull) && attempts < MAX_ATTEMPTS => {}
                Some(Err(failure)) if !failure.applies_to(pull) => {
                    let what = "pulls of it for other logins or instances keep failing";
                    return Err(io::Error::other(what).into());
                }
                Some(Err(failure)) => return Err(failure.error.duplicate()),
                None => return Err(stopping()),
            }
        }
    }

    /// The images now, and the counts so far.
    pub fn stats(&self) -> ImageStats {
        let table = lock(&self.table);
        ImageStats {
            ready: table.ready.len(),
            ready_bytes: table.ready.values().map(|image| image.tree.bytes).sum(),
            preparing: table.in_flight.len(),
            ..table.counts
        }
    }

    /// Adds to the counts.
    pub(crate) fn count(&self, add: impl FnOnce(&mut ImageStats)) {
        add(&mut lock(&self.table).counts);
    }

    fn start_unpacking(
        self: &Arc<Self>,
        table: &mut ImageTable,
        unpacking: Unpacking,
    ) -> watch::Receiver<UnpackingState> {
        let states = unpacking.state.subscribe();
        table.in_flight.insert(unpacking.image.manifest, unpacking.state.clone());
        self.tasks.spawn_until_stop("image unpacking", Arc::clone(self).unpack(unpacking));
        states
    }

    /// Runs an unpacking and publishes its outcome.
    async fn unpack(self: Arc<Self>, unpacking: Unpacking) {
        let manifest = unpacking.image.manifest;
        let Some(_permit) = self.permit_while_wanted(&unpacking).await else { return };
        let started = Instant::now();
        let outcome = unpacking.run().await;
        let image = &unpacking.image.digest_reference;
        let mut table = lock(&self.table);
        table.in_flight.remove(&manifest);
        let state = match outcome {
            Ok((pinned, sync_fd)) => {
                let seconds = started.elapsed().as_secs_f32();
                tracing::info!(image, bytes = pinned.bytes(), seconds, "Unpacked an image");
                table.counts.unpacked += 1;
                table.failures.remove(&manifest);
                self.insert(&mut table, Arc::clone(pinned.unpacked()));
                let confirming =
                    Arc::clone(&self).sync_and_mark(Arc::clone(pinned.unpacked()), sync_fd);
                self.tasks.spawn_until_stop("image sync", confirming);
                UnpackingState::Ready(pinned)
            }
            Err(error) => {
                tracing::warn!(
                    id = "image_failed",
                    image,
                    error = with_causes(&error),
                    "Failed to provide an image; the actions that wait for it fail. See docs/reference/registries.md#errors"
                );
                table.counts.failed += 1;
                let pull = unpacking.pull.clone();
                let failure = Arc::new(Failure { error, pull, at: Instant::now() });
                table.failures.retain(|_, failure| failure.is_recent());
                if table.failures.len() < MAX_FAILURES {
                    table.failures.insert(manifest, Arc::clone(&failure));
                }
                UnpackingState::Failed(failure)
            }
        };
        unpacking.state.send_replace(state);
    }

    /// Waits for a permit to unpack. Gives up if all waiters leave first, so that the waiters bound
    /// the queue.
    async fn permit_while_wanted(&self, unpacking: &Unpacking) -> Option<SemaphorePermit<'_>> {
        let mut permit = std::pin::pin!(self.unpacking_permits.acquire());
        loop {
            tokio::select! {
                biased;
                permit = &mut permit => return permit.ok(),
                () = unpacking.state.closed() => {}
            }
            let mut table = lock(&self.table);
            if unpacking.state.is_closed() {
                table.in_flight.remove(&unpacking.image.manifest);
                return None;
            }
        }
    }
}

impl Failure {
    fn is_recent(&self) -> bool {
        self.at.elapsed() < FAILURE_LIFETIME
    }

    fn applies_to(&self, pull: &ImageRequest) -> bool {
        !self.error.depends_on_pull() || self.pull == *pull
    }
}

/// Reports the progress of an unpacking until it ends. Returns `None` if it was dropped.
async fn outcome(
    mut states: watch::Receiver<UnpackingState>,
    on_progress: &(dyn Fn(ImageProgress) + Send + Sync),
) -> Option<Result<PinnedImage, Arc<Failure>>> {
    loop {
        let state = states.borrow_and_update().clone();
        match state {
            UnpackingState::Running(progress) => on_progress(progress),
            UnpackingState::Ready(pinned) => return Some(Ok(pinned)),
            UnpackingState::Failed(failure) => return Some(Err(failure)),
        }
        states.changed().await.ok()?;
    }
}

fn stopping() -> ImageError {
    io::Error::other("the node is stopping").into()
}

/// Runs file system work on a blocking thread.
async fn blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> io::Result<T> {
    bbb_sync::spawn_blocking(work).await.map_err(io::Error::other)
}
