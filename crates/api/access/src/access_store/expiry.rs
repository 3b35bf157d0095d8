//! Garbage collection of expired tokens and sessions, and of their revocation records.
//!
//! A token that a backup brings back after that is refused, because it has expired. The revocation
//! of a token without an expiry stays for ever.

use std::time::{Duration, UNIX_EPOCH};

use tokio::time::sleep;

use super::{
    AccessStore,
    rules::{CHANGE_STAMP, EntryList},
    unavailable,
};
use crate::{
    Error,
    entries::{AccessEntry, TokenKind, now},
};

const CLEANUP_INTERVAL: Duration = Duration::from_hours(1);

/// How long entries outlast their expiry, so that clients are told that their token has expired.
/// Both times also exceed the clock skew between nodes.
const KEEP_NAMED_TOKEN_FOR: Duration = Duration::from_hours(7 * 24);
const KEEP_SIGN_IN_FOR: Duration = Duration::from_hours(1);

/// The list's lock is released after this many deletes, so that a revocation need not wait for the
/// whole cleanup.
const MAX_DELETES_AT_ONCE: usize = 256;

impl AccessStore {
    /// Deletes expired entries periodically. Never returns.
    pub(crate) async fn delete_expired_periodically(&self) {
        loop {
            sleep(CLEANUP_INTERVAL).await;
            let _repeated_later = self.delete_expired(now()).await;
        }
    }

    pub(crate) async fn delete_expired(&self, now: u64) -> Result<(), Error> {
        if due_for_deletion(&*self.objects.lock().await, now).is_empty() {
            return Ok(());
        }
        // Read the store's clock from the modification time of a freshly written object. Using the
        // earlier of that clock and this node's, nothing is deleted early if one runs ahead.
        self.write_stamp().await?;
        let stamped = self.store.last_modified(CHANGE_STAMP).await.map_err(unavailable)?;
        let now = now.min(stamped.duration_since(UNIX_EPOCH).unwrap_or_default().as_secs());
        loop {
            let mut objects = self.objects.lock().await;
            let names = due_for_deletion(&objects, now);
            if names.is_empty() {
                return Ok(());
            }
            self.delete(&mut objects, names).await?;
            objects.update_copies().await;
        }
    }
}

/// The next objects to delete.
fn due_for_deletion(objects: &EntryList, now: u64) -> Vec<String> {
    let due_for_deletion = objects.entries().iter().filter(|(_, entry)| {
        let AccessEntry::Token(token) = entry else { return false };
        let keep =
            if token.kind == TokenKind::Named { KEEP_NAMED_TOKEN_FOR } else { KEEP_SIGN_IN_FOR };
        token.has_expired(now.saturating_sub(keep.as_secs()))
    });
    due_for_deletion.map(|(name, _)| name.clone()).take(MAX_DELETES_AT_ONCE).collect()
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use bbb_synced_list::ObjectFolder;
    use object_store::memory::InMemory;

    use super::*;
    use crate::entries::{StoredToken, TokenHash, new_token};

    const DAY: u64 = 24 * 3600;

    /// Adds two tokens, and revokes one of them.
    async fn add_pair(access_store: &AccessStore, kind: TokenKind, expires: Option<u64>) {
        let created_by = String::new();
        let token =
            StoredToken { kind, name: "ci".into(), created: 1, created_by, expires, person: None };
        let pair = [(); 2].map(|()| TokenHash::of(&new_token()));
        for hash in pair {
            access_store.put(hash.object_name(), AccessEntry::Token(token.clone())).await.unwrap();
        }
        access_store.delete_token(pair[0]).await.unwrap();
    }

    fn counts(access_store: &AccessStore) -> [usize; 2] {
        [access_store.snapshot().tokens.len(), access_store.snapshot().revoked.len()]
    }

    #[tokio::test]
    async fn expired_entries_leave_the_store_and_all_disks_and_are_no_losses() {
        let [store, disk, other_disk] = [(); 3].map(|()| Arc::new(InMemory::new()));
        let access_store = AccessStore::open(store.clone(), Some(disk.clone())).await.unwrap();
        for _ in 0..MAX_DELETES_AT_ONCE / 2 {
            add_pair(&access_store, TokenKind::Named, Some(now() - 365 * DAY)).await;
        }
        add_pair(&access_store, TokenKind::Login, Some(now() - DAY)).await;
        add_pair(&access_store, TokenKind::Named, Some(now() - DAY)).await;
        add_pair(&access_store, TokenKind::Named, None).await;
        AccessStore::open(store.clone(), Some(other_disk.clone())).await.unwrap();

        access_store.delete_expired(now()).await.unwrap();
        let other = AccessStore::open(store, Some(other_disk.clone())).await.unwrap();
        assert_eq!((counts(&other), other.take_losses()), ([2, 2], vec![]));
        for disk in [disk, other_disk] {
            assert_eq!(ObjectFolder(disk).names().await.unwrap().len(), 4);
        }
    }

    #[tokio::test]
    async fn a_node_whose_clock_is_a_year_ahead_deletes_nothing() {
        let access_store = AccessStore::open(Arc::new(InMemory::new()), None).await.unwrap();
        add_pair(&access_store, TokenKind::Named, Some(now() + DAY)).await;
        access_store.delete_expired(now() + 365 * DAY).await.unwrap();
        assert_eq!(counts(&access_store), [1, 1]);
    }
}
