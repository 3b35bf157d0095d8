//! Keeps objects of format 1 that are in use from expiring: sets their `Last-Modified` to now
//! without changing the content.
//!
//! S3 has no request for that, so the cheapest working method is used. Files get a new modification
//! time. S3 copies an object onto itself when told to replace the metadata. Other servers copy it
//! to a temporary key and back, as all servers do with large objects. The last resort is to upload
//! it again.
//!
//! A method is trusted only after it has advanced the timestamp of a real object, because on some
//! servers a self-copy succeeds and does nothing.

use std::{
    sync::{Arc, Mutex},
    time::SystemTime,
};

use bbb_bucket_client::{
    budget::BufferBudget,
    parts::Upload,
    retry::Failure,
    stats::{Request, add},
    store::{Backend, BucketClient, ReadRange},
};
use bbb_bucket_layout::keys::{ObjectKeys, TEMPORARY_COPIES};
use bbb_lifecycle::TaskGroup;
use bbb_sync::{SingleFlight, lock};
use futures::FutureExt as _;
use object_store::{
    CopyMode, CopyOptions, GetResultPayload, ObjectMeta, ObjectStoreExt as _, PutPayload,
    path::Path,
};
use tokio::sync::Semaphore;

/// How many objects are renewed at once.
const CONCURRENCY: usize = 32;

/// The minimum part size of a rewrite, which holds one part in memory.
const PART_BYTES: u64 = 8 << 20;

/// S3's limit on parts per upload.
const MAX_PARTS: u64 = 10_000;

/// Larger objects are rewritten, because one copy request would take too long or exceed S3's size
/// limit.
const MAX_COPY_BYTES: u64 = 1 << 30;

/// Larger objects are never copied onto themselves. Ceph stores the bytes beyond this size
/// separately, and its release 19.2.1 deletes them some time after such a copy, so no check after
/// the copy would notice.
const MAX_SELF_COPY_BYTES: u64 = 4 << 20;

/// The renewal methods, cheapest first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum RenewalMethod {
    /// Sets the modification time of a file.
    SetTime,
    CopyOntoItself,
    /// Copies the object to a temporary key and back.
    CopyAside,
    /// Downloads the object and uploads it again.
    Rewrite,
}

impl RenewalMethod {
    const fn next(self) -> Option<Self> {
        match self {
            Self::SetTime | Self::CopyAside => Some(Self::Rewrite),
            Self::CopyOntoItself => Some(Self::CopyAside),
            Self::Rewrite => None,
        }
    }
}

/// The renewal method in use.
#[derive(Clone, Copy, Debug)]
struct CurrentMethod {
    method: RenewalMethod,
    /// Whether the method has been seen to work.
    proven: bool,
}

/// Renews objects. Concurrent requests for one object share a renewal. A renewal finishes even
/// without waiters, because a big object can take longer than a caller's deadline.
#[derive(Debug)]
pub(crate) struct Renewer {
    store: Arc<BucketClient>,
    keys: ObjectKeys,
    budget: Arc<BufferBudget>,
    group: TaskGroup,
    current: Mutex<CurrentMethod>,
    in_flight: SingleFlight<Path, Result<SystemTime, Failure>>,
    permits: Semaphore,
}

impl Renewer {
    pub(crate) fn new(
        store: Arc<BucketClient>,
        keys: &ObjectKeys,
        budget: Arc<BufferBudget>,
        group: &TaskGroup,
    ) -> Self {
        let method = match store.objects.backend {
            Backend::Files => RenewalMethod::SetTime,
            Backend::Server { .. } => RenewalMethod::CopyOntoItself,
        };
        Self {
            store,
            budget,
            keys: keys.clone(),
            group: group.clone(),
            current: Mutex::new(CurrentMethod { method, proven: false }),
            in_flight: SingleFlight::default(),
            permits: Semaphore::new(CONCURRENCY),
        }
    }

    /// Renews the object that `meta` describes. `now` is the server's time. Returns a lower bound
    /// of the new timestamp.
    ///
    /// # Errors
    /// [`Failure::Missing`] if the object is gone. After any other error the outcome is unknown.
    pub(crate) async fn renew(
        self: &Arc<Self>,
        meta: &ObjectMeta,
        now: SystemTime,
    ) -> Result<SystemTime, Failure> {
        let renewer = Arc::clone(self);
        let object = meta.clone();
        let work = async move { renewer.renew_once(&object, now).await };
        let (renewal, has_joined) = self.in_flight.join_or_start(meta.location.clone(), work);
        if !has_joined {
            self.group.spawn("renewal", renewal.clone().map(drop));
        }
        renewal.await
    }

    async fn renew_once(&self, meta: &ObjectMeta, now: SystemTime) -> Result<SystemTime, Failure> {
        // The semaphore is never closed.
        let _permit = self.permits.acquire().await;
        let mut current = *lock(&self.current);
        if meta.size > MAX_COPY_BYTES && current.method != RenewalMethod::SetTime {
            current = CurrentMethod { method: RenewalMethod::Rewrite, proven: true };
        } else if meta.size > MAX_SELF_COPY_BYTES && current.method == RenewalMethod::CopyOntoItself
        {
            current = CurrentMethod { method: RenewalMethod::CopyAside, proven: false };
        }
        let mut refused = Vec::new();
        loop {
            let method = current.method;
            let failure = match self.renew_by(method, meta).await {
                Ok(()) => match self.verify_renewal(meta, current, now).await? {
                    Some(last_modified) => {
                        // Another method worked, so the earlier refusals were not caused by this
                        // object.
                        refused.into_iter().for_each(|method| self.abandon_method(method));
                        add(&self.store.counters.renewed, 1);
                        return Ok(last_modified);
                    }
                    None => Failure::Refused(
                        "renewing an object did not advance its modification time".into(),
                    ),
                },
                Err(failure @ Failure::Refused(_)) => {
                    refused.push(method);
                    failure
                }
                Err(failure) => return Err(failure),
            };
            // Try the next method for this object, even if the default method stays the same.
            let Some(next) = method.next() else { return Err(failure) };
            tracing::debug!(key = %meta.location, way = ?method, %failure, "Renewal method failed; trying the next one");
            current = CurrentMethod { method: next, proven: false };
        }
    }

    /// Returns a lower bound of the timestamp after a renewal, or `None` if it did not advance.
    /// Files are always checked, because that is cheap and a file may have been replaced while it
    /// was open.
    async fn verify_renewal(
        &self,
        meta: &ObjectMeta,
        CurrentMethod { method, proven }: CurrentMethod,
        now: SystemTime,
    ) -> Result<Option<SystemTime>, Failure> {
        if proven && method != RenewalMethod::SetTime {
            return Ok(Some(now));
        }
        let last_modified = self.store.head(&meta.location).await?.last_modified;
        let moved = last_modified > meta.last_modified;
        if moved {
            self.mark_proven(method);
        } else {
            self.abandon_method(method);
        }
        Ok(moved.then(|| last_modified.into()))
    }

    async fn renew_by(&self, method: RenewalMethod, meta: &ObjectMeta) -> Result<(), Failure> {
        let key = &meta.location;
        match (method, &self.store.objects.backend) {
            (RenewalMethod::SetTime, _) => self.set_time(key).await,
            (RenewalMethod::CopyOntoItself, Backend::Server { copier }) => {
                let copy = || {
                    let options =
                        CopyOptions { mode: CopyMode::Overwrite, ..CopyOptions::default() };
                    copier.copy_opts(key, key, options)
                };
                self.store.run(Request::Copy, meta.size, copy).await
            }
            (RenewalMethod::CopyAside, _) => {
                let temporary_key = self
                    .keys
                    .meta(&format!("{TEMPORARY_COPIES}/{}", uuid::Uuid::new_v4().simple()));
                self.store.copy_sized(key, &temporary_key, meta.size).await?;
                let copied = self.store.copy_sized(&temporary_key, key, meta.size).await;
                // The collector removes the copy if this fails.
                let _ = self.store.delete(&temporary_key).await;
                copied
            }
            (RenewalMethod::CopyOntoItself | RenewalMethod::Rewrite, _) => self.rewrite(meta).await,
        }
    }

    async fn set_time(&self, key: &Path) -> Result<(), Failure> {
        let get = || self.store.objects.store.get(key);
        let GetResultPayload::File(file, _) =
            self.store.run(Request::Get, /* body_bytes */ 0, get).await?.payload
        else {
            return Err(Failure::Refused("the object is not a file".into()));
        };
        let now = rustix::fs::Timespec { tv_sec: 0, tv_nsec: rustix::fs::UTIME_NOW };
        let times = rustix::fs::Timestamps { last_access: now, last_modification: now };
        let set = bbb_sync::spawn_blocking(move || rustix::fs::futimens(&file, &times)).await;
        match set {
            Ok(Ok(())) => Ok(()),
            // A user who may not set the time may still be allowed to rewrite the file.
            Ok(Err(error)) => Err(Failure::Refused(error.to_string())),
            Err(error) => Err(Failure::unknown(error.to_string())),
        }
    }

    /// Downloads the object and uploads it unchanged. Fails with [`Failure::Conflict`] if it was
    /// replaced meanwhile, so that versions are never mixed or truncated.
    async fn rewrite(&self, meta: &ObjectMeta) -> Result<(), Failure> {
        let key = &meta.location;
        let size_bytes = meta.size;
        let part_bytes = PART_BYTES.max(size_bytes.div_ceil(MAX_PARTS));
        let taken = self.budget.parts.take(part_bytes.min(size_bytes)).await;
        let _memory = taken.map_err(|error| Failure::unknown(error.to_string()))?;
        let read = async |start: u64| {
            let end = (start + part_bytes).min(size_bytes);
            let part = ReadRange::Range(start..end);
            let e_tag = meta.e_tag.as_deref();
            Ok::<_, Failure>(self.store.get(key, part, part_bytes, e_tag).await?.bytes)
        };
        if size_bytes <= part_bytes {
            return self.store.put(key, PutPayload::from(read(0).await?)).await;
        }
        let mut upload = Upload::begin(&self.store, key, &self.group).await?;
        let mut sent = Vec::new();
        let mut start = 0;
        while start < size_bytes {
            let (_, part_id) = upload.send(read(start).await?).await?;
            sent.push(part_id);
            start += part_bytes;
        }
        let is_new = |after: &ObjectMeta| after.last_modified > meta.last_modified;
        upload.complete(sent, size_bytes, is_new).await
    }

    fn mark_proven(&self, method: RenewalMethod) {
        let mut current = lock(&self.current);
        if current.method == method && !current.proven {
            current.proven = true;
            tracing::info!(way = ?method, "Renewal method verified");
        }
    }

    /// Makes the next method the default, if `method` is the default and has never been seen to
    /// work.
    fn abandon_method(&self, method: RenewalMethod) {
        let mut current = lock(&self.current);
        if let Some(next) = method.next()
            && current.method == method
            && !current.proven
        {
            *current = CurrentMethod { method: next, proven: false };
            tracing::info!(way = ?method, ?next, "Switching to another renewal method");
        }
    }
}
