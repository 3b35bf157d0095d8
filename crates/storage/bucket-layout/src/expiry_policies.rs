//! Registers each node's `--expire_after` in the bucket, so that a node with a short value does not
//! delete objects that a node with a longer value relies on.
//!
//! Each value is one object, `meta/expiry/SECONDS` or `meta/expiry/never`, which every node with
//! that value rewrites as a heartbeat. Objects expire by the longest value that still counts. A
//! value stays in force after its last node has gone, because running builds rely on that node's
//! answers.

use std::{
    sync::{
        Arc, Mutex,
        atomic::{AtomicU64, Ordering::SeqCst},
    },
    time::{Duration, SystemTime},
};

use bbb_bucket_client::{
    retry::{Failure, unless_full},
    store::BucketClient,
};
use bbb_lifecycle::Stop;
use bbb_sync::lock;
use futures::TryStreamExt as _;
use object_store::path::Path;
use tokio::{sync::Semaphore, time};

use super::policy::{ExpiryPolicy, NEVER};
use crate::keys::ObjectKeys;

const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(2 * 60);

/// The silence after which the nodes that use a value count as gone.
const HEARTBEAT_TTL: Duration = Duration::from_secs(5 * 60);

/// This node's registered `--expire_after`, and its view of the values of the other nodes.
#[derive(Debug)]
pub struct ExpiryPolicies {
    store: Arc<BucketClient>,
    folder: Path,
    own_key: Path,
    policy: Mutex<ExpiryPolicy>,
    /// One listing runs at a time. Listings are numbered, so that callers who waited can share the
    /// next one.
    listing: Semaphore,
    last_begun: AtomicU64,
    last_succeeded: AtomicU64,
}

/// A value that other nodes have registered.
struct Registered {
    expire_after: Duration,
    silent_for: Duration,
}

impl ExpiryPolicies {
    /// Creates the handle with this node's own `policy`. Sends no request.
    pub fn new(store: &Arc<BucketClient>, keys: &ObjectKeys, policy: ExpiryPolicy) -> Self {
        let folder = keys.meta("expiry");
        Self {
            store: Arc::clone(store),
            own_key: folder.clone().join(name_of(policy.own())),
            folder,
            policy: Mutex::new(policy),
            listing: Semaphore::new(1),
            last_begun: AtomicU64::new(0),
            last_succeeded: AtomicU64::new(0),
        }
    }

    /// The policy in force at the last [`Self::refresh`].
    pub fn in_force(&self) -> ExpiryPolicy {
        *lock(&self.policy)
    }

    /// Registers this node's value, which all later deletes respect.
    pub async fn register(&self) -> Result<(), Failure> {
        unless_full(self.heartbeat().await).map(drop)
    }

    /// Keeps this node's value registered.
    pub async fn run(self: Arc<Self>, stop: Stop) {
        let beat = async {
            loop {
                time::sleep(HEARTBEAT_INTERVAL).await;
                if let Err(error) = self.heartbeat().await {
                    tracing::debug!(%error, "Failed to register --expire_after in the bucket");
                }
            }
        };
        stop.until_requested(beat).await;
    }

    /// Returns the policy in force according to a listing that began after this call.
    pub async fn refresh(&self) -> Result<ExpiryPolicy, Failure> {
        let begun_before = self.last_begun.load(SeqCst);
        let _permit = self.listing.acquire().await;
        let before = self.in_force();
        if self.last_succeeded.load(SeqCst) > begun_before {
            return Ok(before);
        }
        let number = self.last_begun.fetch_add(1, SeqCst) + 1;
        let others = self.others().await?;
        // After its heartbeats stop, a value stays in force for half of this node's
        // `--expire_after`. Half of the value itself would keep `never` in force for ever.
        let still_in_force = others
            .iter()
            .filter(|other| other.silent_for < HEARTBEAT_TTL + before.guaranteed_lifetime());
        let policy = before.among(still_in_force.map(|other| other.expire_after));
        *lock(&self.policy) = policy;
        self.last_succeeded.store(number, SeqCst);
        if policy != before {
            tracing::info!(
                longest_seconds = name_of(policy.longest()),
                own_seconds = name_of(policy.own()),
                "Objects now expire by the longest --expire_after that nodes of this bucket used recently"
            );
        }
        Ok(policy)
    }

    /// The value that was registered last, or zero if there is none. `bucket check` and
    /// `bucket upgrade` use it, because they have no value of their own.
    pub async fn last_registered_expire_after(&self) -> Result<Duration, Failure> {
        let listed: Vec<_> = self.store.list(self.folder.clone()).try_collect().await?;
        let latest = listed.iter().max_by_key(|meta| meta.last_modified);
        Ok(latest.map_or(Duration::ZERO, |meta| value_of(&meta.location)))
    }

    async fn heartbeat(&self) -> Result<(), Failure> {
        self.store.put_shared(&self.own_key, "in use\n".into()).await
    }

    /// Lists the other values. The time since their last heartbeat is measured against this node's
    /// own heartbeat, so no local clock is involved.
    async fn others(&self) -> Result<Vec<Registered>, Failure> {
        let listed: Vec<_> = self.store.list(self.folder.clone()).try_collect().await?;
        let own = listed.iter().find(|meta| meta.location == self.own_key);
        let now = own.map_or(SystemTime::UNIX_EPOCH, |own| own.last_modified.into());
        let others = listed.iter().filter(|meta| meta.location != self.own_key);
        let others = others.map(|meta| Registered {
            expire_after: value_of(&meta.location),
            silent_for: now.duration_since(meta.last_modified.into()).unwrap_or_default(),
        });
        Ok(others.collect())
    }
}

/// Parses the value from its key. Any name but a number means that nothing expires.
fn value_of(key: &Path) -> Duration {
    let seconds = key.filename().and_then(|name| name.parse().ok());
    seconds.map_or(NEVER, Duration::from_secs).min(NEVER)
}

fn name_of(expire_after: Duration) -> String {
    if expire_after >= NEVER { "never".to_owned() } else { expire_after.as_secs().to_string() }
}
