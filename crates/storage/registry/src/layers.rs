//! Downloads the layers of a container image that the CAS lacks. Concurrent pulls share the
//! download of a layer, which continues while any of them waits.

use std::{
    collections::{HashMap, HashSet},
    sync::{
        Arc, Mutex,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use bbb_digest::{Digest, InstanceName};
use bbb_disk::Disk;
use bbb_store::Instances;
use bbb_sync::{SingleFlight, lock};
use futures::{StreamExt as _, stream};
use quick_cache::unsync::Cache;
use tokio::{
    sync::{Semaphore, watch},
    time::{self, Instant},
};

use crate::{
    Image, ImageRequest, PullError, PullProgress, Reference, Settings, failure::RegistryError,
    reference::RegistryHost, remote::RegistryClient, repository::Repository,
    retry::retry_during_outage,
};

/// How many layers are downloaded at once for one image, and on the whole node.
const MAX_DOWNLOADS_PER_IMAGE: usize = 4;
const MAX_CONCURRENT_DOWNLOADS: usize = 16;

const PROGRESS_EVERY: Duration = Duration::from_millis(200);

/// How many failed pulls are remembered.
const MAX_FAILURES: usize = 256;

pub(crate) struct LayerFetcher {
    instances: Arc<Instances>,
    disk: Arc<Disk>,
    remote: Arc<RegistryClient>,
    downloads: SingleFlight<DownloadKey, Result<(), FailedDownload>>,
    /// The bytes that each running download has received.
    received: Mutex<HashMap<DownloadKey, u64>>,
    downloading: Semaphore,
    /// A negative cache: the error of each failed pull and manifest, with its expiry.
    failures: Mutex<Cache<(ImageRequest, Digest), (PullError, Instant)>>,
    failure_remembered_for: Duration,
    outage_timeout: Duration,
    /// The size of all layers that were downloaded.
    pub(crate) pulled_bytes: AtomicU64,
}

/// Pulls share a download across repositories and credentials, but not across registries, so that a
/// slow registry delays no other.
#[derive(Clone, PartialEq, Eq, Hash)]
struct DownloadKey {
    instance: InstanceName,
    registry: RegistryHost,
    layer: Digest,
    /// `None` for a shared download. If that fails, a pull that had only joined it retries under a
    /// key of its own.
    only_for: Option<Arc<ImageRequest>>,
}

#[derive(Clone)]
struct FailedDownload {
    started_by: Arc<ImageRequest>,
    failure: Arc<RegistryError>,
}

impl LayerFetcher {
    pub(crate) fn new(
        instances: Arc<Instances>,
        disk: Arc<Disk>,
        remote: Arc<RegistryClient>,
        settings: &Settings,
    ) -> Self {
        Self {
            instances,
            disk,
            remote,
            downloads: SingleFlight::default(),
            received: Mutex::default(),
            downloading: Semaphore::new(MAX_CONCURRENT_DOWNLOADS),
            failures: Mutex::new(Cache::new(MAX_FAILURES)),
            failure_remembered_for: settings.failure_remembered_for,
            outage_timeout: settings.outage_timeout,
            pulled_bytes: AtomicU64::new(0),
        }
    }

    /// The layers that the CAS lacks.
    pub(crate) async fn missing(
        &self,
        instance: &InstanceName,
        layers: &[Digest],
    ) -> bbb_store::Result<HashSet<Digest>> {
        let stores = self.instances.get(instance);
        let mut missing = stores.cas.find_missing(layers).await?;
        if let Some(index) = stores.index().filter(|_| !missing.is_empty()) {
            // Another node may just have stored them, so refresh the bucket index and look again.
            index.catch_up(instance, &missing).await?;
            missing = stores.cas.find_missing(&missing).await?;
        }
        Ok(missing.into_iter().collect())
    }

    /// Brings the layers of `image` into the CAS. `reference` is the parsed reference of `pull`.
    pub(crate) async fn fetch(
        self: &Arc<Self>,
        pull: &ImageRequest,
        reference: &Reference,
        image: &Image,
        progress: &watch::Sender<PullProgress>,
    ) -> Result<(), PullError> {
        let missing = self.missing(&pull.instance, &image.layers).await?;
        let key = (pull.clone(), image.manifest);
        if !missing.is_empty()
            && let Some((error, expires)) = lock(&self.failures).get(&key)
            && Instant::now() < *expires
        {
            return Err(error.clone());
        }
        let fetched = self.fetch_missing(pull, reference, image, missing, progress).await;
        let fetched = fetched.map_err(|failure| failure.to_error(reference));
        if let Err(error @ (PullError::Refused(_) | PullError::Unreachable(_))) = &fetched {
            let expires = Instant::now() + self.failure_remembered_for;
            lock(&self.failures).insert(key, (error.clone(), expires));
        }
        fetched
    }

    async fn fetch_missing(
        self: &Arc<Self>,
        pull: &ImageRequest,
        reference: &Reference,
        image: &Image,
        mut missing: HashSet<Digest>,
        progress: &watch::Sender<PullProgress>,
    ) -> Result<(), Arc<RegistryError>> {
        let pull = &Arc::new(pull.clone());
        let key = |layer| DownloadKey {
            instance: pull.instance.clone(),
            registry: reference.registry().clone(),
            layer,
            only_for: None,
        };
        // An image may name a layer twice. Fetch it only once.
        let mut unlisted = missing.clone();
        let lowest_first = image.layers.iter().filter(|layer| unlisted.remove(layer));
        let fetches: Vec<_> =
            lowest_first.map(|layer| self.fetch_layer(key(*layer), pull, reference)).collect();
        let mut fetches = stream::iter(fetches).buffer_unordered(MAX_DOWNLOADS_PER_IMAGE);
        let mut bytes = 0;
        loop {
            let arrived = |layer: &Digest| {
                if !missing.contains(layer) {
                    return layer.size_bytes();
                }
                lock(&self.received).get(&key(*layer)).copied().unwrap_or(0)
            };
            // Reported progress never decreases, even if a download restarts.
            bytes = image.layers.iter().map(arrived).sum::<u64>().max(bytes);
            let layers = image.layers.iter().take_while(|layer| !missing.contains(layer)).count();
            let pulled = PullProgress { stored_layers: layers, bytes };
            progress.send_if_modified(|shown| std::mem::replace(shown, pulled) != pulled);
            match time::timeout(PROGRESS_EVERY, fetches.next()).await {
                Ok(Some(fetched)) => drop(missing.remove(&fetched?)),
                Ok(None) => return Ok(()),
                Err(_) => {}
            }
        }
    }

    /// Returns the layer's digest when it is in the CAS.
    async fn fetch_layer(
        self: &Arc<Self>,
        key: DownloadKey,
        pull: &Arc<ImageRequest>,
        reference: &Reference,
    ) -> Result<Digest, Arc<RegistryError>> {
        let layer = key.layer;
        let fetched = match self.share_download(key.clone(), pull, reference).await {
            // The other pull's credentials or repository may be the cause.
            Err(failed) if failed.started_by != *pull => {
                let key = DownloadKey { only_for: Some(Arc::clone(pull)), ..key };
                self.share_download(key, pull, reference).await
            }
            fetched => fetched,
        };
        fetched.map(|()| layer).map_err(|failed| failed.failure)
    }

    async fn share_download(
        self: &Arc<Self>,
        key: DownloadKey,
        pull: &Arc<ImageRequest>,
        reference: &Reference,
    ) -> Result<(), FailedDownload> {
        let this = Arc::clone(self);
        let started_by = Arc::clone(pull);
        let reference = reference.clone();
        let (download, _) = self.downloads.join_or_start(key.clone(), async move {
            let downloaded = this.download(key, &started_by, &reference).await;
            downloaded.map_err(|failure| FailedDownload { started_by, failure: Arc::new(failure) })
        });
        download.await
    }

    async fn download(
        &self,
        key: DownloadKey,
        pull: &ImageRequest,
        reference: &Reference,
    ) -> Result<(), RegistryError> {
        // The semaphore is never closed.
        let _permit = self.downloading.acquire().await;
        let layer = key.layer;
        let cas = self.instances.get(&key.instance).cas;
        // Another download may have ended since the pull looked.
        if cas.find_missing(&[layer]).await?.is_empty() {
            return Ok(());
        }
        let counter = ByteCounter { layers: self, key: DownloadKey { only_for: None, ..key } };
        let received_bytes = AtomicU64::new(0);
        let on_progress = &|bytes| {
            received_bytes.store(bytes, Ordering::Relaxed);
            counter.set(bytes);
        };
        let partial = &tokio::sync::Mutex::default();
        let servers = self.remote.servers(reference, pull.credentials.as_ref()).await;
        let download = |repository: Arc<Repository>| async move {
            repository.layer(&self.disk, layer, partial, on_progress).await
        };
        let round = || self.remote.try_servers(&servers, &download);
        let received = retry_during_outage(
            self.outage_timeout,
            || received_bytes.load(Ordering::Relaxed),
            round,
        )
        .await?;
        self.pulled_bytes.fetch_add(layer.size_bytes(), Ordering::Relaxed);
        cas.put(layer, received.source()).await?;
        tracing::debug!(image = %reference, %layer, "Pulled a layer");
        Ok(())
    }
}

/// A download's entry in [`LayerFetcher::received`], which is removed on drop.
struct ByteCounter<'a> {
    layers: &'a LayerFetcher,
    key: DownloadKey,
}

impl ByteCounter<'_> {
    fn set(&self, bytes: u64) {
        lock(&self.layers.received).insert(self.key.clone(), bytes);
    }
}

impl Drop for ByteCounter<'_> {
    fn drop(&mut self) {
        lock(&self.layers.received).remove(&self.key);
    }
}
