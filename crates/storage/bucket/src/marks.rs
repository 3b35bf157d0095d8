//! Marker objects, by which two nodes check that they use the same bucket even if they name it
//! differently.
//!
//! ```text
//! <prefix>/v1/meta/nodes/<mark>     32 hexadecimal digits, drawn at random when the node starts
//! ```
//!
//! Each node writes a mark and sends its name to peers, which look it up in their own bucket. The
//! node rewrites its mark hourly and deletes it at shutdown. Other nodes delete the mark of a
//! crashed node after a day.

use std::{fmt, str::FromStr, sync::Arc, time::Duration};

use bbb_bucket_client::{
    retry::{self, Failure, unless_full},
    stats::Request,
    store::BucketClient,
};
use bbb_bucket_layout::{clock::ServerClock, keys::ObjectKeys};
use bbb_lifecycle::{Stop, TaskGroup};
use bbb_store::Result;
use bytes::Bytes;
use futures::{StreamExt as _, TryStreamExt as _};
use object_store::{ObjectStoreExt as _, path::Path};
use tokio::time::{sleep, timeout};
use uuid::Uuid;

use super::{Bucket, bucket::unavailable};

/// The folder of marks, below `meta`.
const FOLDER: &str = "nodes";

/// How often a mark is rewritten.
const RENEW_EVERY: Duration = Duration::from_secs(3600);

/// The least time between two checks of this node's own mark.
const RESTORE_PAUSE: Duration = Duration::from_secs(5);

/// The age at which a mark counts as abandoned.
const ABANDONED_AFTER: Duration = Duration::from_secs(24 * 3600);

/// The age at which a mark has missed its renewal.
const STALE_AFTER: Duration = Duration::from_secs(3600 + 300);

/// How long the deletion of its mark may delay the exit of a node.
const DELETE_TIMEOUT: Duration = Duration::from_secs(2);

/// The most marks listed per sweep.
const MAX_LISTED: usize = 10_000;

/// The most marks deleted per sweep.
const MAX_SWEPT: usize = 1000;

/// The random name of a node's marker object in the bucket.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct NodeMark(Uuid);

/// The text is not a valid mark.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("a bucket's mark has 32 lowercase hexadecimal digits")]
pub struct MarkError;

impl FromStr for NodeMark {
    type Err = MarkError;

    fn from_str(text: &str) -> Result<Self, MarkError> {
        let parsed = Uuid::try_parse(text).map(Self).map_err(|_| MarkError)?;
        // Accept only the canonical form.
        (parsed.to_string() == text).then_some(parsed).ok_or(MarkError)
    }
}

impl fmt::Display for NodeMark {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.simple().fmt(f)
    }
}

impl Bucket {
    /// Writes a new mark to the bucket. A task in `group` renews it, and deletes it when the group
    /// stops.
    ///
    /// # Errors
    /// `Error::Unavailable` if it cannot be written. In a full bucket, the task writes it later.
    pub async fn publish_mark(self: &Arc<Self>, group: &TaskGroup) -> Result<NodeMark> {
        let mark = NodeMark(Uuid::new_v4());
        let written = unless_full(self.write_mark(mark).await);
        if written.map_err(|failure| unavailable("writing this node's mark", failure))?.is_none() {
            self.own_mark_check.notify_one();
        }
        group.spawn("mark", Arc::clone(self).maintain_mark(mark, group.stop()));
        Ok(mark)
    }

    /// Whether a mark is in this bucket.
    ///
    /// # Errors
    /// `Error::Unavailable` on any fault.
    pub async fn has_mark(self: &Arc<Self>, mark: NodeMark) -> Result<bool> {
        // The peer will look for this node's mark too. Nodes keep running after the bucket was
        // emptied, so the mark may need restoring.
        self.own_mark_check.notify_one();
        match self.store.head(&self.mark_key(mark)).await {
            Ok(_) => Ok(true),
            Err(Failure::Missing) => self.confirm_miss().await.map(|()| false),
            Err(failure) => Err(unavailable("looking for the mark of another node", failure)),
        }
    }

    /// Checks that the bucket takes a write within `deadline`, by rewriting this node's `mark`.
    /// Returns the problem otherwise. Like [`Self::problem`], it waits for no other request.
    pub async fn write_problem(&self, mark: NodeMark, deadline: Duration) -> Option<String> {
        let key = self.mark_key(mark);
        let put = || self.store.objects.store.put(&key, content(mark).into());
        let written =
            retry::run(deadline, &self.store.counters, Request::Put, /* body_bytes */ 0, put);
        written.await.err().map(|failure| failure.to_string())
    }

    async fn write_mark(&self, mark: NodeMark) -> Result<(), Failure> {
        self.store.put(&self.mark_key(mark), content(mark).into()).await
    }

    /// Writes the mark again if it is missing when this node meets a new peer. Never returns.
    async fn restore_mark(&self, mark: NodeMark) {
        loop {
            self.own_mark_check.notified().await;
            let restored = match self.store.head(&self.mark_key(mark)).await {
                Err(Failure::Missing) => self.write_mark(mark).await,
                found => found.map(drop),
            };
            if restored.is_err() {
                self.own_mark_check.notify_one();
            }
            sleep(RESTORE_PAUSE).await;
        }
    }

    /// Periodically sweeps abandoned marks and rewrites this node's mark. Deletes it on stop.
    async fn maintain_mark(self: Arc<Self>, mark: NodeMark, stop: Stop) {
        let maintain = async {
            loop {
                if let Err(error) = self.sweep_marks(mark).await {
                    tracing::debug!(%error, "Failed to sweep abandoned node marks");
                }
                sleep(RENEW_EVERY).await;
                if let Err(error) = self.write_mark(mark).await {
                    tracing::warn!(
                        id = "mark_renewal_failed", %error,
                        "Failed to renew this node's mark in the bucket; will retry. Check access to meta/nodes, or new peers cannot admit this node"
                    );
                }
            }
        };
        stop.until_requested(futures::future::join(maintain, self.restore_mark(mark))).await;
        let deleted = timeout(DELETE_TIMEOUT, self.store.delete(&self.mark_key(mark))).await;
        if let Err(error) =
            deleted.unwrap_or_else(|_| Err(Failure::unknown("the bucket did not answer")))
        {
            tracing::debug!(%error, "Failed to delete this node's mark");
        }
    }

    /// Deletes abandoned marks. This node's mark was just written, so its timestamp serves as the
    /// server's time.
    async fn sweep_marks(&self, mark: NodeMark) -> Result<(), Failure> {
        let now = self.store.head(&self.mark_key(mark)).await?.last_modified;
        let folder = self.keys.meta(FOLDER);
        let listed: Vec<_> = self.store.list(folder).take(MAX_LISTED).try_collect().await?;
        let is_abandoned = |modified| {
            let age = now.signed_duration_since(modified).to_std();
            age.is_ok_and(|age| age > ABANDONED_AFTER)
        };
        let is_mark =
            |key: &Path| key.filename().is_some_and(|name| name.parse::<NodeMark>().is_ok());
        let old = listed.into_iter().filter(|meta| is_abandoned(meta.last_modified));
        let old: Vec<Path> =
            old.map(|meta| meta.location).filter(is_mark).take(MAX_SWEPT).collect();
        if old.is_empty() {
            return Ok(());
        }
        tracing::debug!(count = old.len(), "Deleting abandoned node marks");
        self.store.delete_all(&old).await.failure.map_or(Ok(()), Err)
    }

    fn mark_key(&self, mark: NodeMark) -> Path {
        self.keys.meta(&format!("{FOLDER}/{mark}"))
    }
}

/// How many members of a cluster use the bucket. One that crashed counts for about an hour.
pub(crate) async fn count_members(
    store: &Arc<BucketClient>,
    keys: &ObjectKeys,
) -> Result<usize, Failure> {
    let marks: Vec<_> = store.list(keys.meta(FOLDER)).take(MAX_LISTED).try_collect().await?;
    let clock = ServerClock::new(Arc::clone(store), keys);
    clock.check().await?;
    Ok(marks.iter().filter(|meta| clock.age(meta.last_modified.into()) < STALE_AFTER).count())
}

fn content(mark: NodeMark) -> Bytes {
    format!("{mark} reads format 2\n").into()
}

#[cfg(test)]
mod tests {
    use bbb_bucket_client::{BucketLocation, BucketSettings, ObjectClients};
    use object_store::memory::InMemory;

    use super::*;

    async fn bucket(store: &Arc<InMemory>, prefix: &str, group: &TaskGroup) -> Arc<Bucket> {
        let location = BucketLocation::S3 { bucket: "b".to_owned(), prefix: Path::from(prefix) };
        let objects = ObjectClients::basic(Arc::clone(store) as _);
        Bucket::open_over(objects, BucketSettings::new(location), group).await.unwrap()
    }

    #[tokio::test]
    async fn mark_is_visible_only_in_its_bucket_and_deleted_on_stop() {
        let store = Arc::new(InMemory::new());
        let other = Arc::new(InMemory::new());
        let nodes = TaskGroup::new("node");
        let others = TaskGroup::new("others");
        let mark = bucket(&store, "p", &nodes).await.publish_mark(&nodes).await.unwrap();
        assert!(bucket(&store, "p", &others).await.has_mark(mark).await.unwrap());
        assert!(!bucket(&store, "q", &others).await.has_mark(mark).await.unwrap());
        assert!(!bucket(&other, "p", &others).await.has_mark(mark).await.unwrap());
        assert_eq!(nodes.shut_down(Duration::from_secs(60)).await, 0);
        assert!(!bucket(&store, "p", &others).await.has_mark(mark).await.unwrap());
    }

    #[test]
    fn parses_only_canonical_marks() {
        let mark = NodeMark(Uuid::new_v4());
        assert_eq!(mark.to_string().parse(), Ok(mark));
        let hyphenated = mark.0.hyphenated().to_string();
        for bad in ["", "../lease", "0123456789ABCDEF0123456789ABCDEF", &hyphenated] {
            assert_eq!(bad.parse::<NodeMark>(), Err(MarkError), "{bad}");
        }
    }
}
