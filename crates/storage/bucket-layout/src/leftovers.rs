//! Deletes the objects below `meta` that crashed nodes have left, or that were only kept for a while. Both formats need that.

use std::{future::ready, sync::Arc, time::Duration};

use bbb_bucket_client::store::{LIST_PAGE, Store};
use futures::{StreamExt as _, TryStreamExt as _};

use super::{
    clock::ServerClock,
    keys::{ANNOUNCED, IN_FLIGHT, TEMPORARY_COPIES},
    policy::{NEVER, Policy},
};
use crate::keys::{JOURNAL, Keys, ObjectKind};

/// The most objects deleted per folder and call.
const MAX_DROPPED: usize = 32 * LIST_PAGE;

/// The age at which a temporary object counts as abandoned.
const TEMPORARY_TTL: Duration = Duration::from_secs(3600);

/// The age at which the journals of dead nodes and stopped commands go without `--expire_after`. No size limit counts them.
const JOURNAL_TTL: Duration = Duration::from_secs(30 * 24 * 3600);

/// The next call finds what a failure leaves.
pub async fn delete_leftovers(
    store: &Arc<Store>,
    keys: &Keys,
    clock: &ServerClock,
    policy: Policy,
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
        if let Ok(old) = old.take(MAX_DROPPED).try_collect::<Vec<_>>().await {
            store.delete_all(&old).await;
        }
    }
}
