//! Deletes old temporary objects below `meta`: test objects from startup checks and clock readings
//! (`probe`), format 1's lists of pending deletes, temporary copies, damaged objects (`quarantine`)
//! and log journals. Each sweep calls it.

use std::{future::ready, sync::Arc, time::Duration};

use bbb_bucket_client::store::{BucketClient, LIST_PAGE};
use futures::{StreamExt as _, TryStreamExt as _};

use super::{
    clock::ServerClock,
    keys::{ANNOUNCED, IN_FLIGHT, TEMPORARY_COPIES},
    policy::{ExpiryPolicy, NEVER},
};
use crate::keys::{JOURNAL, ObjectKeys, ObjectKind};

/// The most objects deleted per folder and call.
const MAX_DELETED_PER_FOLDER: usize = 32 * LIST_PAGE;

/// The age at which a temporary object counts as abandoned.
const TEMPORARY_TTL: Duration = Duration::from_secs(3600);

/// Without `--expire_after`, the age at which the log journals of dead nodes and stopped commands
/// are deleted. `--bucket_size` does not count them, so nothing else would remove them.
const JOURNAL_TTL: Duration = Duration::from_secs(30 * 24 * 3600);

/// Deletes the objects that are older than their folder's TTL. Failures are left to the next call.
pub async fn delete_leftovers(
    store: &Arc<BucketClient>,
    keys: &ObjectKeys,
    clock: &ServerClock,
    policy: ExpiryPolicy,
) {
    let expires = policy.longest() < NEVER;
    let folders = [
        (TEMPORARY_COPIES, TEMPORARY_TTL),
        (ANNOUNCED, TEMPORARY_TTL),
        (IN_FLIGHT, TEMPORARY_TTL),
        ("probe", TEMPORARY_TTL),
        ("quarantine", policy.deletable(ObjectKind::Blob)),
        (JOURNAL, if expires { policy.deletable(ObjectKind::Log) } else { JOURNAL_TTL }),
    ];
    for (name, ttl) in folders {
        let old = store.list(keys.meta(name)).try_filter_map(|meta| {
            let is_old = clock.age(meta.last_modified.into()) > ttl;
            ready(Ok(is_old.then_some(meta.location)))
        });
        if let Ok(old) = old.take(MAX_DELETED_PER_FOLDER).try_collect::<Vec<_>>().await {
            store.delete_all(&old).await;
        }
    }
}
