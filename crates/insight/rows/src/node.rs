//! The tables `transfers`, `evictions`, `nodes` and `pools`: the traffic, storage and load that
//! each node records. The doc comments are also the manual's text.

use crate::declare::{table, text_enum};

table! {
    /// The requests of one kind that a node served or made during a period: at most a minute,
    /// unless it is idle.
    TransferRow = "transfers" {
        /// The end of the period.
        ts,
        /// The id of the client's invocation; empty for other traffic.
        invocation: String,
        /// The other side.
        peer: Peer,
        /// For clients `read`, `write`, or the answer to an existence check: `present` or
        /// `missing`. For the bucket `get`, `put`, `head`, `list`, `copy`, `delete`, or `fault` in
        /// a row that only counts errors. For nodes `other_zone`: only the bytes that cross zones
        /// are recorded.
        op: String,
        /// The number of requests to the bucket; for clients, the number of blobs.
        requests: u64,
        /// The bytes moved; for clients, the uncompressed size of the blobs.
        bytes: u64,
        /// The number of failed requests to the bucket.
        errors: u64,
    }
}

text_enum! {
    /// The other side of a transfer.
    Peer {
        /// A build tool.
        Client = "client",
        /// The bucket.
        Bucket = "bucket",
        /// Another node.
        Node = "node",
    }
}

table! {
    /// Entries that were removed from a store. Large entries have a row each; the rest is summed up
    /// in rows without a digest.
    EvictionRow = "evictions" {
        /// When the removal was recorded.
        ts,
        /// The first 16 digits of the hash of the blob or action; empty in a row that sums up
        /// entries.
        digest: String,
        /// What was removed.
        kind: EntryKind,
        /// Where it was removed from.
        tier: Tier,
        /// Why it was removed.
        reason: EvictionReason,
        /// The number of entries that the row stands for.
        entries: u64,
        /// Their size; 0 for the bucket.
        bytes: u64,
        /// The mean time since their last use; 0 if not known.
        idle_us: u64,
        /// Whether they are known not to have been read from this store since they were written.
        never_read: bool,
    }
}

text_enum! {
    /// What a store holds.
    EntryKind {
        /// A blob of the CAS.
        Blob = "blob",
        /// A result in the action cache.
        Result = "result",
    }
}

text_enum! {
    /// A level of storage.
    Tier {
        /// The disk of a node.
        Disk = "disk",
        /// The bucket.
        Bucket = "bucket",
    }
}

text_enum! {
    /// Why an entry was removed.
    EvictionReason {
        /// The store needed the space.
        Space = "space",
        /// It was not used for `--expire_after`.
        Expired = "expired",
    }
}

table! {
    /// The load of a node during a period: a minute while it is in use, up to an hour while it is
    /// idle.
    NodeRow = "nodes" {
        /// The end of the period.
        ts,
        /// The length of the period.
        period_us: u64,
        /// The release that the node runs.
        version: String,
        /// The pools that its worker serves, separated by commas; empty for the default pool.
        pools: String,
        /// The number of worker slots.
        slots: u64,
        /// Slot time in use during the period.
        busy_us: u64,
        /// CPU time of the node's process during the period, without actions.
        cpu_us: u64,
        /// Resident memory of the node's process.
        memory_bytes: u64,
        /// The size of the disk cache.
        cache_bytes: u64,
        /// The limit of the disk cache.
        cache_limit_bytes: u64,
        /// Rows that the node could not record during the period.
        dropped_rows: u64,
    }
}

table! {
    /// The load of a pool during a period, sampled by the scheduling node. Periods are as in
    /// `nodes`.
    PoolRow = "pools" {
        /// The end of the period.
        ts,
        /// The length of the period.
        period_us: u64,
        /// The name of the pool; empty for the default pool.
        pool: String,
        /// The most workers seen.
        workers: u64,
        /// The most slots seen.
        slots: u64,
        /// The most running actions seen.
        running: u64,
        /// The most queued actions seen.
        queued: u64,
    }
}
