//! Splits `--memory` into the budgets of all components.

use bbb_scheduler::core::Limits;

/// The table below counts in 1/N of `--memory`.
const TOTAL_SHARES: u64 = 32;

/// The memory of a waiting `Execute` call, with its operation.
const OPERATION_BYTES: u64 = 8 << 10;
/// The memory of an operation in the scheduler.
const SCHEDULED_BYTES: u64 = 3 << 10;

/// The memory budgets, which add up to `--memory`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct MemorySplit {
    /// Requests while they are read and answered, and batches of blobs until they are sent.
    pub(crate) requests_bytes: u64,
    /// Peer requests. Client requests wait for peers, so with a shared budget two saturated nodes
    /// could deadlock.
    pub(crate) node_requests_bytes: u64,
    /// Uploads while they stream into the store.
    pub(crate) uploads_bytes: u64,
    /// HTTP/2 flow control windows.
    pub(crate) windows_bytes: u64,
    /// Blobs and results that are kept in memory.
    pub(crate) blobs_bytes: u64,
    /// Cached trees and trees being loaded. An input root of 500,000 files must fit at 2 GiB.
    pub(crate) trees_bytes: u64,
    /// Metadata of shared staged trees.
    pub(crate) staging_metadata_bytes: u64,
    /// Blobs on their way from the bucket to the disk.
    pub(crate) fetches_bytes: u64,
    /// Blobs from other nodes: on their way to the disk, or kept until they are read again.
    pub(crate) peers_bytes: u64,
    /// Hints about which nodes cache a blob.
    pub(crate) hints_bytes: u64,
    /// Results recently read from the bucket.
    pub(crate) results_bytes: u64,
    /// Buffers for bucket transfers.
    pub(crate) bucket_bytes: u64,
    /// The bucket's index.
    pub(crate) index_bytes: u64,
    /// Recorded rows on their way to the row archive.
    pub(crate) insight_bytes: u64,
    /// Build events and the web UI.
    pub(crate) events_bytes: u64,
}

impl MemorySplit {
    /// The split of a node without a bucket.
    pub(crate) const fn without_bucket(memory_bytes: u64) -> Self {
        Self::new(memory_bytes, /* has_bucket */ false)
    }

    /// The split of a node with a bucket.
    pub(crate) const fn with_bucket(memory_bytes: u64) -> Self {
        Self::new(memory_bytes, /* has_bucket */ true)
    }

    /// How many calls may wait for actions. They take half of `--memory` then.
    pub(crate) const fn max_operations(self) -> usize {
        (self.sum() / 2 / OPERATION_BYTES) as usize
    }

    /// How many operations of all nodes the scheduler takes. They take 3/8 of `--memory` then.
    pub(crate) fn max_scheduled(self) -> usize {
        Limits::default().unfinished.min((self.sum() / 8 * 3 / SCHEDULED_BYTES) as usize)
    }

    /// The part of `blobs_bytes` that the tracker gets for its history of recent actions.
    pub(crate) const fn history_bytes(self) -> u64 {
        self.blobs_bytes / 4
    }

    /// The part of `blobs_bytes` for blobs that were compressed for readers.
    pub(crate) const fn compressed_bytes(self) -> u64 {
        self.blobs_bytes / 8
    }

    /// The rest of `blobs_bytes`, which the disk store gets.
    pub(crate) const fn disk_store_bytes(self) -> u64 {
        self.blobs_bytes - self.history_bytes() - self.compressed_bytes()
    }

    /// The part of `peers_bytes` for small blobs from other nodes that were read only once so far.
    pub(crate) const fn first_reads_bytes(self) -> u64 {
        self.peers_bytes / 4
    }

    /// The rest of `peers_bytes`, for running fetches.
    pub(crate) const fn peer_fetches_bytes(self) -> u64 {
        self.peers_bytes - self.first_reads_bytes()
    }

    /// The part of `results_bytes` for the positions of chunks in cached blobs.
    pub(crate) const fn chunk_origins_bytes(self) -> u64 {
        self.results_bytes / 4
    }

    /// Each row has the shares of a node with only its disk, and of one with a bucket.
    const fn new(memory_bytes: u64, has_bucket: bool) -> Self {
        let share = memory_bytes / TOTAL_SHARES;
        let column = has_bucket as usize;
        Self {
            requests_bytes: [11, 5][column] * share,
            node_requests_bytes: [0, 1][column] * share,
            uploads_bytes: [6, 3][column] * share,
            windows_bytes: [4, 4][column] * share,
            blobs_bytes: [4, 2][column] * share,
            trees_bytes: [4, 4][column] * share,
            staging_metadata_bytes: [1, 1][column] * share,
            fetches_bytes: [0, 2][column] * share,
            peers_bytes: [0, 1][column] * share,
            hints_bytes: [0, 1][column] * share,
            results_bytes: [0, 1][column] * share,
            bucket_bytes: [0, 4][column] * share,
            index_bytes: [0, 1][column] * share,
            insight_bytes: [1, 1][column] * share,
            events_bytes: [1, 1][column] * share,
        }
    }

    const fn sum(self) -> u64 {
        self.requests_bytes
            + self.node_requests_bytes
            + self.uploads_bytes
            + self.windows_bytes
            + self.blobs_bytes
            + self.trees_bytes
            + self.staging_metadata_bytes
            + self.fetches_bytes
            + self.peers_bytes
            + self.hints_bytes
            + self.results_bytes
            + self.bucket_bytes
            + self.index_bytes
            + self.insight_bytes
            + self.events_bytes
    }
}

const _: () = assert!(
    MemorySplit::without_bucket(TOTAL_SHARES).sum() == TOTAL_SHARES
        && MemorySplit::with_bucket(TOTAL_SHARES).sum() == TOTAL_SHARES,
    "the memory shares must add up to the total"
);

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use bbb_digest::{Digest, Function, InstanceName};
    use bbb_disk::{Disk, DiskSettings};
    use bbb_lifecycle::TaskGroup;
    use bbb_reapi::{ToProto as _, proto::reapi};
    use bbb_store::{TreeCache, Trees};
    use prost::Message as _;

    use super::*;

    /// A twentieth of 500,000 files in 70,000 folders at 2 GiB, the default of a machine with 16
    /// GiB.
    #[tokio::test]
    async fn an_input_root_like_node_modules_fits_with_and_without_a_bucket() {
        const MEMORY_BYTES: u64 = (2 << 30) / 20;
        let folder = tempfile::tempdir().unwrap();
        let tasks = TaskGroup::new("test");
        let disk = Disk::open(DiskSettings::new(folder.path(), 1 << 30), &tasks).unwrap();
        let cas = disk.cas(&InstanceName::default());
        let store = async |files, directories| {
            let bytes =
                reapi::Directory { files, directories, ..Default::default() }.encode_to_vec();
            let digest = Digest::of(Function::Sha256, &bytes);
            cas.put(digest, bytes.into()).await.unwrap();
            digest
        };
        let mut folders = Vec::new();
        for number in 0..3_500 {
            let file = |file| reapi::FileNode {
                name: format!("module-{number:05}-{file}.d.ts.map"),
                digest: Some(Digest::empty(Function::Sha256).to_proto()),
                ..Default::default()
            };
            // 3,500 × 7 + 500 = 25,000 files.
            let files = (0..7 + u32::from(number < 500)).map(file).collect();
            let digest = Some(store(files, Vec::new()).await.to_proto());
            folders.push(reapi::DirectoryNode { name: format!("package-{number:05}"), digest });
        }
        let root = store(Vec::new(), folders).await;
        for split in
            [MemorySplit::without_bucket(MEMORY_BYTES), MemorySplit::with_bucket(MEMORY_BYTES)]
        {
            let cache = Arc::new(TreeCache::new(split.trees_bytes));
            let trees = Trees::new(InstanceName::default(), Arc::clone(&cas), cache);
            assert_eq!(trees.subtree(root).await.unwrap().totals().files, 25_000);
            assert_eq!(trees.missing(root).await.unwrap(), []);
        }
    }
}
