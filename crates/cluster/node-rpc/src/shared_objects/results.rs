//! Keeps a node that has lost the bucket from serving a result that was removed or replaced.
//!
//! A pending result is served even if the bucket cannot be asked for a newer one. On a node that
//! has lost the bucket, results stay pending for as long as that lasts.

use std::{fmt, sync::Arc, time::Duration};

use bbb_bucket::Bucket;
use bbb_digest::{Digest, InstanceName};
use bbb_dyn_async::dyn_async;
use bbb_store::{ActionCache, ActionResult, Result, write_time};
use prost::Message as _;
use tokio::time::{Instant, timeout};

use super::ReadingPeers;
use crate::{
    proto::{SharedObject, StoredResultRequest},
    wire,
};

/// A lookup that takes this long may have given up on a silent bucket.
const SUSPECT_AFTER: Duration = Duration::from_secs(1);
/// How long a hit waits for peers, whose bucket may be silent too.
const MAX_WAIT: Duration = Duration::from_secs(1);

impl ReadingPeers {
    /// Wraps `results`, which include pending ones. While `bucket` fails, a hit is compared with
    /// the result that a peer finds there.
    pub fn comparing(
        self,
        bucket: Arc<Bucket>,
        instance: InstanceName,
        results: Arc<dyn ActionCache>,
    ) -> Arc<dyn ActionCache> {
        Arc::new(Compared { peers: self, bucket, instance, results })
    }
}

struct Compared {
    peers: ReadingPeers,
    bucket: Arc<Bucket>,
    instance: InstanceName,
    results: Arc<dyn ActionCache>,
}

impl Compared {
    async fn stored(&self, action: Digest) -> Option<ActionResult> {
        let request = |bucket_mark| StoredResultRequest {
            instance_name: self.instance.to_string(),
            action: Some(wire::digest(action)),
            bucket_mark,
        };
        let asking = self.peers.first_answer("/bbb.peer.v1.SharedObjects/GetResult", request);
        let SharedObject { content } = timeout(MAX_WAIT, asking).await.ok()??;
        ActionResult::decode(content?).ok()
    }
}

#[dyn_async]
#[deny(clippy::missing_trait_methods)]
impl ActionCache for Compared {
    async fn get(&self, action: Digest) -> Result<Option<Arc<ActionResult>>> {
        let began = Instant::now();
        let Some(found) = self.results.get(action).await? else { return Ok(None) };
        let recent = self.bucket.recent_attempts();
        if (recent.failed > recent.succeeded || began.elapsed() >= SUSPECT_AFTER)
            && let Some(stored) = Box::pin(self.stored(action)).await
            && write_time::is_replaced_by(&found, &stored) == Some(true)
        {
            return Ok(Some(Arc::new(stored)));
        }
        Ok(Some(found))
    }

    async fn put(&self, action: Digest, result: ActionResult) -> Result<()> {
        self.results.put(action, result).await
    }
}

impl fmt::Display for Compared {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "compared({})", self.results)
    }
}

impl fmt::Debug for Compared {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}
