//! A node's entry point for pulling container images. It enforces the operator's policy (allowed
//! images, required digests, size limit), then delegates to `resolver` and `layers`.

use std::{
    fmt,
    sync::{Arc, atomic::Ordering},
};

use bbb_assets::OriginClient;
use bbb_disk::Disk;
use bbb_dyn_async::dyn_async;
use bbb_lifecycle::TaskGroup;
use bbb_store::Instances;
use tokio::sync::watch;

use crate::{
    Image, ImageRequest, ImageResolution, ImageSource, PullError, PullProgress, RecentImages,
    Reference, ReferenceError, Settings, Version, layers::LayerFetcher, remote::RegistryClient,
    resolver::Resolver,
};

/// The limit for a user name and password together. Cloud providers' tokens and keys have a few
/// KiB.
const MAX_CREDENTIALS_BYTES: usize = 16 << 10;

/// Pulls images from their registries. Cheap to clone.
#[derive(Clone)]
pub struct Registries(Arc<RegistriesState>);

struct RegistriesState {
    settings: Settings,
    recent: RecentImages,
    resolver: Arc<Resolver>,
    layers: Arc<LayerFetcher>,
}

impl Registries {
    /// Creates a source that keeps layers and records in `instances`, and downloads into the
    /// scratch directory of `disk`. Background checks of whether a tag has moved run in `tasks`;
    /// stop that group before the stores.
    ///
    /// The servers that `settings` names as mirrors or allowed registries are added to the fetch
    /// policy of `origins`.
    pub fn new(
        instances: Arc<Instances>,
        disk: Arc<Disk>,
        origins: OriginClient,
        tasks: &TaskGroup,
        settings: Settings,
    ) -> Self {
        if let Some(config) = &settings.config {
            config.log_warnings();
        }
        let remote = Arc::new(RegistryClient::new(origins, &settings));
        let remembered_for = settings.failure_remembered_for;
        let layers =
            LayerFetcher::new(Arc::clone(&instances), disk, Arc::clone(&remote), &settings);
        let resolver = Resolver::new(instances, remote, settings.clone(), tasks.clone());
        Self(Arc::new(RegistriesState {
            settings,
            recent: RecentImages::new(remembered_for),
            resolver: Arc::new(resolver),
            layers: Arc::new(layers),
        }))
    }

    /// The settings that it was created with.
    pub fn settings(&self) -> &Settings {
        &self.0.settings
    }

    /// The size of the packed layers that this node has downloaded.
    pub fn pulled_bytes(&self) -> u64 {
        self.0.layers.pulled_bytes.load(Ordering::Relaxed)
    }

    /// Parses the reference of `pull`, and applies the operator's policy. Does no I/O.
    ///
    /// # Errors
    /// [`PullError::Invalid`] or [`PullError::Refused`].
    pub fn admit(&self, pull: &ImageRequest) -> Result<Reference, PullError> {
        self.admit_with(pull, self.settings().require_digests)
    }

    fn admit_with(
        &self,
        pull: &ImageRequest,
        require_digests: bool,
    ) -> Result<Reference, PullError> {
        let allowed = &self.settings().allowed;
        let invalid = |error: ReferenceError| PullError::Invalid(error.to_string());
        let reference: Reference = pull.reference.parse().map_err(invalid)?;
        let credentials_bytes =
            pull.credentials.as_ref().map_or(0, |it| it.username.len() + it.password.len());
        if credentials_bytes > MAX_CREDENTIALS_BYTES {
            let why =
                format!("the login for {reference} is longer than {MAX_CREDENTIALS_BYTES} bytes");
            return Err(PullError::Invalid(why));
        }
        if !allowed.is_empty() && !allowed.iter().any(|images| images.contains(&reference)) {
            let allowed: Vec<_> = allowed.iter().map(ToString::to_string).collect();
            return Err(PullError::Refused(format!(
                "{reference} is not among the allowed images (--allowed_images): {}",
                allowed.join(", ")
            )));
        }
        if require_digests && matches!(reference.version(), Version::Tag(_)) {
            return Err(PullError::Refused(format!(
                "{reference} names a tag, but this cluster requires a digest \
                 (--require_image_digests): use docker://{}@sha256:HEX",
                reference.name()
            )));
        }
        Ok(reference)
    }

    /// Applies the size limit to the image that `reference` names.
    ///
    /// # Errors
    /// [`PullError::Refused`].
    pub fn admit_size(&self, reference: &Reference, image: &Image) -> Result<(), PullError> {
        let limit_bytes = self.settings().max_packed_bytes;
        let packed_bytes = image.packed_bytes();
        if packed_bytes <= limit_bytes {
            return Ok(());
        }
        Err(PullError::Refused(format!(
            "cannot pull {reference}: its packed layers have {packed_bytes} bytes, \
             which is more than this node's limit of {limit_bytes}"
        )))
    }

    /// Like [`ImageSource::resolve`], and says how long the answer holds.
    ///
    /// # Errors
    /// See [`PullError`].
    pub async fn resolve_with_expiry(
        &self,
        pull: &ImageRequest,
    ) -> Result<ImageResolution, PullError> {
        let look_up = || {
            let this = self.clone();
            let pull = pull.clone();
            async move {
                let reference = this.admit(&pull)?;
                let resolved = this.0.resolver.resolve(&pull, &reference).await;
                let resolved = resolved.map_err(|failure| failure.to_error(&reference))?;
                this.admit_size(&reference, &resolved.image)?;
                Ok(resolved)
            }
        };
        self.0.recent.get(pull, look_up).await
    }

    /// Resolves a reference at the registry, however fresh its record is, and even if actions may
    /// not use tags.
    ///
    /// # Errors
    /// See [`PullError`].
    pub async fn resolve_now(&self, pull: &ImageRequest) -> Result<Arc<Image>, PullError> {
        let reference = self.admit_with(pull, /* require_digests */ false)?;
        let image = self.0.resolver.resolve_now(pull, &reference).await;
        Ok(Arc::new(image.map_err(|failure| failure.to_error(&reference))?))
    }

    /// Whether the CAS has all layers of `image`.
    ///
    /// # Errors
    /// If the store fails.
    pub async fn has_layers(&self, pull: &ImageRequest, image: &Image) -> Result<bool, PullError> {
        Ok(self.0.layers.missing(&pull.instance, &image.layers).await?.is_empty())
    }
}

#[dyn_async]
impl ImageSource for Registries {
    async fn resolve(&self, pull: &ImageRequest) -> Result<Arc<Image>, PullError> {
        Ok(self.resolve_with_expiry(pull).await?.image)
    }

    async fn fetch_layers(
        &self,
        pull: &ImageRequest,
        image: &Image,
        progress: &watch::Sender<PullProgress>,
    ) -> Result<(), PullError> {
        let reference = self.admit(pull)?;
        self.admit_size(&reference, image)?;
        self.0.layers.fetch(pull, &reference, image, progress).await
    }
}

impl fmt::Debug for Registries {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Registries").field("settings", self.settings()).finish_non_exhaustive()
    }
}
