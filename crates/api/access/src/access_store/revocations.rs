//! Keeps revoked tokens revoked when a backup is restored.
//!
//! A backup that is copied over the store brings a token's object back, and one that replaces the
//! store also removes the record of its revocation. So every node with a bucket keeps a copy of
//! those records on its disk.

use super::{
    AccessStore,
    rules::{EntryList, is_revoked},
    unavailable,
};
use crate::{
    Error,
    entries::{AccessEntry, StoredToken, TokenHash},
};

impl AccessStore {
    /// Revokes a token or a sign-in: stores a revocation record without the person's claims, then
    /// deletes the token's object.
    pub(crate) async fn delete_token(&self, hash: TokenHash) -> Result<(), Error> {
        let name = hash.object_name();
        let mut objects = self.objects.lock().await;
        if let Some(AccessEntry::Token(token)) = objects.entries().get(&name) {
            let record = AccessEntry::Token(StoredToken { person: None, ..token.clone() });
            objects.put(hash.revocation_name(), record).await.map_err(unavailable)?;
            objects.update_copies().await;
        }
        self.delete(&mut objects, vec![name]).await
    }

    /// Revokes a token of the policy file or a session cookie, which have no object of their own.
    pub(crate) async fn put_revocation(
        &self,
        hash: TokenHash,
        record: StoredToken,
    ) -> Result<(), Error> {
        self.put(hash.revocation_name(), AccessEntry::Token(record)).await?;
        self.objects.lock().await.update_copies().await;
        Ok(())
    }

    /// Deletes the revoked tokens that a backup has brought back. They are refused anyway, but a
    /// session holds a person's claims, and a token must not outlast the record of its revocation.
    pub(super) async fn delete_revived(&self, objects: &mut EntryList) -> Result<(), Error> {
        let tokens = objects.entries().keys().filter_map(|name| TokenHash::of_object(name));
        let revived =
            tokens.filter(|hash| is_revoked(objects, *hash)).map(TokenHash::object_name).collect();
        self.delete(objects, revived).await
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use object_store::{ObjectStoreExt as _, memory::InMemory};

    use super::*;
    use crate::entries::TokenKind;

    fn token(kind: TokenKind, expires: Option<u64>) -> AccessEntry {
        let (name, created_by) = ("leaked".to_owned(), String::new());
        AccessEntry::Token(StoredToken {
            kind,
            name,
            created: 1,
            created_by,
            expires,
            person: None,
        })
    }

    #[tokio::test]
    async fn a_backup_that_is_copied_over_the_store_revives_no_kind_of_token() {
        for kind in [TokenKind::Named, TokenKind::Session, TokenKind::Login] {
            let (hash, entry) = (TokenHash::of("leaked"), token(kind, Some(u64::MAX)));
            let store = Arc::new(InMemory::new());
            let first = AccessStore::open(store.clone(), None).await.unwrap();
            first.put(hash.object_name(), entry.clone()).await.unwrap();
            let second = AccessStore::open(store.clone(), None).await.unwrap();
            first.delete_token(hash).await.unwrap();
            second.list().await.unwrap();
            assert_eq!((second.snapshot().tokens.len(), second.take_losses()), (0, vec![]));

            first
                .store
                .put(&hash.object_name(), serde_json::to_vec(&entry).unwrap())
                .await
                .unwrap();
            let restarted = AccessStore::open(store.clone(), None).await.unwrap();
            assert_eq!(restarted.snapshot().tokens.len(), 0, "{kind}");
            assert!(store.head(&hash.object_name().into()).await.is_err(), "{kind}");
        }
    }

    #[tokio::test]
    async fn the_disk_of_any_node_revokes_a_token_again_in_a_replaced_store() {
        let (hash, entry) = (TokenHash::of("leaked"), token(TokenKind::Named, None));
        let [store, own_disk, other_disk] = [(); 3].map(|()| Arc::new(InMemory::new()));
        let revoker = AccessStore::open(store.clone(), Some(own_disk.clone())).await.unwrap();
        revoker.put(hash.object_name(), entry).await.unwrap();
        let backup = store.fork();
        let other = AccessStore::open(store, Some(other_disk.clone())).await.unwrap();
        revoker.delete_token(hash).await.unwrap();
        other.list().await.unwrap();

        for disk in [own_disk, other_disk] {
            let restored = Arc::new(backup.fork());
            let new_node = AccessStore::open(restored.clone(), None).await.unwrap();
            assert_eq!(new_node.snapshot().tokens.len(), 1);
            let survivor = AccessStore::open(restored, Some(disk)).await.unwrap();
            let loss = "the revocation of token:leaked was deleted, and stays in force";
            assert_eq!(survivor.take_losses(), [loss]);
            new_node.list().await.unwrap();
            assert_eq!([survivor, new_node].map(|it| it.snapshot().tokens.len()), [0, 0]);
        }
    }

    #[tokio::test]
    async fn a_revived_token_is_deleted_even_if_it_seems_to_have_expired() {
        let hash = TokenHash::of("leaked");
        let [store, disk] = [(); 2].map(|()| Arc::new(InMemory::new()));
        let revoker = AccessStore::open(store.clone(), Some(disk.clone())).await.unwrap();
        revoker.put(hash.object_name(), token(TokenKind::Named, Some(2))).await.unwrap();
        let backup = Arc::new(store.fork());
        revoker.delete_token(hash).await.unwrap();
        AccessStore::open(backup.clone(), Some(disk)).await.unwrap();
        assert!(backup.head(&hash.object_name().into()).await.is_err());
    }

    #[tokio::test]
    async fn a_damaged_record_still_revokes() {
        let hash = TokenHash::of("leaked");
        let access_store = AccessStore::open(Arc::new(InMemory::new()), None).await.unwrap();
        access_store.put(hash.object_name(), token(TokenKind::Named, None)).await.unwrap();
        access_store.store.put(&hash.revocation_name(), b"{".into()).await.unwrap();
        access_store.list().await.unwrap();
        assert_eq!(access_store.snapshot().tokens.len(), 0);
    }
}
