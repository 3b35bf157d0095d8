//! Lists and garbage-collects the *loose* objects: those of format 1 that remain after
//! `bucket upgrade`. The upgrade indexes them in place instead of copying them into packs, and they
//! are deleted once the index no longer refers to them.

use std::{
    future::ready,
    sync::Arc,
    time::{Duration, SystemTime},
};

use bbb_bucket_client::retry::Failure;
use futures::{Stream, TryStreamExt as _, stream::TryChunksError};
use object_store::ObjectMeta;

use super::{
    ages::ExpiryRules,
    context::Context,
    entry::{Entry, KeySpace, Value},
    index::Index,
};

/// How many objects are looked up or imported together.
const BATCH: usize = 8192;

/// A younger object may belong to a node that is about to add it to the index.
const MIN_AGE: Duration = Duration::from_secs(3600);

/// Lists the loose objects in batches, each with an entry that counts as used when it was written
/// or renewed.
pub(super) fn list(
    context: &Arc<Context>,
) -> impl Stream<Item = Result<Vec<(Entry, ObjectMeta)>, Failure>> + Send + use<> {
    let keys = context.keys.clone();
    let entry_of = move |meta: ObjectMeta| {
        let (kind, instance, digest) = keys.parse_with_instance(&meta.location)?;
        let key = KeySpace { kind, instance: instance.to_owned() }.key(digest);
        let written = SystemTime::from(meta.last_modified).duration_since(SystemTime::UNIX_EPOCH);
        // In seconds, not microseconds, so that any write that a node has indexed has a higher
        // version, despite clock error.
        let version = written.unwrap_or_default().as_secs();
        let size_bytes = digest.size_bytes();
        let last_used = version as u32;
        let entry =
            Entry { key, kind, version, moves: 0, value: Value::Loose, size_bytes, last_used };
        Some((entry, meta))
    };
    let listed = context.store.list(context.keys.folder());
    let batches = listed.try_filter_map(move |meta| ready(Ok(entry_of(meta)))).try_chunks(BATCH);
    batches.map_err(|TryChunksError(_, failure)| failure)
}

/// Deletes the loose objects that have expired or were replaced.
pub(super) async fn delete_unused(index: &Arc<Index>, expiry: &ExpiryRules) -> Result<(), Failure> {
    let context = &index.context;
    let mut batches = Box::pin(list(context));
    while let Some(batch) = batches.try_next().await? {
        let keys: Vec<_> = batch.iter().map(|(entry, _)| entry.key).collect();
        let found = index.look_up_stored(&keys).await?;
        let unused = batch.into_iter().zip(found).filter(|((_, meta), entry)| {
            entry.is_none_or(|entry| entry.value != Value::Loose || !expiry.keeps(&entry))
                && context.clock.age(meta.last_modified.into()) > MIN_AGE
        });
        let unused: Vec<_> = unused.map(|((_, meta), _)| meta.location).collect();
        context.store.delete_all(&unused).await.failure.map_or(Ok(()), Err)?;
    }
    Ok(())
}
