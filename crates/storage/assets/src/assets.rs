//! The entry point for the Remote Asset gRPC services: looks up, fetches and pushes assets.
//!
//! A fetch first looks for a cached [`AssetRecord`], which is served only while all its content is
//! in the CAS. On a miss it tries the URIs in order.

use std::{fmt, io, sync::Arc, time::SystemTime};

use bbb_archive::UnpackLimits;
use bbb_digest::{Digest, InstanceName};
use bbb_disk::{Disk, ScratchBlob};
use bbb_lifecycle::TaskGroup;
use bbb_store::{Complete, Error, Instances, Namespace, RecordName, Records, TrustCutoff};
use futures::{StreamExt as _, TryStreamExt as _, stream};
use http::HeaderMap;
use tokio::{
    sync::Semaphore,
    time::{self, Instant},
};
use url::Url;

use crate::{
    AssetFetch, AssetKind, AssetPush, AssetRecord, AssetUri, FetchError, FetchStatus, FoundAsset,
    OriginClient, UriFetchError,
    directory::{TreeWriter, subdirectory},
    download::{DownloadRequest, Downloaded, download, verify_checksum},
    failure::UriFailures,
    flight::InFlightFetches,
    git,
    key::key,
    record::{AssetSource, Usability, Validators},
};

/// The maximum number of concurrent record reads or writes per request.
const MAX_CONCURRENT_RECORD_CALLS: usize = 8;

/// The maximum number of archives unpacked concurrently. Each takes a thread and up to about 150
/// MiB.
const MAX_CONCURRENT_UNPACKS: usize = 2;

/// The maximum number of concurrent git fetches. Each runs several processes.
const MAX_CONCURRENT_CLONES: usize = 4;

/// The assets of all instances. Cheap to clone.
#[derive(Clone)]
pub struct Assets(Arc<AssetsState>);

struct AssetsState {
    instances: Arc<Instances>,
    disk: Arc<Disk>,
    origins: OriginClient,
    /// The source of the cutoffs for distrusted writers.
    trust: Option<Arc<dyn TrustCutoff>>,
    /// The maximum size of a fetched asset.
    limit_bytes: u64,
    fetches: InFlightFetches<Result<FoundAsset, FetchError>>,
    /// Permits for unpacking archives and for git fetches.
    unpacking: Arc<Semaphore>,
    cloning: Semaphore,
}

impl fmt::Debug for Assets {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Assets").field("origins", &self.0.origins).finish_non_exhaustive()
    }
}

impl Assets {
    /// Creates a service that stores content and records in `instances`. Fetches run in `tasks`,
    /// use the scratch directory of `disk` and are limited to `limit_bytes`. The records of writers
    /// that `trust` distrusts are misses.
    pub fn new(
        instances: Arc<Instances>,
        disk: Arc<Disk>,
        origins: OriginClient,
        trust: Option<Arc<dyn TrustCutoff>>,
        limit_bytes: u64,
        tasks: &TaskGroup,
    ) -> Self {
        let fetches = InFlightFetches::new(tasks.clone());
        let unpacking = Arc::new(Semaphore::new(MAX_CONCURRENT_UNPACKS));
        let cloning = Semaphore::new(MAX_CONCURRENT_CLONES);
        let shared = AssetsState {
            instances,
            disk,
            origins,
            trust,
            limit_bytes,
            fetches,
            unpacking,
            cloning,
        };
        Self(Arc::new(shared))
    }

    /// Looks up a cached asset without contacting an origin.
    ///
    /// # Errors
    /// If the store fails.
    pub async fn find(
        &self,
        fetch: &AssetFetch,
        now: SystemTime,
    ) -> Result<Option<FoundAsset>, FetchError> {
        match self.0.look_up(fetch, now).await? {
            RecordLookup::Found(found) => Ok(Some(found)),
            RecordLookup::Stale(_) => Ok(None),
        }
    }

    /// Fetches an asset after a cache miss, or joins an identical in-flight fetch.
    ///
    /// # Errors
    /// See [`FetchError`].
    pub async fn fetch(
        &self,
        fetch: AssetFetch,
        now: SystemTime,
    ) -> Result<FoundAsset, FetchError> {
        if !fetch.qualifiers.unsupported().is_empty() {
            return Err(FetchError::Unsupported(fetch.qualifiers.unsupported().to_vec()));
        }
        if !fetch.has_origin() {
            let what = "the asset was not pushed and has no http or https URL".to_owned();
            return Err(FetchError::Upstream { status: FetchStatus::NotFound, uri_index: 0, what });
        }
        let key = fetch.key();
        let oldest = fetch.oldest;
        let deadline = Instant::now() + fetch.effective_timeout();
        let shared = Arc::clone(&self.0);
        let start = || async move {
            // Another fetch may have finished since the miss, on this node or another.
            match shared.look_up(&fetch, now).await? {
                RecordLookup::Found(found) => Ok(found),
                RecordLookup::Stale(stale) => {
                    shared.fetch_from_origins(fetch, stale, deadline, now).await
                }
            }
        };
        self.0.fetches.join(key, now, oldest, deadline, start).await?
    }

    /// Records an asset under each of its URIs.
    ///
    /// # Errors
    /// [`Error::Incomplete`] if its content or references are missing from the CAS. Otherwise as
    /// [`Records::put`].
    pub async fn push(&self, push: AssetPush, now: SystemTime) -> Result<(), Error> {
        let AssetPush { kind, content, .. } = push;
        let record = AssetRecord {
            kind,
            content,
            blobs: push.blobs,
            directories: push.directories,
            since: now,
            expires: push.expires,
            origin: AssetSource::Pushed,
            writer: push.writer,
        };
        let records = &self.0.records(&push.instance);
        let stored = &record.encode();
        let name = |uri| RecordName::from(key(kind, content.function(), uri, &push.qualifiers));
        let names: Vec<RecordName> = push.uris.iter().map(name).collect();
        let writes = names
            .iter()
            .map(|name| records.put(Namespace::Assets, name, stored.clone()))
            .collect::<Vec<_>>();
        stream::iter(writes).buffer_unordered(MAX_CONCURRENT_RECORD_CALLS).try_collect().await
    }
}

/// The result of looking up a request's URIs.
enum RecordLookup {
    Found(FoundAsset),
    /// The records that can be revalidated, each with its URI's index.
    Stale(Vec<(usize, AssetRecord)>),
}

impl AssetsState {
    /// An instance's record store, wrapped in a completeness check.
    fn records(&self, instance: &InstanceName) -> Arc<dyn Records> {
        let stores = self.instances.get(instance);
        Arc::new(Complete::records(stores.records, stores.cas, stores.trees))
    }

    /// Decodes a stored record. `None` if it is unreadable or distrusted.
    fn decode_if_trusted(
        &self,
        fetch: &AssetFetch,
        stored: Option<bbb_store::Record>,
    ) -> Option<AssetRecord> {
        let record = AssetRecord::decode(fetch.kind, &stored?)?;
        let cutoff = self.trust.as_ref().map(|trust| trust.for_writer(&record.writer));
        cutoff.is_none_or(|cutoff| record.since >= cutoff).then_some(record)
    }

    async fn look_up(&self, fetch: &AssetFetch, now: SystemTime) -> Result<RecordLookup, Error> {
        let records = &self.records(&fetch.instance);
        let name = |uri| RecordName::from(key(fetch.kind, fetch.function, uri, &fetch.qualifiers));
        let names: Vec<RecordName> = fetch.uris.iter().map(name).collect();
        let lookups =
            names.iter().map(|name| records.get(Namespace::Assets, name)).collect::<Vec<_>>();
        // Preserve the order, which is the client's preference.
        let known: Vec<_> =
            stream::iter(lookups).buffered(MAX_CONCURRENT_RECORD_CALLS).try_collect().await?;
        if let Some(trust) = self.trust.as_ref().filter(|_| known.iter().any(Option::is_some)) {
            // Called for its side effect: it refreshes the per-writer cutoffs that
            // `decode_if_trusted` reads.
            trust.current().await;
        }
        let mut stale = Vec::new();
        for (index, stored) in known.into_iter().enumerate() {
            let Some(record) = self.decode_if_trusted(fetch, stored) else { continue };
            // Client headers without a checksum make a fetch private, so only a pushed record
            // serves it.
            let may_be_served =
                record.origin == AssetSource::Pushed || fetch.qualifiers.may_be_shared();
            match usability(&record, fetch, now) {
                _ if !may_be_served => {}
                Usability::Usable => return Ok(RecordLookup::Found(found(index, &record))),
                Usability::Stale => stale.push((index, record)),
                Usability::Unusable => {}
            }
        }
        Ok(RecordLookup::Stale(stale))
    }

    async fn fetch_from_origins(
        &self,
        fetch: AssetFetch,
        stale: Vec<(usize, AssetRecord)>,
        deadline: Instant,
        now: SystemTime,
    ) -> Result<FoundAsset, FetchError> {
        let mut failures = UriFailures::default();
        // `None` if every URI has failed.
        let tried = async {
            for (index, uri) in fetch.uris.iter().enumerate() {
                let known = stale.iter().find(|(of, _)| *of == index).map(|(_, record)| record);
                let retry_deadline = deadline_for_first(deadline, &fetch.uris[index..]);
                match self.fetch_one(&fetch, index, known, retry_deadline, now).await {
                    Ok(found) => return Some(Ok(found)),
                    Err(UriFetchError::Upstream { status, what }) => {
                        tracing::debug!(%uri, what, "Failed to fetch an asset");
                        failures.add(index, status, format!("{uri}: {what}"));
                    }
                    Err(UriFetchError::Invalid(invalid)) => return Some(Err(invalid.into())),
                    Err(UriFetchError::NoGit) => return Some(Err(FetchError::NoGit)),
                    Err(UriFetchError::Storage(error)) => return Some(Err(error.into())),
                }
            }
            None
        };
        match time::timeout_at(deadline, tried).await {
            Ok(Some(ended)) => return ended,
            Ok(None) => {}
            Err(_) => {
                // Each earlier URI has added one failure, so this is the URI that was being tried.
                let index = failures.count().min(fetch.uris.len() - 1);
                let what = format!(
                    "{}: timed out after {:?}",
                    fetch.uris[index],
                    fetch.effective_timeout()
                );
                failures.add(index, FetchStatus::TimedOut, what);
            }
        }
        Err(failures.into_error())
    }

    /// Fetches the URI at `index` and records the result. `known` is its stale record, if it has
    /// one.
    async fn fetch_one(
        &self,
        fetch: &AssetFetch,
        index: usize,
        known: Option<&AssetRecord>,
        retry_deadline: Instant,
        now: SystemTime,
    ) -> Result<FoundAsset, UriFetchError> {
        let uri = &fetch.uris[index];
        let Some(url) = uri.url() else {
            return Err(UriFetchError::new(
                FetchStatus::NotFound,
                "is not an http or https URL, and was not pushed",
            ));
        };
        let (content, validators) = match fetch.kind {
            AssetKind::Directory if git::is_requested(&fetch.qualifiers) => {
                let headers = fetch.qualifiers.credentials().headers(index);
                let tree = self.clone_tree(fetch, url, headers, retry_deadline).await?;
                (tree, Validators::default())
            }
            AssetKind::Blob | AssetKind::Directory => {
                self.download(fetch, (index, url), known, retry_deadline, now).await?
            }
        };
        let record = AssetRecord {
            kind: fetch.kind,
            content,
            blobs: Vec::new(),
            directories: Vec::new(),
            since: now,
            expires: None,
            origin: AssetSource::Fetched(validators),
            writer: fetch.writer.clone(),
        };
        self.store_record(fetch, uri, &record, now).await?;
        Ok(found(index, &record))
    }

    /// Stores the record of a fetch, if it may be shared with other clients.
    async fn store_record(
        &self,
        fetch: &AssetFetch,
        uri: &AssetUri,
        record: &AssetRecord,
        now: SystemTime,
    ) -> Result<(), Error> {
        if !fetch.qualifiers.may_be_shared() {
            return Ok(());
        }
        let name = key(fetch.kind, fetch.function, uri, &fetch.qualifiers).into();
        let records = self.records(&fetch.instance);
        // Do not overwrite a usable record written during the fetch: it may be an acknowledged
        // push.
        let current = records.get(Namespace::Assets, &name).await?;
        let current = self.decode_if_trusted(fetch, current);
        if current.is_some_and(|current| usability(&current, fetch, now) == Usability::Usable) {
            return Ok(());
        }
        records.put(Namespace::Assets, &name, record.encode()).await
    }

    /// Downloads one URL, or revalidates `known`. Returns the content's digest and its HTTP
    /// validators, such as the `ETag`.
    async fn download(
        &self,
        fetch: &AssetFetch,
        (index, url): (usize, &Url),
        known: Option<&AssetRecord>,
        retry_deadline: Instant,
        now: SystemTime,
    ) -> Result<(Digest, Validators), UriFetchError> {
        let validators = known.and_then(|record| match &record.origin {
            AssetSource::Fetched(validators) => Some(validators),
            AssetSource::Pushed => None,
        });
        let request = DownloadRequest {
            url,
            headers: fetch.qualifiers.credentials().headers(index),
            function: fetch.function,
            integrity: fetch.qualifiers.integrity(),
            known: validators.filter(|known| known.etag.is_some() || known.last_modified.is_some()),
            limit_bytes: self.limit_bytes,
            retry_deadline,
            resumes_after_errors: false,
            on_progress: &|_| (),
        };
        let downloaded =
            download(&self.origins, &self.disk, &request, now, &mut Default::default()).await?;
        match (downloaded, known) {
            (Downloaded::Unchanged(validators), Some(record)) => Ok((record.content, validators)),
            (Downloaded::Unchanged(_), None) => Err(UriFetchError::new(
                FetchStatus::Aborted,
                "the server answered 304 to an unconditional request",
            )),
            (Downloaded::Bytes(received, validators), _) => {
                verify_checksum(request.integrity, &received)?;
                Ok((self.store_download(fetch, *received).await?, validators))
            }
        }
    }

    /// Fetches a repository.
    async fn clone_tree(
        &self,
        fetch: &AssetFetch,
        url: &Url,
        headers: HeaderMap,
        retry_deadline: Instant,
    ) -> Result<Digest, UriFetchError> {
        let limits = UnpackLimits::of_bytes(self.limit_bytes);
        let cas = self.instances.get(&fetch.instance).cas;
        let trees = TreeWriter { disk: Arc::clone(&self.disk), cas, function: fetch.function };
        let _permit = self.cloning.acquire().await;
        let AssetFetch { qualifiers, .. } = fetch;
        git::fetch(&self.origins, &trees, url, headers, qualifiers, limits, retry_deadline).await
    }

    /// Stores a download as a blob, or unpacks it into a tree.
    async fn store_download(
        &self,
        fetch: &AssetFetch,
        received: ScratchBlob,
    ) -> Result<Digest, UriFetchError> {
        let cas = self.instances.get(&fetch.instance).cas;
        match fetch.kind {
            AssetKind::Blob => {
                let digest = received.digest();
                cas.put(digest, received.source()).await?;
                Ok(digest)
            }
            AssetKind::Directory => {
                let limits = UnpackLimits::of_bytes(self.limit_bytes);
                let subdirectory = subdirectory(&fetch.qualifiers, &limits)?;
                let trees =
                    TreeWriter { disk: Arc::clone(&self.disk), cas, function: fetch.function };
                // The semaphore is never closed.
                let permit = Arc::clone(&self.unpacking).acquire_owned().await;
                let permit = permit
                    .map_err(|error| Error::unavailable("unpacking", io::Error::other(error)))?;
                trees.store_archive(received, subdirectory, limits, permit).await
            }
        }
    }
}

/// The retry deadline for the first of `uris`. The remaining time is split evenly, so that one
/// failing URL leaves time for the others.
fn deadline_for_first(deadline: Instant, uris: &[AssetUri]) -> Instant {
    let now = Instant::now();
    let urls = uris.iter().filter(|uri| uri.url().is_some()).count().max(1) as u32;
    now + deadline.saturating_duration_since(now) / urls
}

/// Classifies `record` by how far it can satisfy `fetch` at `now`.
fn usability(record: &AssetRecord, fetch: &AssetFetch, now: SystemTime) -> Usability {
    record.usability(now, fetch.oldest, fetch.qualifiers.integrity().is_some())
}

fn found(uri_index: usize, record: &AssetRecord) -> FoundAsset {
    FoundAsset { uri_index, content: record.content, expires: record.expires }
}
