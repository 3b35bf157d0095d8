//! Gives a member its cluster's keys: those of the operator, or else the one in the bucket.

use std::{sync::Arc, time::Duration};

use anyhow::Context as _;
use axum::body::Bytes;
use bbb_bucket::{Bucket, stored_cluster_key};
use bbb_deploy::init::new_secret;
use bbb_flags::{BucketFlags, ClusterFlags, test_timers};
use bbb_lifecycle::TaskGroup;
use bbb_membership::{KeyRing, SecretKey};
use tokio::time::sleep;

/// How often a node checks that the bucket still has the key.
const CHECK_EVERY: Duration = Duration::from_secs(30);

/// The keys of a starting node. A task in `tasks` keeps the bucket's key there.
///
/// # Errors
/// If the bucket fails, or its key is damaged.
pub(super) async fn ring(
    flags: &ClusterFlags,
    bucket: &Arc<Bucket>,
    tasks: &TaskGroup,
) -> anyhow::Result<KeyRing> {
    if !flags.secret_keys.is_empty() {
        return operators_ring(flags);
    }
    let proposal = Bytes::from(new_secret() + "\n");
    // On a full bucket the node starts anyway, because only nodes make space there.
    let key = bucket.cluster_key(proposal.clone()).await?.unwrap_or(proposal);
    let ring = ring_of(flags, &key)?;
    tasks.spawn_until_stop("cluster key", keep(Arc::clone(bucket), key));
    Ok(ring)
}

/// The keys that a node would get if it started now. Changes nothing in the `bucket`, which is
/// `None` if it cannot be used.
///
/// # Errors
/// If a key is invalid.
pub(crate) async fn expected_ring(
    flags: &ClusterFlags,
    bucket: Option<&BucketFlags>,
) -> anyhow::Result<KeyRing> {
    if !flags.secret_keys.is_empty() {
        return operators_ring(flags);
    }
    let stored = match bucket {
        Some(bucket) => stored_cluster_key(&bucket.settings()).await,
        None => None,
    };
    ring_of(flags, &stored.unwrap_or_else(|| new_secret().into()))
}

fn operators_ring(flags: &ClusterFlags) -> anyhow::Result<KeyRing> {
    KeyRing::new(&flags.name, &flags.secret_keys).context("--secret_key")
}

fn ring_of(flags: &ClusterFlags, stored: &[u8]) -> anyhow::Result<KeyRing> {
    let keys = SecretKey::parse_lines(&String::from_utf8_lossy(stored));
    keys.and_then(|keys| KeyRing::new(&flags.name, &keys)).with_context(|| {
        format!(
            "the cluster's key in the bucket is damaged; delete the folder {} there, and start again",
            Bucket::CLUSTER_KEY_FOLDER
        )
    })
}

/// Stores `key` again if the bucket loses it, so that later nodes join this one.
async fn keep(bucket: Arc<Bucket>, key: Bytes) {
    loop {
        sleep(test_timers::TIMEOUTS.shorten(CHECK_EVERY)).await;
        // The health checks report a bucket that fails.
        if let Ok(Some(stored)) = bucket.cluster_key(key.clone()).await
            && stored != key
        {
            tracing::warn!(
                id = "cluster_key_changed",
                "The bucket has a new cluster key, so nodes that start now do not join this one. Restart this node"
            );
            return;
        }
    }
}
