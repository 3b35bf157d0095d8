//! Adds and deletes the cluster's signing keys. The key whose name sorts first signs.

use super::{AccessStore, rules::EntryList};
use crate::{
    Error,
    entries::{AccessEntry, random_hex},
};

/// Begins the name of a key that has replaced others. It sorts before the first keys of a cluster,
/// which have a digit after the first `-`.
const REPLACEMENT: &str = "secret--";
/// The number in the name of the first replacement. Each later one has the number before.
const FIRST_NUMBER: u32 = 999_999_999;

impl AccessStore {
    /// Returns whether there is a key now. A failure is no error, so that a node starts on a full
    /// bucket.
    pub(super) async fn ensure_signing_key(&self) -> bool {
        let name = format!("secret-{}.json", random_hex::<8>());
        !self.snapshot().keys.is_empty() || self.put_key(name).await.is_ok()
    }

    /// Adds a key that signs instead of the others.
    pub(crate) async fn add_first_key(&self) -> Result<(), Error> {
        self.catch_up().await?;
        let first = key_names(&*self.objects.lock().await).next();
        let number = first.and_then(|name| {
            name.strip_prefix(REPLACEMENT)?.split('-').next()?.parse::<u32>().ok()?.checked_sub(1)
        });
        let number = number.unwrap_or(FIRST_NUMBER);
        self.put_key(format!("{REPLACEMENT}{number:09}-{}.json", random_hex::<8>())).await
    }

    /// Deletes the keys that do not sign.
    pub(crate) async fn delete_later_keys(&self) -> Result<(), Error> {
        let mut objects = self.objects.lock().await;
        let later = key_names(&objects).skip(1).collect();
        self.delete(&mut objects, later).await
    }

    async fn put_key(&self, name: String) -> Result<(), Error> {
        self.put(name, AccessEntry::Secret(random_hex::<32>())).await
    }
}

/// Whether the key `name` is gone because another has replaced it.
pub(super) fn is_replaced(objects: &EntryList, name: &str) -> bool {
    key_names(objects).next().is_some_and(|first| first.starts_with(REPLACEMENT) && *first < *name)
}

fn key_names(objects: &EntryList) -> impl Iterator<Item = String> {
    let keys = objects.entries().iter().filter(|(_, it)| matches!(it, AccessEntry::Secret(_)));
    keys.map(|(name, _)| name.clone())
}
