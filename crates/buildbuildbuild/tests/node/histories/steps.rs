//! The steps of a history (writes, faults, restarts), and how a seed chooses them.

use rand::{RngExt as _, rngs::StdRng, seq::IndexedRandom as _};

use super::volume::Fault;

/// How many blobs a history uses.
pub(super) const BLOBS: usize = 36;

/// Blob `n` has the length `BLOB_LENS[n % 6]`. The lengths cover blobs that are held in memory,
/// read in one chunk, and streamed.
pub(super) const BLOB_LENS: [usize; 6] = [100, 5000, 60_000, 70_000, 300_000, 1_500_000];

/// The flags that change from start to start.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct NodeFlags {
    /// A cache that holds a third of the blobs instead of all.
    pub(super) small_cache: bool,
    pub(super) sync_writes: bool,
    pub(super) write_back: bool,
    pub(super) compress: bool,
    /// Zero for no expiry.
    pub(super) expire_hours: u64,
}

/// How a node's process ends.
#[derive(Clone, Copy, Debug)]
pub(super) enum Termination {
    Sigterm,
    Sigkill,
    /// With `after_commit`, the file system's journal commits first, so recent files keep their
    /// names but not their content.
    PowerLoss {
        after_commit: bool,
    },
    DiskReplaced,
}

/// One event at one node. A `usize` is the index of a blob.
#[derive(Clone, Copy, Debug)]
pub(super) enum Step {
    Write(usize),
    /// Writes a blob and a result that names it.
    WriteResult(usize),
    Execute(usize),
    DropPageCache,
    BreakDisk(Fault),
    BreakBucket(Fault),
    /// Ends the faults of the node's disk and of the bucket.
    Heal,
    Restart(Termination, NodeFlags),
    /// So many minutes pass while all nodes are down.
    Age(u64),
}

impl NodeFlags {
    pub(super) fn random(random: &mut StdRng) -> Self {
        Self {
            small_cache: random.random_bool(0.3),
            sync_writes: random.random_bool(0.4),
            write_back: random.random_bool(0.3),
            compress: random.random(),
            expire_hours: random.random_range(0..3),
        }
    }
}

impl Step {
    pub(super) fn random(random: &mut StdRng, has_bucket: bool, last_written: usize) -> Self {
        use Fault::{BadBlocks, Full, LockedFolders, PoolFull, ReadOnly, Slow, Unmounted};
        let blob = random.random_range(0..BLOBS);
        let bad_blocks = BadBlocks(4 * random.random_range(0..1500));
        let power_loss = Termination::PowerLoss { after_commit: random.random() };
        let disk_faults =
            [bad_blocks, bad_blocks, PoolFull, PoolFull, Full, LockedFolders, Slow, ReadOnly];
        let bucket_faults = [Full, LockedFolders, Slow, Unmounted];
        let ends = [
            Termination::Sigterm,
            Termination::Sigkill,
            Termination::Sigkill,
            power_loss,
            power_loss,
            Termination::DiskReplaced,
        ];
        match random.random_range(0..100) {
            0..20 => Self::WriteResult(blob),
            20..27 => Self::Execute(last_written),
            27..37 => Self::DropPageCache,
            37..44 => Self::BreakDisk(*disk_faults.choose(random).unwrap()),
            44..54 => Self::Heal,
            54..62 => Self::Restart(*ends.choose(random).unwrap(), NodeFlags::random(random)),
            62..65 if has_bucket => Self::BreakBucket(*bucket_faults.choose(random).unwrap()),
            65..67 if has_bucket => Self::Age(*[20, 20, 70, 200].choose(random).unwrap()),
            _ => Self::Write(blob),
        }
    }
}
