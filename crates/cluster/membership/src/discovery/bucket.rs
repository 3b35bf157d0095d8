//! `--autojoin_s3`: discovery through a member list in the bucket.
//!
//! Each node periodically rewrites its own entry under `KEY/CLUSTER` and deletes it on shutdown. To
//! find peers, it lists the prefix and reads some unknown entries. No two nodes write the same
//! object, so the store needs only plain PUT, GET, DELETE and LIST.
//!
//! Entries are encrypted and authenticated with a cluster key. Staleness is measured by the
//! bucket's clock, not the nodes'.
//!
//! # Requests
//! Per node and hour: 120 PUT, and 60 LIST with peers or 360 alone (30 more in the first minute).
//! Each listing is followed by at most [`MAX_READ`] GETs. Entries of known members are never read,
//! so a healthy cluster makes none.

mod entry;
mod listed;

use std::{
    fmt,
    future::Future,
    sync::Arc,
    time::{Duration, SystemTime},
};

use bbb_dyn_async::dyn_async;
use bbb_sync::Throttle;
use bytes::Bytes;
use futures::{StreamExt as _, TryStreamExt as _, future, stream};
use object_store::{
    GetOptions, GetRange, ObjectMeta, ObjectStore, ObjectStoreExt as _, PutPayload, path::Path,
};
use rand::seq::IteratorRandom as _;
use tokio::{
    sync::Notify,
    time::{Instant, error::Elapsed, timeout},
};

use super::{
    contact::Contact,
    method::{Discovery, DiscoveryContext},
};
use crate::{KeyRing, SealPurpose, Sealer};

#[cfg(any(test, feature = "hostile"))]
pub use entry::check_entry_name;
use entry::{ClassifiedEntries, EntryName, MAX_ENTRY_BYTES, classify};
pub use listed::ListedNodes;

/// How often a node writes its entry.
const WRITE_INTERVAL: Duration = Duration::from_secs(30);
/// Retry delay after a failed write.
const WRITE_RETRY_DELAY: Duration = Duration::from_secs(5);
/// For this long after startup a lone node lists more often, because others may be starting too.
const STARTUP_PHASE: Duration = Duration::from_secs(60);
/// Listing interval of a lone node during [`STARTUP_PHASE`].
const STARTUP_INTERVAL: Duration = Duration::from_secs(2);
/// Listing interval of a lone node afterwards.
const INTERVAL_ALONE: Duration = Duration::from_secs(10);
/// Listing interval of a node with peers. It keeps listing so that partitions heal.
const INTERVAL_WITH_PEERS: Duration = Duration::from_secs(60);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// How long deleting the node's own entry may delay shutdown.
const DEREGISTER_TIMEOUT: Duration = Duration::from_secs(2);
/// Objects listed per round. The next round continues after the last key.
const MAX_LISTED: usize = 2_000;
/// Entries read per round. One node of another partition is enough to merge with it.
pub(crate) const MAX_READ: usize = 8;
/// Expired entries deleted per round.
const MAX_REMOVED: usize = 16;

/// Keeps an entry for this node in the bucket, and reads those of others.
pub struct BucketDiscovery {
    store: Arc<dyn ObjectStore>,
    prefix: Path,
    sealer: Sealer,
    listed: ListedNodes,
}

/// Why a bucket request failed.
#[derive(Debug, thiserror::Error)]
enum RequestError {
    #[error(transparent)]
    Store(#[from] object_store::Error),
    #[error("no answer within {REQUEST_TIMEOUT:?}")]
    Timeout(#[from] Elapsed),
}

/// State kept between listings.
#[derive(Debug, Default)]
struct ListingState {
    /// The key to resume after, if the last listing was truncated.
    after: Option<Path>,
    listing_warning: Throttle,
    refusal_warning: Throttle,
}

impl BucketDiscovery {
    /// The list of a cluster under `key` in `store`, sealed with the cluster's keys.
    pub fn new(store: Arc<dyn ObjectStore>, key: &str, ring: &KeyRing) -> Self {
        let prefix = Path::from(key).join(ring.tag().to_string());
        let sealer = Sealer::new(ring, SealPurpose::BucketList);
        Self { store, prefix, sealer, listed: ListedNodes::default() }
    }

    /// Keeps `listed` current.
    #[must_use]
    pub fn counting_in(self, listed: ListedNodes) -> Self {
        Self { listed, ..self }
    }

    /// Rewrites this node's entry until shutdown, notifying `write_attempted` after each attempt.
    /// `written` holds the key of the last attempt, even a failed one, so that the caller can
    /// delete it.
    async fn write_loop(
        &self,
        mut context: DiscoveryContext,
        written: &mut Option<Path>,
        write_attempted: &Notify,
    ) {
        let throttle = Throttle::default();
        loop {
            let outcome = self.write(&context, written).await;
            write_attempted.notify_one();
            let pause = if outcome.is_ok() { WRITE_INTERVAL } else { WRITE_RETRY_DELAY };
            report(outcome, &throttle, "write this node's entry to the bucket");
            // The pause is the same whether the node is alone or has peers.
            if context.wait(pause, pause).await.is_break() {
                return;
            }
        }
    }

    async fn write(
        &self,
        context: &DiscoveryContext,
        written: &mut Option<Path>,
    ) -> Result<(), RequestError> {
        let me = context.me();
        let wants_reply = false;
        let contact = Contact::of(&me, wants_reply);
        // A node that advertises no address, or an invalid contact, writes no entry.
        let Some(contact) = contact.gossip().and_then(|_| contact.encode()) else { return Ok(()) };
        let key = EntryName::of(&me.name, me.generation).key(&self.prefix);
        // The key includes the node's generation, which changes when it rejoins, so the previous
        // entry must be deleted.
        let old = written.replace(key.clone()).filter(|old| *old != key);
        let sealed = self.sealer.seal(SystemTime::now(), &contact);
        with_timeout(self.store.put(&key, PutPayload::from(sealed))).await?;
        if let Some(old) = old {
            with_timeout(self.store.delete(&old)).await?;
        }
        Ok(())
    }

    /// Looks for other nodes until shutdown.
    async fn read_loop(&self, mut context: DiscoveryContext, write_attempted: &Notify) {
        // Write before listing, so that of two nodes starting together at least one sees the other.
        write_attempted.notified().await;
        let started = Instant::now();
        let mut state = ListingState::default();
        loop {
            let outcome = self.read(&context, &mut state).await;
            report(outcome, &state.listing_warning, "read the list of members in the bucket");
            let alone =
                if started.elapsed() < STARTUP_PHASE { STARTUP_INTERVAL } else { INTERVAL_ALONE };
            if context.wait(alone, INTERVAL_WITH_PEERS).await.is_break() {
                return;
            }
        }
    }

    /// Lists entries, passes the addresses of a sample of the unknown nodes to gossip, and deletes
    /// a sample of the expired entries.
    async fn read(
        &self,
        context: &DiscoveryContext,
        state: &mut ListingState,
    ) -> Result<(), RequestError> {
        let listed = self.list(&mut state.after).await.inspect_err(|_| self.listed.set(0))?;
        let ClassifiedEntries { unknown, expired, others } =
            classify(&self.prefix, &listed, &context.view());
        self.listed.set(others);
        let unknown = unknown.into_iter().sample(&mut rand::rng(), MAX_READ);
        let expired = expired.into_iter().sample(&mut rand::rng(), MAX_REMOVED);
        let reads: Vec<_> = unknown.iter().map(|key| self.fetch(key)).collect();
        let mut reads = stream::iter(reads).buffer_unordered(MAX_READ);
        while let Some((key, sealed)) = reads.next().await {
            // A deleted or slow entry must not block the others.
            match sealed {
                Ok(sealed) => self.offer_entry(key, &sealed, context, state).await,
                Err(error) => {
                    tracing::debug!(%key, %error, "cannot read an entry of the list of members");
                }
            }
        }
        for key in &expired {
            tracing::debug!(%key, "deleting an expired member list entry");
            match with_timeout(self.store.delete(key)).await {
                Ok(()) | Err(RequestError::Store(object_store::Error::NotFound { .. })) => {}
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }

    async fn list(&self, after: &mut Option<Path>) -> Result<Vec<ObjectMeta>, RequestError> {
        let objects = match after.take() {
            Some(after) => self.store.list_with_offset(Some(&self.prefix), &after),
            None => self.store.list(Some(&self.prefix)),
        };
        let listed: Vec<ObjectMeta> = with_timeout(objects.take(MAX_LISTED).try_collect()).await?;
        if listed.len() == MAX_LISTED {
            *after = listed.iter().map(|meta| &meta.location).max().cloned();
        }
        Ok(listed)
    }

    async fn fetch<'a>(&self, key: &'a Path) -> (&'a Path, Result<Bytes, RequestError>) {
        let bounded = GetOptions {
            range: Some(GetRange::Bounded(0..MAX_ENTRY_BYTES)),
            ..GetOptions::default()
        };
        let fetched =
            with_timeout(async { self.store.get_opts(key, bounded).await?.bytes().await });
        (key, fetched.await)
    }

    /// Offers the entry's address if the entry is sealed by this cluster and stored under the key
    /// that matches its content.
    async fn offer_entry(
        &self,
        key: &Path,
        sealed: &[u8],
        context: &DiscoveryContext,
        state: &mut ListingState,
    ) {
        let opened = match self.sealer.open(SystemTime::now(), sealed) {
            Ok(opened) => opened,
            Err(refusal) => {
                if state.refusal_warning.admit().is_some() {
                    tracing::warn!(
                        id = "member_entry_refused", %key,
                        "Refused a member list entry in the bucket: it {refusal}"
                    );
                }
                return;
            }
        };
        let contact = Contact::decode(&opened.payload).filter(|contact| {
            EntryName::of(contact.name(), contact.generation()).key(&self.prefix) == *key
        });
        let me = context.me();
        match contact.and_then(|contact| contact.gossip()) {
            Some(gossip) if gossip != me.gossip => context.offer(gossip).await,
            _ => {
                tracing::debug!(%key, "ignoring a member list entry: malformed, misplaced or without a peer address");
            }
        }
    }
}

#[dyn_async]
impl Discovery for BucketDiscovery {
    async fn run(&self, context: DiscoveryContext) {
        if context.me().gossip.ip().is_unspecified() {
            tracing::warn!(
                id = "no_advertised_address",
                "This node advertises no address; other nodes cannot discover it through the bucket. Set --advertise_host"
            );
        }
        let mut written = None;
        {
            let write_attempted = Notify::new();
            let writing = self.write_loop(context.clone(), &mut written, &write_attempted);
            let reading = self.read_loop(context.clone(), &write_attempted);
            context.stop.until_requested(future::join(writing, reading)).await;
        }
        if let Some(own) = written
            && !matches!(timeout(DEREGISTER_TIMEOUT, self.store.delete(&own)).await, Ok(Ok(())))
        {
            tracing::info!(%own, "Failed to delete this node's member list entry; it will expire");
        }
    }
}

impl fmt::Display for BucketDiscovery {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "list of members in the bucket under {}", self.prefix)
    }
}

/// Applies [`REQUEST_TIMEOUT`] to a bucket request.
async fn with_timeout<T>(
    request: impl Future<Output = object_store::Result<T>>,
) -> Result<T, RequestError> {
    Ok(timeout(REQUEST_TIMEOUT, request).await??)
}

/// Logs a failure (throttled) or the recovery from one.
fn report(outcome: Result<(), RequestError>, throttle: &Throttle, action: &str) {
    match outcome {
        Ok(()) if throttle.clear() => tracing::info!("Able to {action} again"),
        Ok(()) => {}
        Err(error) if throttle.admit().is_some() => {
            tracing::warn!(
                id = "member_list_failed", %error,
                "Failed to {action}; will retry. Check access to --autojoin_s3, or new nodes may not find the cluster"
            );
        }
        Err(error) => tracing::debug!(%error, "Still cannot {action}"),
    }
}

#[cfg(test)]
mod tests;
