//! Pulls and unpacks one image.
//!
//! Three things run at once: the source downloads layers into the CAS, each layer that has arrived
//! streams from the CAS into the [`FlatTree`] (one folder with all layers applied) on a blocking
//! thread, and the tree asks the disk store for space as it grows. When the async side is dropped,
//! the thread finds its channels closed and ends.

use std::{
    convert::Infallible,
    fs::File,
    io::{self, Read},
    sync::Arc,
};

use bbb_digest::Digest;
use bbb_disk::Reservation;
use bbb_registry::{Image, ImageRequest, ImageSource, PullProgress};
use bbb_store::{Cas, Error as Storage, ReadOptions};
use bytes::{Buf as _, Bytes};
use futures::{TryStreamExt as _, stream::BoxStream};
use tokio::sync::{Mutex, mpsc, oneshot, watch};

use super::{
    ImageProgress, UnpackedImages, UnpackingState, blocking,
    folder::ImageFolder,
    image::{FinishedTree, PinnedImage},
    lifetime::remove,
};
use crate::{FlatTree, ImageError, TreeError, TreeLimits, tree::read_accounts};

/// The most entries in all layers of an image. Large images for machine learning have a few hundred
/// thousand.
const MAX_ENTRIES: u64 = 2_000_000;

/// A growing tree reserves this much more than it needs, or a 64th of its limit if that is less.
const RESERVE_AHEAD_BYTES: u64 = 32 << 20;

/// The most pieces of a packed layer, of about a megabyte, that wait for the decompressor.
const MAX_PACKED_PIECES: usize = 2;

/// The work of providing one image.
pub(super) struct Unpacking {
    images: Arc<UnpackedImages>,
    source: Arc<dyn ImageSource>,
    cas: Arc<dyn Cas>,
    pub(super) pull: ImageRequest,
    pub(super) image: Arc<Image>,
    pub(super) state: watch::Sender<UnpackingState>,
    /// The size of the packed layers.
    total_bytes: u64,
    pulled: watch::Sender<PullProgress>,
    /// How much of the packed layers the tree has received.
    unpacked_bytes: watch::Sender<u64>,
}

/// The total that the tree needs, and where to send the total that is reserved.
type SpaceRequest = (u64, oneshot::Sender<u64>);

/// The blocking thread holds the lock while it writes.
type SharedTree = Arc<Mutex<FlatTree>>;

impl Unpacking {
    pub(super) fn new(
        images: &Arc<UnpackedImages>,
        source: &Arc<dyn ImageSource>,
        pull: &ImageRequest,
        image: &Arc<Image>,
        cas: &Arc<dyn Cas>,
    ) -> Self {
        let total_bytes = image.layers.iter().map(Digest::size_bytes).fold(0, u64::saturating_add);
        let progress = ImageProgress::Pulling { bytes: 0, total_bytes };
        Self {
            images: Arc::clone(images),
            source: Arc::clone(source),
            cas: Arc::clone(cas),
            pull: pull.clone(),
            image: Arc::clone(image),
            state: watch::Sender::new(UnpackingState::Running(progress)),
            total_bytes,
            pulled: watch::Sender::default(),
            unpacked_bytes: watch::Sender::default(),
        }
    }

    /// Returns the image, and a descriptor for `syncfs` that was opened before its files were
    /// written, and so reports their write errors.
    pub(super) async fn run(&self) -> Result<(PinnedImage, File), ImageError> {
        if self.total_bytes > self.images.max_image_bytes() {
            return Err(self.too_large(self.total_bytes));
        }
        let folder = ImageFolder::name(&self.images.folder, self.image.manifest);
        let mut space = self.images.store.reserve(0).await?;
        let added = async {
            let (tree, sync_fd) = self.write_tree(&folder, &mut space).await?;
            // Release the reservation before `add_to_disk_store` counts the image in the store.
            // Counting both at once could evict twice the image's size.
            space.release(u64::MAX);
            Ok((self.images.add_to_disk_store(tree).await?, sync_fd))
        };
        let added = added.await;
        if added.is_err() {
            remove(folder).await;
        }
        added
    }

    /// Downloads the layers and unpacks them into `folder`. Nothing writes there once this returns,
    /// so the caller can remove the folder after an error.
    async fn write_tree(
        &self,
        folder: &ImageFolder,
        space: &mut Reservation,
    ) -> Result<(FinishedTree, File), ImageError> {
        // The disk store raises this count when it notices lost writes or files. A change during
        // the unpacking means that the tree may be incomplete.
        let damage_count = self.images.store.damage_count();
        let limits = TreeLimits { bytes: self.images.max_image_bytes(), entries: MAX_ENTRIES };
        let (requests, requested) = mpsc::channel::<SpaceRequest>(1);
        let reserve = move |bytes| {
            let (answer, reserved) = oneshot::channel();
            requests.blocking_send((bytes, answer)).map_err(|_| abandoned())?;
            reserved.blocking_recv().map_err(|_| abandoned())
        };
        let new = folder.clone();
        let create = move || Ok((new.create()?, FlatTree::create(&new.root(), limits, reserve)?));
        let (sync_fd, tree) = blocking(create).await.flatten()?;
        let tree = Arc::new(Mutex::new(tree));
        let written = tokio::select! {
            written = async { tokio::try_join!(self.fetch(), self.apply_layers(&tree)) } => written,
            Err(error) = self.grant_space(requested, space) => Err(error),
            never = self.publish_progress() => match never {},
        };
        let bytes = tree.lock().await.bytes();
        written?;
        let root = folder.root();
        let accounts = blocking(move || read_accounts(&root)).await?;
        let accounts = accounts.map_err(|error| self.explain(error, None))?;
        let (store, root) = (Arc::clone(&self.images.store), folder.root());
        let watch = Arc::new(blocking(move || store.watch_tree(&root)).await??);
        if self.images.store.damage_count() != damage_count {
            return Err(
                io::Error::other("the disk of --cache_dir lost writes or files meanwhile").into()
            );
        }
        let tree = FinishedTree {
            manifest: self.image.manifest,
            folder: folder.clone(),
            bytes,
            accounts,
            watch,
            damage_count,
            is_synced: false.into(),
        };
        Ok((tree, sync_fd))
    }

    async fn fetch(&self) -> Result<(), ImageError> {
        self.source.fetch_layers(&self.pull, &self.image, &self.pulled).await?;
        self.pulled.send_replace(PullProgress {
            stored_layers: self.image.layers.len(),
            bytes: self.total_bytes,
        });
        Ok(())
    }

    async fn apply_layers(&self, tree: &SharedTree) -> Result<(), ImageError> {
        let mut pulled = self.pulled.subscribe();
        for (index, layer) in self.image.layers.iter().enumerate() {
            pulled
                .wait_for(|pulled| pulled.stored_layers > index)
                .await
                .map_err(io::Error::other)?;
            let _permit = self.images.layer_permits.acquire().await.map_err(io::Error::other)?;
            let packed = self.open_layer(*layer).await?;
            let (pieces, received) = mpsc::channel(MAX_PACKED_PIECES);
            let reader =
                PackedLayer { received, piece: Bytes::new(), left_bytes: layer.size_bytes() };
            let mut tree = Arc::clone(tree).lock_owned().await;
            let apply = async { Ok(blocking(move || tree.apply(reader)).await?) };
            // A failed read from the CAS makes a valid layer look truncated, so that error is
            // reported in preference to the unpacking error.
            let ((), applied) = tokio::try_join!(self.feed(packed, pieces), apply)?;
            applied.map_err(|error| self.explain(error, Some(index)))?;
        }
        let mut tree = Arc::clone(tree).lock_owned().await;
        blocking(move || tree.finish()).await?.map_err(|error| self.explain(error, None))
    }

    async fn open_layer(
        &self,
        layer: Digest,
    ) -> Result<BoxStream<'static, Result<Bytes, Storage>>, ImageError> {
        let blob = match self.cas.get(layer, ReadOptions::ALL).await {
            // A store without a bucket may have evicted the layer to make room for unpacking the
            // earlier ones.
            Err(Storage::Missing(_)) => {
                self.source
                    .fetch_layers(&self.pull, &self.image, &watch::Sender::default())
                    .await?;
                self.cas.get(layer, ReadOptions::ALL).await?
            }
            blob => blob?,
        };
        Ok(blob.into_stream())
    }

    /// Passes a layer archive to the blocking thread, until that stops reading.
    async fn feed(
        &self,
        mut packed: BoxStream<'static, Result<Bytes, Storage>>,
        pieces: mpsc::Sender<Bytes>,
    ) -> Result<(), ImageError> {
        while let Some(piece) = packed.try_next().await? {
            let piece_bytes = piece.len() as u64;
            if pieces.send(piece).await.is_err() {
                break;
            }
            self.unpacked_bytes.send_modify(|bytes| *bytes += piece_bytes);
        }
        Ok(())
    }

    /// Answers the blocking thread's requests for space by growing the reservation.
    async fn grant_space(
        &self,
        mut requested: mpsc::Receiver<SpaceRequest>,
        space: &mut Reservation,
    ) -> Result<(), ImageError> {
        let ahead_bytes = RESERVE_AHEAD_BYTES.min(self.images.max_image_bytes() / 64);
        while let Some((needed_bytes, answer)) = requested.recv().await {
            space.grow(needed_bytes.saturating_sub(space.bytes()) + ahead_bytes).await?;
            // The tree waits for the answer, unless its thread has panicked.
            let _ = answer.send(space.bytes());
        }
        Ok(())
    }

    /// Notifies the waiters of each percent of each stage.
    async fn publish_progress(&self) -> Infallible {
        let mut pulled = self.pulled.subscribe();
        let mut unpacked_bytes = self.unpacked_bytes.subscribe();
        let total_bytes = self.total_bytes;
        let percent = |bytes: u64| bytes / total_bytes.div_ceil(100).max(1);
        let mut published = (true, 0);
        loop {
            let PullProgress { stored_layers: layers, bytes } = *pulled.borrow_and_update();
            let is_pulling = layers < self.image.layers.len();
            let bytes = if is_pulling { bytes } else { *unpacked_bytes.borrow() };
            let step = (is_pulling, percent(bytes));
            if std::mem::replace(&mut published, step) != step {
                self.state.send_replace(UnpackingState::Running(if is_pulling {
                    ImageProgress::Pulling { bytes, total_bytes }
                } else {
                    ImageProgress::Unpacking { bytes, total_bytes }
                }));
            }
            // Neither fails, because `self` holds the senders.
            tokio::select! {
                _ = pulled.changed() => {}
                _ = unpacked_bytes.changed() => {}
            }
        }
    }

    /// The error for the client. `layer` is the index of the layer that was being applied.
    fn explain(&self, error: TreeError, layer: Option<usize>) -> ImageError {
        let layers = &self.image.layers;
        match (error, layer) {
            (TreeError::Broken(why), Some(index)) => ImageError::Broken(format!(
                "layer {} of {} (sha256:{}) cannot be unpacked: {why}",
                index + 1,
                layers.len(),
                layers[index].hex(),
            )),
            (TreeError::Broken(why), None) => {
                ImageError::Broken(format!("the image cannot be used: {why}"))
            }
            (TreeError::TooManyBytes(bytes), _) => self.too_large(bytes),
            (TreeError::LimitExceeded(what), _) => {
                ImageError::TooLarge(format!("the image has more than {what}"))
            }
            (TreeError::Fault(error), _) => ImageError::Fault(error),
        }
    }

    fn too_large(&self, needed_bytes: u64) -> ImageError {
        const MB: u64 = 1_000_000;
        ImageError::TooLarge(format!(
            "the image is {} MB packed and needs at least {} MB on the worker, which allows an image {} MB, \
             half of its --cache_size; raise --cache_size or use a smaller image",
            self.total_bytes.div_ceil(MB),
            needed_bytes.div_ceil(MB),
            self.images.max_image_bytes() / MB,
        ))
    }
}

/// Reads a packed layer on a blocking thread.
struct PackedLayer {
    received: mpsc::Receiver<Bytes>,
    piece: Bytes,
    /// How much has not been received yet.
    left_bytes: u64,
}

impl Read for PackedLayer {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while self.piece.is_empty() && self.left_bytes > 0 {
            self.piece = self.received.blocking_recv().ok_or_else(abandoned)?;
            self.left_bytes = self.left_bytes.saturating_sub(self.piece.len() as u64);
        }
        let count = buffer.len().min(self.piece.len());
        self.piece.copy_to_slice(&mut buffer[..count]);
        Ok(count)
    }
}

fn abandoned() -> io::Error {
    io::Error::other("the unpacking was abandoned")
}
