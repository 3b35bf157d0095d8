//! [`RemoteCoordinator`]: implements [`Coordinator`] for an external worker. Blobs go through the
//! local cache to the cluster's CAS; results and logs go over the stream to the node that the
//! worker has dialled.

use std::{path::PathBuf, sync::Arc};

use bbb_digest::Digest;
use bbb_disk::Disk;
use bbb_dyn_async::dyn_async;
use bbb_lifecycle::TaskGroup;
use bbb_scheduler::{OperationId, Outcome, Task};
use bbb_store::{DenyAll, LocalFiles, Stores, TreeCache, Trees};
use bbb_tiers::{ChunkOrigins, TiersSettings};
use bbb_work_wire::proto::{self, answer::Answer, question::Question};
use bbb_worker::{
    Coordinator, Error, ExecutionFacts, FinishedExecution, LiveLogs, PersistentExecution,
    UploadState,
};
use http::HeaderValue;
use prost::Message as _;

use crate::{
    blobs::{Fetches, LeasedBlobs},
    client::{ClusterClient, LeaseKey},
    transfers::Transfers,
};

pub(crate) struct RemoteCoordinator {
    cluster: Arc<ClusterClient>,
    disk: Arc<Disk>,
    transfers: Arc<Transfers>,
    fetches: Arc<Fetches>,
    chunk_origins: Arc<ChunkOrigins>,
    trees: Arc<TreeCache>,
}

impl RemoteCoordinator {
    /// At most `streams` large blobs move at once in each direction.
    pub(crate) fn new(
        cluster: Arc<ClusterClient>,
        disk: Arc<Disk>,
        trees_bytes: u64,
        streams: usize,
        tasks: &TaskGroup,
    ) -> Self {
        let transfers = Arc::new(Transfers::new(&cluster, streams, tasks));
        Self {
            cluster,
            disk,
            transfers,
            fetches: Arc::default(),
            chunk_origins: Arc::new(ChunkOrigins::new(
                TiersSettings::default().chunk_origins_bytes,
            )),
            trees: Arc::new(TreeCache::new(trees_bytes)),
        }
    }

    fn stores_over(&self, cas: Arc<LeasedBlobs>) -> Stores {
        let trees =
            Trees::new(cas.lease.instance.clone(), Arc::clone(&cas) as _, Arc::clone(&self.trees));
        Stores {
            cas,
            action_cache: Arc::new(DenyAll),
            records: Arc::new(DenyAll),
            trees: Arc::new(trees),
        }
    }

    fn blobs(&self, task: &Task, caller: Option<HeaderValue>) -> Arc<LeasedBlobs> {
        let instance = task.submission.key.instance.clone();
        Arc::new(LeasedBlobs {
            cluster: Arc::clone(&self.cluster),
            local: self.disk.cas(&instance),
            files: self.disk.local_files(&instance),
            lease: LeaseKey { operation: task.operation, instance, caller },
            transfers: Arc::clone(&self.transfers),
            fetches: Arc::clone(&self.fetches),
            chunk_origins: Arc::clone(&self.chunk_origins),
        })
    }
}

#[dyn_async]
impl Coordinator for RemoteCoordinator {
    fn stores(&self, task: &Task) -> Stores {
        self.stores_over(self.blobs(task, None))
    }

    fn stores_of_caller(&self, task: &Task) -> Stores {
        let token = task.submission.kind.grant().map(|grant| format!("Bearer {}", grant.token));
        let mut caller = token.and_then(|token| HeaderValue::try_from(token).ok());
        caller.iter_mut().for_each(|caller| caller.set_sensitive(true));
        self.stores_over(self.blobs(task, caller))
    }

    fn local_files(&self, task: &Task) -> Option<Arc<dyn LocalFiles>> {
        Some(self.blobs(task, None))
    }

    /// Always `None`, because an external worker may not read the action cache.
    async fn earlier_outcome(&self, _: &Task) -> Option<Outcome> {
        None
    }

    /// This worker writes no result, so it has no write to share with the outputs.
    fn records_with_outputs(&self) -> bool {
        false
    }

    /// Only keeps the facts that decide how the result may be cached. The stream sends them with
    /// the outcome, and the node caches the result.
    async fn record(&self, execution: FinishedExecution<'_>, _: UploadState) -> Result<(), Error> {
        let ExecutionFacts {
            is_cacheable,
            had_network,
            was_denied_network,
            is_hermetic,
            warm,
            made_with,
            ..
        } = execution.facts.clone();
        let warm = warm.map(|PersistentExecution { tool, is_reused, follows_edit }| {
            proto::WarmRun { tool, is_reused, follows_edit }
        });
        let made_with = made_with.map(|made_with| made_with.encode_to_vec().into());
        let facts = proto::RunFacts {
            is_cacheable,
            had_network,
            was_denied_network,
            is_hermetic,
            warm,
            made_with,
        };
        self.cluster.with_task(execution.task.operation, |task| task.facts = Some(facts));
        Ok(())
    }

    /// Asks the node whether the tool is banned as a persistent worker (`IsCold`). Without an
    /// answer the tool counts as banned, because a plain execution is always correct.
    async fn is_tool_banned(&self, tool: &str, scope: &str) -> bool {
        let question = proto::ToolQuestion { tool: tool.to_owned(), scope: scope.to_owned() };
        self.cluster.request(Question::IsCold(question)).await != Answer::IsCold(false)
    }

    fn begin_logs(&self, task: &Task, files: [PathBuf; 2]) -> Option<Box<dyn LiveLogs>> {
        self.cluster.with_task(task.operation, |task| task.logs = Some(files))?;
        Some(Box::new(GrowingLogs {
            cluster: Arc::clone(&self.cluster),
            operation: task.operation,
        }))
    }
}

/// The stream reads a task's logs until this is dropped.
struct GrowingLogs {
    cluster: Arc<ClusterClient>,
    operation: OperationId,
}

impl LiveLogs for GrowingLogs {
    /// Does nothing: the node ends the logs with the digests in the result.
    fn end(self: Box<Self>, _: Digest, _: Digest) {}
}

impl Drop for GrowingLogs {
    fn drop(&mut self) {
        self.cluster.with_task(self.operation, |task| task.logs = None);
    }
}
