//! A node's pending write-backs as its peers may see them.

use std::{fmt, sync::Arc, time::Duration};

use bbb_digest::{Digest, InstanceName};
use bbb_store::{ActionResult, EntryKind};
use bbb_sync::wall_clock;

use super::{backlog::PendingWriteBacks, queue::WriteBackQueue};

/// Looks up the entries that this node has acknowledged and not uploaded. An entry is found from before its
/// acknowledgement until after its upload, so a reader that asks here first and the bucket second cannot miss it.
#[derive(Clone)]
pub struct PendingEntries(pub(crate) Arc<WriteBackQueue>);

/// How long an entry has been pending. The smallest value belongs to the result that counts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum PendingSince {
    /// The entry was added this long ago.
    Recently(Duration),
    /// The entry has waited over a restart or for minutes. A result in the bucket may be newer.
    Long,
}

impl PendingEntries {
    /// Whether any entry is pending, or may be added later.
    pub fn is_in_use(&self) -> bool {
        let PendingWriteBacks { blobs, results, .. } = self.0.waiting();
        self.0.settings.limit_bytes > 0 || blobs + results > 0
    }

    /// Whether a blob is pending. It is in the local cache then.
    pub fn blob(&self, instance: &InstanceName, digest: Digest) -> Option<PendingSince> {
        self.since(instance, EntryKind::Blob, digest)
    }

    /// Whether a result of an action is pending.
    pub fn result(&self, instance: &InstanceName, action: Digest) -> Option<PendingSince> {
        self.since(instance, EntryKind::Result, action)
    }

    /// Reads the latest pending result of an action. Returns `None` if there is none, or if it is unreadable.
    pub async fn read_result(
        &self,
        instance: &InstanceName,
        action: Digest,
    ) -> Option<ActionResult> {
        let mut unreadable = None;
        // A file vanishes when its entry is uploaded or superseded.
        while let Some(entry) = self.0.pending_result(instance, action)
            && unreadable != Some(entry.number)
        {
            match self.0.store.read_result(&entry).await {
                Ok(Some(result)) => return Some(result),
                Ok(None) | Err(_) => unreadable = Some(entry.number),
            }
        }
        None
    }

    /// Writes new entries through from now on. For a node that leaves its cluster: once its port is closed, its peers
    /// cannot read what is pending.
    pub fn stop_adding(&self) {
        self.0.close();
        self.0.changed.notify_one();
    }

    fn since(
        &self,
        instance: &InstanceName,
        kind: EntryKind,
        digest: Digest,
    ) -> Option<PendingSince> {
        let state = self.0.state();
        let entry = state.backlog.find(instance, kind, digest)?;
        let age = state.backlog.age(entry, wall_clock());
        Some(age.map_or(PendingSince::Long, PendingSince::Recently))
    }
}

impl fmt::Debug for PendingEntries {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.waiting().fmt(f)
    }
}
