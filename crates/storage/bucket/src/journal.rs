//! Implements `JournalStore`: saves the output of running actions in the bucket, so that their logs
//! survive the crash of a node.
//!
//! ```text
//! <prefix>/v1/meta/journal/<node>/<time>-<random ID of the process>-<Bloom filter of its logs>
//! ```
//!
//! A node writes at most one entry a second and deletes it when it is no longer needed. Garbage
//! collection deletes the entries of nodes that are gone.

use bbb_bucket_client::{retry::Failure, store::ReadRange};
use bbb_bucket_layout::keys::JOURNAL;
use bbb_dyn_async::dyn_async;
use bbb_reapi::LogHost;
use bbb_store::{
    Result,
    journal::{EntryName, JournalStore, MAX_ENTRY_BYTES},
};
use bytes::Bytes;
use futures::{StreamExt as _, TryStreamExt as _};
use object_store::path::Path;

use super::{Bucket, bucket::unavailable};

/// The most entries listed: about a day's worth from a node that logs continuously.
const MAX_LISTED: usize = 100_000;

impl Bucket {
    fn journal_key(&self, entry: &EntryName) -> Path {
        self.keys.meta(&format!("{JOURNAL}/{entry}"))
    }
}

#[dyn_async]
#[deny(clippy::missing_trait_methods)]
impl JournalStore for Bucket {
    async fn write(&self, entry: &EntryName, bytes: Bytes) -> Result<()> {
        let _memory = self.budget.writes.take(bytes.len() as u64).await?;
        let put = self.store.put(&self.journal_key(entry), bytes.into()).await;
        put.map_err(|failure| unavailable("writing a log journal entry", failure))
    }

    async fn list(&self, host: LogHost, since_ms: u64) -> Result<Vec<EntryName>> {
        let folder = format!("{JOURNAL}/{}", EntryName::folder(host));
        let after = self.keys.meta(&format!("{folder}/{}", EntryName::since(since_ms)));
        let listed = self.store.list_after(self.keys.meta(&folder), Some(after));
        let names = listed.try_filter_map(|meta| {
            let name = meta.location.filename().and_then(|file| EntryName::parse(host, file));
            std::future::ready(Ok(name))
        });
        let names: Result<Vec<_>, _> = names.take(MAX_LISTED).try_collect().await;
        let mut names =
            names.map_err(|failure| unavailable("listing log journal entries", failure))?;
        // Folder listings are unordered.
        names.sort_by_key(|name| name.at_ms);
        Ok(names)
    }

    async fn read(&self, entry: &EntryName) -> Result<Option<Bytes>> {
        let _memory = self.budget.reads.take(MAX_ENTRY_BYTES).await?;
        match self.store.get(&self.journal_key(entry), ReadRange::All, MAX_ENTRY_BYTES, None).await
        {
            Ok(fetched) => Ok(Some(fetched.bytes)),
            Err(Failure::Missing) => self.confirm_miss().await.map(|()| None),
            Err(failure) => Err(unavailable("reading a log journal entry", failure)),
        }
    }

    async fn remove(&self, entries: &[EntryName]) -> Result<()> {
        let keys: Vec<_> = entries.iter().map(|entry| self.journal_key(entry)).collect();
        let failure = self.store.delete_all(&keys).await.failure;
        failure.map_or(Ok(()), |failure| Err(unavailable("deleting log journal entries", failure)))
    }
}
