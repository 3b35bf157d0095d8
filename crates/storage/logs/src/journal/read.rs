//! Reconstructs a log from the journal, the periodic backup of live logs, after its node has lost
//! it. Reading stops at the first gap.

use std::sync::Arc;

use bbb_reapi::LogResource;
use bbb_store::{Error, blocking};
use bytes::Bytes;
use futures::{StreamExt as _, TryStreamExt as _, stream};

use super::{EntryName, entry, write::Journal};
use crate::{LogBytes, LogError};

/// The tolerated clock skew in seconds. One node timestamps a log's ID and another its entries. A
/// larger skew is unlikely, because S3 would reject the node's requests.
const MAX_CLOCK_SKEW_SECONDS: u32 = 15 * 60;

/// The offset and bytes of a log's segment in one entry, if there is one.
type SegmentAtOffset = Option<(u64, Bytes)>;

impl Journal {
    /// Streams the journaled bytes of a log from `offset`, then yields [`LogError::Truncated`].
    /// Used when no node hosts the log any more.
    ///
    /// # Errors
    /// [`LogError::Unknown`] if no entry contains the log, [`LogError::Storage`] on any fault.
    pub(crate) async fn read(
        self: &Arc<Self>,
        log: &LogResource,
        offset: u64,
    ) -> Result<LogBytes, LogError> {
        let since = log.id.began().saturating_sub(MAX_CLOCK_SKEW_SECONDS);
        let mut names = self.store.list(log.id.host, u64::from(since) * 1000).await?;
        // Each entry's name has a Bloom filter of the logs in it.
        names.retain(|name| name.filter.may_have(log.id));
        let journal = Arc::clone(self);
        let log = log.clone();
        let fetch = move |name| Arc::clone(&journal).fetch(name, log.clone());
        // No read-ahead: a prefetch would hold its permit for as long as the reader stalls.
        let mut found = stream::iter(names).then(fetch).boxed();
        let first = loop {
            match found.try_next().await? {
                Some(Some(first)) => break first,
                Some(None) => {}
                None => return Err(LogError::Unknown),
            }
        };
        let found = stream::once(async { Ok(Some(first)) }).chain(found).boxed();
        let bytes = stream::try_unfold((found, offset), |(mut found, offset)| async move {
            while let Some(next) = found.try_next().await? {
                let Some((begin, mut bytes)) = next else { continue };
                if begin > offset {
                    // A gap: an entry was deleted or never written.
                    break;
                }
                let before_offset = usize::try_from(offset - begin).unwrap_or(usize::MAX);
                if before_offset < bytes.len() {
                    let end = begin + bytes.len() as u64;
                    return Ok(Some((bytes.split_off(before_offset), (found, end))));
                }
            }
            Err(LogError::Truncated)
        });
        Ok(bytes.boxed())
    }

    /// Reads one entry and extracts the segment of `log`.
    async fn fetch(
        self: Arc<Self>,
        name: EntryName,
        log: LogResource,
    ) -> Result<SegmentAtOffset, Error> {
        // The semaphore is never closed.
        let _permit = self.read_permits.acquire().await;
        let Some(bytes) = self.store.read(&name).await? else { return Ok(None) };
        let decoded = blocking("reading a journal", move || Ok(entry::decode(&name, &bytes)));
        match decoded.await? {
            Ok(segments) => {
                let segment = segments.into_iter().find(|segment| segment.log == log);
                Ok(segment.map(|segment| (segment.offset, segment.bytes)))
            }
            Err(error) => {
                tracing::warn!(
                    id = "log_journal_damaged", entry = %name, %error,
                    "Skipping a corrupt log journal entry; a log may lack some output. If this repeats, check the bucket, or the disk without one"
                );
                Ok(None)
            }
        }
    }
}
