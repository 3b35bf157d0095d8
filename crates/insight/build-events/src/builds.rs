//! [`Builds`] loads the stored events of a build and folds them into a [`Build`], for the web UI
//! and for maintenance. It caches the result and reads only new chunks afterwards, so any node can
//! follow a running build cheaply.

mod attempts;

use std::{
    sync::{Arc, Mutex},
    time::Duration,
};

use bbb_rows::InvocationAttemptId;
use bbb_sync::lock;
use bbb_sync::spawn_blocking;
use bytes::{Buf as _, Bytes};
use futures::{
    StreamExt as _, TryStreamExt as _,
    stream::{self, BoxStream},
};
use object_store::ObjectStore;
use prost::Message as _;
use quick_cache::{Weighter, unsync::Cache};
use tokio::{
    sync::{OwnedMutexGuard, Semaphore},
    time::Instant,
};

use crate::{
    chunk,
    error::Error,
    fold::Fold,
    keys::{
        AttemptKey, BuildKey, ChunkObject, FINALIZED_BUILD_MARKERS, StreamListing, StreamTag,
        UNFINALIZED_BUILD_MARKERS,
    },
    model::Build,
    proto::{Envelope, StoredEvent, event::Payload},
    store::{Backlog, CONCURRENT_REQUESTS, EventStore, Spool},
};

/// A build without a result is abandoned after this time without a chunk or heartbeat.
pub(crate) const ABANDONED_AFTER: Duration = Duration::from_secs(90);
/// How long a model is served without listing the store again.
const FRESH_FOR: Duration = Duration::from_millis(500);
/// The least memory for models.
const MIN_MEMORY_BYTES: u64 = 16 << 20;
/// The memory that is counted for each cache entry in addition to its model.
const CACHE_ENTRY_OVERHEAD_BYTES: u64 = 16 << 10;
/// A load of more stored bytes than this is large. Large loads run one at a time, because the cache
/// cannot evict a model that is being loaded.
const LARGE_LOAD_BYTES: u64 = 256 << 10;
/// How many times a load may start again because its chunks were merged meanwhile.
const MAX_RELISTS: u32 = 3;

/// The stored builds. Clones share one cache.
#[derive(Clone)]
pub struct Builds {
    pub(crate) store: Arc<EventStore>,
    cache: Arc<Mutex<Cache<AttemptKey, CachedModel, ByMemory>>>,
    large_loads: Arc<Semaphore>,
    max_model_bytes: usize,
}

/// A build as of one listing.
pub(crate) struct BuildSnapshot {
    pub build: Arc<Build>,
    pub listing: StreamListing,
    /// The time since the last chunk or heartbeat. Zero once all events are there.
    pub silence: Duration,
    /// When a node received the latest event.
    pub received_ms: u64,
}

struct CachedModel {
    model: Arc<tokio::sync::Mutex<Model>>,
    bytes: u64,
}

/// A [`Build`] as far as its events are folded.
struct Model {
    /// The attempt whose events are folded.
    stream: StreamTag,
    fold: Fold,
    /// How many events the fold has skipped, because no listed object had them.
    unlisted_events: u64,
    /// When the model was last compared with the bucket. `None` while it is empty or loaded only in
    /// part.
    checked: Option<Instant>,
}

struct ByMemory;

impl Weighter<AttemptKey, CachedModel> for ByMemory {
    fn weight(&self, _: &AttemptKey, cached: &CachedModel) -> u64 {
        CACHE_ENTRY_OVERHEAD_BYTES + cached.bytes
    }
}

impl Builds {
    /// The builds in `store`, with a cache of `memory_bytes`. One model can take most of it.
    pub fn new(store: Arc<dyn ObjectStore>, memory_bytes: u64) -> Self {
        Self::with_spool(store, None, memory_bytes)
    }

    /// As [`Builds::new`]. Events go to `spool` while `store` does not take them.
    pub fn with_spool(
        store: Arc<dyn ObjectStore>,
        spool: Option<Spool>,
        memory_bytes: u64,
    ) -> Self {
        let memory_bytes = memory_bytes.max(MIN_MEMORY_BYTES);
        Self {
            store: Arc::new(EventStore::new(store, spool)),
            cache: Arc::new(Mutex::new(Cache::with_weighter(memory_bytes, ByMemory))),
            large_loads: Arc::new(Semaphore::new(1)),
            max_model_bytes: (memory_bytes / 10 * 9) as usize,
        }
    }

    /// The build with this [`InvocationAttemptId`], whichever node receives its events. A repeated
    /// call reads only the new events.
    ///
    /// # Errors
    /// If the store is unavailable and the build is not cached.
    pub async fn get(&self, id: &str) -> Result<Option<Arc<Build>>, Error> {
        let Some(key) = self.find_attempt(id).await? else { return Ok(None) };
        let model = self.model(&key).await;
        let is_cached = model.checked.is_some();
        if model.checked.is_some_and(|checked| checked.elapsed() < FRESH_FOR) {
            return Ok(Some(Arc::clone(model.fold.build())));
        }
        let shared = Arc::clone(OwnedMutexGuard::mutex(&model));
        match self.refresh(&key, model).await {
            Err(_) if is_cached => Ok(Some(Arc::clone(shared.lock().await.fold.build()))),
            snapshot => Ok(snapshot?.map(|snapshot| snapshot.build)),
        }
    }

    /// The whole console output so far, of any length. It is empty for an unknown build.
    ///
    /// # Errors
    /// If the store is unavailable.
    pub async fn full_log(
        &self,
        id: &str,
    ) -> Result<BoxStream<'static, Result<Bytes, Error>>, Error> {
        let Some(key) = self.find_attempt(id).await? else { return Ok(stream::empty().boxed()) };
        let objects = self.fetch_after(&key, 0).await?;
        let cursor =
            LogCursor { builds: self.clone(), key, objects, object: Bytes::new(), last_event: 0 };
        let parts = stream::try_unfold(cursor, |mut cursor| async {
            if !cursor.fill().await? {
                return Ok(None);
            }
            Ok(Some(spawn_blocking(move || (Bytes::from(cursor.next_text()), cursor)).await?))
        });
        Ok(parts.boxed())
    }

    /// Deletes the events of all attempts of an invocation. Other nodes stop showing it within a
    /// second.
    ///
    /// # Errors
    /// If the store is unavailable. The call can be repeated.
    pub async fn forget(&self, id: &str) -> Result<(), Error> {
        self.delete(&BuildKey::new(InvocationAttemptId::parse(id).invocation)).await
    }

    /// The events that this node has acknowledged but could not write to the bucket.
    pub fn backlog(&self) -> Backlog {
        self.store.backlog()
    }

    pub(crate) async fn delete(&self, key: &BuildKey) -> Result<(), Error> {
        let objects = self.store.list(&key.folder()).await?;
        self.store.delete(objects.into_iter().map(|meta| meta.location).collect()).await?;
        lock(&self.cache).retain(|attempt, _| attempt.build != *key);
        // Maintenance finds builds by these empty marker objects. They are deleted last, so that it
        // can complete an interrupted deletion.
        self.store
            .delete(vec![
                key.marker(UNFINALIZED_BUILD_MARKERS),
                key.marker(FINALIZED_BUILD_MARKERS),
            ])
            .await
    }

    /// The build as the store has it now.
    pub(crate) async fn load(&self, key: &AttemptKey) -> Result<Option<BuildSnapshot>, Error> {
        self.refresh(key, self.model(key).await).await
    }

    /// The attempts of an invocation, the latest last.
    pub(crate) async fn list(&self, key: &BuildKey) -> Result<Vec<StreamListing>, Error> {
        Ok(StreamListing::all(key, self.store.list(&key.folder()).await?))
    }

    /// The contents of `chunks`, in order.
    pub(crate) fn fetch(
        &self,
        chunks: Vec<ChunkObject>,
    ) -> BoxStream<'static, Result<Bytes, Error>> {
        let store = Arc::clone(&self.store);
        let get = move |chunk: ChunkObject| {
            let store = Arc::clone(&store);
            async move { store.get(&chunk.meta.location).await }
        };
        stream::iter(chunks).map(get).buffered(CONCURRENT_REQUESTS).boxed()
    }

    /// The contents of the chunks that have events after `sequence`.
    async fn fetch_after(
        &self,
        key: &AttemptKey,
        sequence: u64,
    ) -> Result<BoxStream<'static, Result<Bytes, Error>>, Error> {
        let listing = key.select(self.list(&key.build).await?);
        let chunks = listing.into_iter().flat_map(|listing| listing.chunks);
        Ok(self.fetch(chunks.filter(|chunk| chunk.last > sequence).collect()))
    }

    /// Locks the model of a build, so that concurrent readers share one load.
    async fn model(&self, key: &AttemptKey) -> OwnedMutexGuard<Model> {
        let model = {
            let mut cache = lock(&self.cache);
            cache.get(key).map(|cached| Arc::clone(&cached.model)).unwrap_or_else(|| {
                let model =
                    Arc::new(tokio::sync::Mutex::new(self.empty_model(&StreamTag::default())));
                cache.insert(key.clone(), CachedModel { model: Arc::clone(&model), bytes: 0 });
                model
            })
        };
        model.lock_owned().await
    }

    fn empty_model(&self, stream: &StreamTag) -> Model {
        let fold = Fold::new(self.max_model_bytes);
        Model { stream: stream.clone(), fold, unlisted_events: 0, checked: None }
    }

    /// Brings the model up to date with the store. `None` if the store has no events of the
    /// attempt.
    async fn refresh(
        &self,
        key: &AttemptKey,
        mut model: OwnedMutexGuard<Model>,
    ) -> Result<Option<BuildSnapshot>, Error> {
        let shared = Arc::clone(OwnedMutexGuard::mutex(&model));
        let mut relists = 0;
        loop {
            let listed = self.list(&key.build).await.map(|listings| key.select(listings));
            model.checked = match (&listed, model.checked) {
                // Readers that queued behind a slow failure take the cached model.
                (Err(_), Some(_)) => Some(Instant::now()),
                _ => None,
            };
            let Some(listing) = listed? else {
                lock(&self.cache).remove(key);
                return Ok(None);
            };
            match self.catch_up(key, model, listing).await {
                Err(error) if error.is_not_found() && relists < MAX_RELISTS => relists += 1,
                snapshot => return snapshot.map(Some),
            }
            model = Arc::clone(&shared).lock_owned().await;
        }
    }

    /// Folds the listed chunks that the model lacks.
    async fn catch_up(
        &self,
        key: &AttemptKey,
        mut model: OwnedMutexGuard<Model>,
        listing: StreamListing,
    ) -> Result<BuildSnapshot, Error> {
        // Events that a node has spooled during a bucket outage can arrive after later ones. A fold
        // cannot go back, so it starts again if a gap was filled or the attempt has changed.
        let unlisted = listing.missing_until(model.fold.build().last_event);
        if model.stream != listing.stream || unlisted < model.unlisted_events {
            *model = self.empty_model(&listing.stream);
        }
        let last_event = model.fold.build().last_event;
        let new =
            &listing.chunks[listing.chunks.partition_point(|chunk| chunk.last <= last_event)..];
        let is_large = new.iter().map(|chunk| chunk.meta.size).sum::<u64>() > LARGE_LOAD_BYTES;
        let _permit = if is_large { self.large_loads.acquire().await.ok() } else { None };
        let mut objects = self.fetch(new.to_vec()).zip(stream::iter(new.to_vec()));
        let mut covered = last_event;
        while let Some((object, listed)) = objects.next().await {
            let object = object?;
            model.unlisted_events += listed.first.saturating_sub(covered).saturating_sub(1);
            covered = listed.last;
            model = spawn_blocking(move || {
                let mut rest = &*object;
                while let Some(chunk) = chunk::decode_next(&mut rest) {
                    model.fold.apply(chunk);
                }
                model
            })
            .await?;
            // The counts of a huge build exceed the limit. The cache must keep it all the same.
            let bytes = model.fold.memory_bytes().min(self.max_model_bytes) as u64;
            let cached = CachedModel { model: Arc::clone(OwnedMutexGuard::mutex(&model)), bytes };
            lock(&self.cache).insert(key.clone(), cached);
        }
        let silence = match model.fold.build() {
            build if build.complete && build.omitted.missing_events == 0 => Duration::ZERO,
            _ => self.store.age(listing.written).await,
        };
        model.fold.set_silent(silence >= ABANDONED_AFTER);
        model.checked = Some(Instant::now());
        let build = Arc::clone(model.fold.build());
        Ok(BuildSnapshot { build, listing, silence, received_ms: model.fold.received_ms })
    }
}

/// A position in the stored console output.
struct LogCursor {
    builds: Builds,
    key: AttemptKey,
    objects: BoxStream<'static, Result<Bytes, Error>>,
    /// The unread part of the current object.
    object: Bytes,
    /// The highest sequence number read so far. Chunks can overlap, and output up to here is not
    /// repeated.
    last_event: u64,
}

impl LogCursor {
    /// Fetches the next object if the current one is used up. Returns `false` at the end.
    async fn fill(&mut self) -> Result<bool, Error> {
        let mut relists = 0;
        while self.object.is_empty() {
            match self.objects.try_next().await {
                Ok(Some(object)) => self.object = object,
                Ok(None) => return Ok(false),
                Err(error) if error.is_not_found() && relists < MAX_RELISTS => {
                    relists += 1;
                    self.objects = self.builds.fetch_after(&self.key, self.last_event).await?;
                }
                Err(error) => return Err(error),
            }
        }
        Ok(true)
    }

    /// The output in the next chunk of the object.
    fn next_text(&mut self) -> String {
        let mut text = String::new();
        let mut rest = &*self.object;
        let Some(chunk) = chunk::decode_next(&mut rest) else {
            self.object.clear();
            return text;
        };
        self.object.advance(self.object.len() - rest.len());
        for (sequence, bytes) in (chunk.first_sequence..u64::MAX).zip(chunk.events) {
            let mut envelope = StoredEvent::decode(&*bytes).unwrap_or_default().envelope;
            if let Some(Payload::Progress(output)) =
                envelope.as_mut().and_then(Envelope::payload_mut)
                && sequence > self.last_event
            {
                text.extend([&*output.stderr, &output.stdout]);
            }
            self.last_event = self.last_event.max(sequence);
        }
        text
    }
}
