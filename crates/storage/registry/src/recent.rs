//! An in-memory cache of resolved image references, because every action with an image resolves
//! one. It also caches failures briefly, and lets concurrent requests share one lookup.

use std::{
    sync::{Arc, Mutex},
    time::Duration,
};

use bbb_digest::Digest;
use bbb_sync::{SingleFlight, lock};
use quick_cache::{Weighter, unsync::Cache};
use tokio::time::Instant;

use crate::{Image, ImageRequest, PullError};

/// The cache's memory limit.
const CAPACITY_BYTES: u64 = 8 << 20;

/// An estimate of an entry's size without its lists and credentials.
const ENTRY_BYTES: usize = 1 << 10;

/// The image that a reference resolved to, with the expiry of that resolution.
#[derive(Clone, Debug)]
pub struct ImageResolution {
    /// The image.
    pub image: Arc<Image>,
    /// When to resolve the reference again. A downstream cache must not extend this.
    pub expires: Instant,
}

/// The recent answers to [`ImageSource::resolve`](crate::ImageSource::resolve), refusals included.
pub struct RecentImages {
    cache: Arc<Mutex<Cache<ImageRequest, CachedResolution, ResolutionWeighter>>>,
    lookups: SingleFlight<ImageRequest, Result<ImageResolution, PullError>>,
    failure_remembered_for: Duration,
}

struct CachedResolution {
    outcome: Result<ImageResolution, PullError>,
    expires: Instant,
}

impl RecentImages {
    /// Creates an empty cache that keeps a registry's refusal or outage for
    /// `failure_remembered_for`.
    pub fn new(failure_remembered_for: Duration) -> Self {
        let cache = Cache::with_weighter(CAPACITY_BYTES, ResolutionWeighter);
        let cache = Arc::new(Mutex::new(cache));
        Self { cache, lookups: SingleFlight::default(), failure_remembered_for }
    }

    /// Returns the remembered answer, or joins the lookup in flight, or runs the future that
    /// `look_up` makes.
    ///
    /// # Errors
    /// Those of the lookup.
    pub async fn get<F>(
        &self,
        pull: &ImageRequest,
        look_up: impl FnOnce() -> F,
    ) -> Result<ImageResolution, PullError>
    where
        F: Future<Output = Result<ImageResolution, PullError>> + Send + 'static,
    {
        if let Some(outcome) = get_unexpired(&self.cache, pull) {
            return outcome;
        }
        let cache = Arc::clone(&self.cache);
        let failure_remembered_for = self.failure_remembered_for;
        let key = pull.clone();
        let lookup = Box::pin(look_up());
        let (shared, _) = self.lookups.join_or_start(pull.clone(), async move {
            // Another lookup may have ended since the miss.
            if let Some(outcome) = get_unexpired(&cache, &key) {
                return outcome;
            }
            let outcome = lookup.await;
            let expires = match &outcome {
                Ok(resolved) => resolved.expires,
                Err(PullError::Absent(_) | PullError::Refused(_) | PullError::Unreachable(_)) => {
                    Instant::now() + failure_remembered_for
                }
                Err(PullError::Invalid(_) | PullError::Storage(_)) => return outcome,
            };
            lock(&cache).insert(key, CachedResolution { outcome: outcome.clone(), expires });
            outcome
        });
        shared.await
    }
}

fn get_unexpired(
    cache: &Mutex<Cache<ImageRequest, CachedResolution, ResolutionWeighter>>,
    pull: &ImageRequest,
) -> Option<Result<ImageResolution, PullError>> {
    let cache = lock(cache);
    let entry = cache.get(pull).filter(|entry| Instant::now() < entry.expires)?;
    Some(entry.outcome.clone())
}

#[derive(Clone)]
struct ResolutionWeighter;

impl Weighter<ImageRequest, CachedResolution> for ResolutionWeighter {
    fn weight(&self, pull: &ImageRequest, entry: &CachedResolution) -> u64 {
        let credentials =
            pull.credentials.as_ref().map_or(0, |it| it.username.len() + it.password.len());
        let image = entry.outcome.as_ref().map_or(0, |ImageResolution { image, .. }| {
            let variable = |(name, value): &(String, String)| {
                size_of::<(String, String)>() + name.len() + value.len()
            };
            image.layers.len() * size_of::<Digest>()
                + image.documents.iter().map(bytes::Bytes::len).sum::<usize>()
                + image.environment.iter().map(variable).sum::<usize>()
                + image
                    .entrypoint
                    .iter()
                    .flatten()
                    .map(|it| size_of_val(it) + it.len())
                    .sum::<usize>()
        });
        (ENTRY_BYTES + credentials + image) as u64
    }
}
