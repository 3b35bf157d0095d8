//! Finds the results that were made in an image whose tag has moved since.
//!
//! A tag is resolved as for an action, which needs no request while its last answer is fresh. So a
//! result becomes a miss when new actions begin to get the new image.

use std::{
    fmt,
    sync::{Arc, Mutex, OnceLock, Weak},
    time::Duration,
};

use bbb_digest::Digest;
use bbb_registry::{ImageRequest, ImageSource, PullError};
use bbb_store::ResolvedTag;
use bbb_sync::lock;
use quick_cache::unsync::Cache;
use tokio::time::{Instant, timeout};

/// How long a lookup waits for a tag.
const MAX_WAIT: Duration = Duration::from_secs(5);

/// After a failure, lookups use the last known image for this long.
const RETRY_AFTER: Duration = Duration::from_mins(1);

const MAX_TAGS: usize = 4096;

/// Knows which image each tag names.
pub struct MovedTags {
    /// Weak, because the images are in the stores that consult this.
    images: OnceLock<Weak<dyn ImageSource>>,
    known: Mutex<Cache<ImageRequest, KnownTag>>,
}

#[derive(Clone, Copy, Default)]
struct KnownTag {
    /// `None` until the tag has been resolved.
    image: Option<NamedImage>,
    failed_at: Option<Instant>,
}

#[derive(Clone, Copy)]
enum NamedImage {
    Manifest(Digest),
    Deleted,
}

impl MovedTags {
    /// Sets where tags are resolved. Until then, none counts as moved.
    pub fn resolve_with(&self, images: &Arc<dyn ImageSource>) {
        self.images.get_or_init(|| Arc::downgrade(images));
    }

    /// Whether the tag is known to name another image, or none.
    pub(crate) async fn has_moved(&self, tag: &ResolvedTag) -> bool {
        let Ok(instance) = tag.instance.parse() else { return true };
        let request = ImageRequest {
            instance,
            reference: tag.reference.clone(),
            architecture: tag.architecture.clone(),
            credentials: None,
        };
        let mut known = lock(&self.known).get(&request).copied().unwrap_or_default();
        if known.failed_at.is_none_or(|at| at.elapsed() >= RETRY_AFTER) {
            let image = self.resolve(&request).await;
            known.failed_at = image.is_none().then(Instant::now);
            known.image = image.or(known.image);
            lock(&self.known).insert(request, known);
        }
        match known.image {
            Some(NamedImage::Manifest(manifest)) => *manifest.hash() != *tag.manifest,
            Some(NamedImage::Deleted) => true,
            None => false,
        }
    }

    async fn resolve(&self, request: &ImageRequest) -> Option<NamedImage> {
        let images = self.images.get()?.upgrade()?;
        match timeout(MAX_WAIT, images.resolve(request)).await.ok()? {
            Ok(image) => Some(NamedImage::Manifest(image.manifest)),
            Err(PullError::Absent(_)) => Some(NamedImage::Deleted),
            Err(_) => None,
        }
    }
}

impl Default for MovedTags {
    fn default() -> Self {
        Self { images: OnceLock::new(), known: Mutex::new(Cache::new(MAX_TAGS)) }
    }
}

impl fmt::Debug for MovedTags {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("MovedTags").finish_non_exhaustive()
    }
}
